"""All leases of one client: renewed together, revoked when they are no longer needed.

Revoking is best effort. Whoever gives a lease up stops renewing it first, so that it ends by itself
at the latest when its ttl is over, whatever becomes of the command. That is what makes every recipe
safe to cancel at any await: there is nothing that must still be done.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence

from kvorum._core.results import LEASE_KEEP_ALIVE, LEASE_REVOKE
from kvorum._errors import ClientClosed, KvorumError
from kvorum._io.caller import Caller
from kvorum._kv.renewal import KeptAliveLease, Renewals
from kvorum_proto.command_pb2 import CommandBatch, Submission

LOOK_SECONDS = 0.1
"""The timer of the loop does not count the time for which a machine was suspended: a look at the
clock so often tells of leases that were lost meanwhile."""
LEASES_PER_COMMAND = 1000
LEASE_BITS = 63
"""Ids are positive int64. Drawn at random, they meet once in a thousand years."""
SHOWN_LEASE_BITS = 53
"""Of the ids that people and programs handle: JavaScript and jq read larger numbers inexactly."""
MANAGED_LEASE_MIN = 1 << SHOWN_LEASE_BITS
"""The lowest id of a lease that the library renews. Such a lease exists only in the partitions that
have its keys, and `keep_alive` recognizes it by its id."""


class LeaseKeeper:
    """Keeps the leases of one client alive, on its event loop."""

    def __init__(self, caller: Caller) -> None:
        self.caller = caller
        self._renewals = Renewals()
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0
        self._is_closed = False
        caller.connections.on_new_loop = self._on_new_loop

    def new_id(self) -> int:
        """An id for a lease that is to be granted. ClientClosed once the client closes: who
        has just lost a lease by that, and would take another one, must not leave it behind.
        """
        if self._is_closed:
            raise ClientClosed("the client is closed; make a new one")
        return self.caller.environment.randomness.getrandbits(LEASE_BITS) | MANAGED_LEASE_MIN

    def now(self) -> float:
        """The time by which leases are counted, seconds."""
        return self.caller.environment.clock()

    def keep(
        self, group: int, lease: int, *, ttl: float, since: float, ended: Callable[[str], None]
    ) -> KeptAliveLease:
        """Renews a lease that was granted by a command sent at ``since`` (see :meth:`now`).

        ``ended`` is called with the reason when the lease is lost: before the cluster can give
        what it protects to anybody else.
        """
        kept_lease = KeptAliveLease(group, lease, ttl=ttl, since=since, ended=ended)
        self._renewals.keep(kept_lease)
        self._set_timer()
        return kept_lease

    def remaining(self, kept_lease: KeptAliveLease) -> float:
        """For how many seconds the lease lives for certain, even if nobody can renew it."""
        if not kept_lease.is_kept:
            return 0.0
        return max(0.0, kept_lease.expires_at - self.now())

    def overdue(self, kept_lease: KeptAliveLease) -> str:
        """Why the lease must be taken for lost although nobody has said so; empty: it need not."""
        return kept_lease.overdue(self.now())

    def drop(self, kept_leases: Iterable[KeptAliveLease]) -> "set[asyncio.Future[int]]":
        """Renews leases no more and revokes them; nobody has to wait for it."""
        kept = [kept_lease for kept_lease in kept_leases if self._renewals.drop(kept_lease)]
        return {
            future
            for kept_lease in kept
            if (future := self.revoke(kept_lease.group, kept_lease.lease)) is not None
        }

    def forget(self, kept_lease: KeptAliveLease) -> None:
        """Renews a lease no more that a command of its holder has revoked."""
        self._renewals.drop(kept_lease)

    async def give_up(self, *kept_leases: KeptAliveLease) -> None:
        """The same, and waits until the cluster has said yes, cannot be asked, or has ended the
        leases by itself. Cancelling the wait does not stop the commands.
        """
        seconds = max(map(self.remaining, kept_leases), default=0.0)
        if revoking := self.drop(kept_leases):
            await asyncio.wait(revoking, timeout=seconds)

    def revoke(self, group: int, lease: int) -> "asyncio.Future[int] | None":
        """Revokes a lease that was perhaps granted; None: nothing can be sent."""
        command = Submission()
        command.lease_revoke.lease = lease
        return self.caller.send_and_forget(
            self.caller.dispatcher.route(group), command, LEASE_REVOKE
        )

    def close(self) -> None:
        """Gives everything up."""
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        kept_leases = self._renewals.kept_leases()
        self.drop(kept_leases)
        for kept_lease in kept_leases:
            kept_lease.ended("the client was closed")

    # --- The timer ---

    def _on_new_loop(self) -> None:
        """The client is on another event loop, and the timer was on the one before."""
        self._timer = None
        self._set_timer()

    def _set_timer(self) -> None:
        """One timer for all; a wake-up that comes too early does no harm."""
        wake_at = self._renewals.wake_at
        if self._timer is not None:
            if self._timer_at <= wake_at:
                return
            self._timer.cancel()
            self._timer = None
        if self._renewals:
            now = self.now()
            seconds = min(max(0.0, wake_at - now), LOOK_SECONDS)
            self._timer = self.caller.connections.pump().loop.call_later(seconds, self._wake)
            self._timer_at = now + seconds

    def _wake(self) -> None:
        self._timer = None
        now = self.now()
        if now < self._renewals.wake_at:
            self._set_timer()
            return
        self._renewals.end_overdue(now)
        groups: dict[int, list[KeptAliveLease]] = {}
        for kept_lease in self._renewals.take_due(now):
            groups.setdefault(kept_lease.group, []).append(kept_lease)
        for group, due in groups.items():
            for begin in range(0, len(due), LEASES_PER_COMMAND):
                self._renew(group, due[begin : begin + LEASES_PER_COMMAND], now)
        self._set_timer()

    def _renew(self, group: int, due: list[KeptAliveLease], now: float) -> None:
        """By an urgent command, which a node under pressure takes as well: it must not lose its
        locks.
        """
        batch = CommandBatch()
        batch.submissions.add().lease_keep_alive.leases.extend(
            kept_lease.lease for kept_lease in due
        )

        def settled(future: "asyncio.Future[Sequence[int]]") -> None:
            if future.cancelled() or future.exception() is not None:
                self._renewals.failed(due, self.now())
            else:
                self._renewals.answered(due, future.result(), now)
            self._set_timer()

        route = self.caller.dispatcher.route(group)
        wait_timeout = min(kept_lease.ttl for kept_lease in due) / 2
        try:
            _, future = self.caller.start_urgent(route, batch, LEASE_KEEP_ALIVE, wait_timeout)
        except KvorumError:  # the client has no room for another call: soon again
            self._renewals.failed(due, now)
        else:
            future.add_done_callback(settled)
