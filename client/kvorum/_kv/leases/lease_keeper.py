"""Renew all leases of one client together, and revoke them when they are released.

Revocation is best effort. Renewal stops first, so a lease expires after its TTL even if the
revocation is lost. Code that uses leases, such as a lock, can therefore be cancelled safely at any
`await`.
"""

import asyncio
import math
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress

from kvorum._core.results import LEASE, LEASE_KEEP_ALIVE
from kvorum._errors import ClientClosed, KvorumError, LeaseNotFound, WrongLoop
from kvorum._io.caller import Caller
from kvorum._io.loop_thread import close_as_error
from kvorum._kv.fences.fence import describe_hold
from kvorum._kv.leases.renewal import KeptAliveLease, Renewals
from kvorum._kv.leases.revocations import Revocations
from kvorum_proto.command_pb2 import CommandBatch, LeaseRevokeResult, Query
from kvorum_proto.runtime.backoff import backoff

POLL_SECONDS = 0.1
"""The maximum timer interval. The event loop's clock stops while the machine is suspended, so the
keeper polls its own clock to detect leases that expired during a suspend.
"""
DELETION_POLL_SECONDS = 0.05
INHERITED = "it was acquired before a fork, and belongs to the parent process"
WRONG_CLUSTER = "its cluster was restored or replaced"
LEASES_PER_COMMAND = 1000
LEASE_BITS = 63
"""The number of random bits drawn for a lease id, which is a positive int64. Collisions are
negligible.
"""
SHOWN_LEASE_BITS = 53
"""The number of bits in the random lease ids that `grant_lease` returns. These ids may end up in
JSON, and JavaScript and jq round larger integers.
"""
MANAGED_LEASE_MIN = 1 << SHOWN_LEASE_BITS
"""The lowest id of a lease that the client renews automatically. Such a lease exists only in the
partitions that use it, so `AsyncClient.keep_alive` does not fail if other partitions lack it.
"""


async def wait_for_key_deletion(
    caller: Caller, lease: int, groups: Iterable[int], seconds: float
) -> None:
    """Wait up to `seconds` until `groups` have deleted the keys that a revocation skipped: locked
    keys, and those beyond the limit of one command.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + seconds
    query = Query()
    query.lease.lease = lease
    query.lease.limit = 1
    polls = 0
    # The revocation has succeeded, so it must not be reported as failed.
    with suppress(KvorumError), close_as_error(caller):
        for group in groups:
            while (remaining := deadline - loop.time()) > 0:
                info, _ = await caller.query(
                    caller.dispatcher.route(group), query, LEASE, remaining
                )
                if info is None or not info.ending:
                    break
                # The first polls are quick, in case the delay is short.
                pause = backoff(polls, DELETION_POLL_SECONDS / 16, DELETION_POLL_SECONDS)
                await asyncio.sleep(min(pause, deadline - loop.time()))
                polls += 1


class LeaseKeeper:
    def __init__(self, caller: Caller) -> None:
        self.caller = caller
        self._renewals = Renewals()
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf
        self._timer_loop: asyncio.AbstractEventLoop | None = None
        self._is_closed = False
        self.revocations = Revocations(caller)
        caller.connections.on_new_loop = self._on_new_loop

    def is_renewing(self) -> bool:
        """Return whether any lease is being renewed. Thread-safe."""
        return bool(self._renewals)

    def check_open(self) -> None:
        """Raise `ClientClosed` after `close`. Call this before and after a grant, because a closed
        keeper would neither renew the lease nor report its loss.
        """
        if self._is_closed:
            raise ClientClosed("the client is closed; create a new one")

    def new_id(self) -> int:
        self.check_open()
        return self.caller.environment.randomness.getrandbits(LEASE_BITS) | MANAGED_LEASE_MIN

    def now(self) -> float:
        """Return the seconds on a monotonic clock that keeps running during a suspend."""
        return self.caller.environment.clock()

    async def renew_if_late(
        self, group: int, lease: int, *, ttl: float, since: float, timeout: float | None = None
    ) -> float:
        """Renew `lease` if its grant, sent at `since`, took half of `ttl` or more, for example
        because the grant waited for a large delete. Return the time from which `ttl` counts.
        """
        caller = self.caller
        now = self.now()
        if now - since < ttl / 2:
            return since
        batch = CommandBatch()
        route = caller.dispatcher.route(group)
        batch.submissions.add().lease_keep_alive.leases.append(lease)
        timeout = min(ttl, caller.seconds(timeout))
        try:
            renewal = caller.start_urgent(route, batch, LEASE_KEEP_ALIVE, timeout)
            (ttl_ms,) = await caller.finish(renewal)
        except KvorumError:
            return since
        return now if ttl_ms else since

    def keep(
        self,
        group: int,
        lease: int,
        *,
        ttl: float,
        since: float,
        ended: Callable[[str], None],
        key: bytes = b"",
    ) -> KeptAliveLease:
        """Start renewing `lease`, whose grant was sent at `since`. `key` is that of a recipe.

        If the lease is lost, `ended` is called with the reason. If renewals fail, that happens
        before the lease can expire in the cluster.
        """

        def report(reason: str) -> None:
            if not self._is_closed:
                owner = f" of {describe_hold(key)}" if key else ""
                self.caller.environment.log.warning("lost lease %d%s: %s", lease, owner, reason)
            ended(reason)

        kept_lease = KeptAliveLease(group, lease, ttl=ttl, since=since, ended=report)
        self._renewals.keep(kept_lease)
        self._set_timer()
        return kept_lease

    def remaining(self, kept_lease: KeptAliveLease) -> float:
        """Return the seconds for which the lease is guaranteed to live without renewal."""
        now = self.now()
        if not kept_lease.is_kept or self._common_loss():
            return 0.0
        return 0.0 if kept_lease.overdue(now) else kept_lease.expires_at - now

    def overdue(self, kept_lease: KeptAliveLease) -> str | None:
        """Return the reason why this process can no longer rely on the lease, or None."""
        if kept_lease.is_kept and (reason := self._common_loss()):
            return reason
        return kept_lease.overdue(self.now(), self._timer_at)

    def _common_loss(self) -> str | None:
        """Return why this process can rely on none of the leases, or None."""
        if self.caller.connections.is_inherited:
            return INHERITED
        return WRONG_CLUSTER if self.caller.dispatcher.wrong_cluster else None

    def drop(
        self, kept_leases: Iterable[KeptAliveLease]
    ) -> dict[asyncio.Future[LeaseRevokeResult], KeptAliveLease]:
        """Stop renewing `kept_leases` and revoke them. Map each pending response to its lease."""
        # An overdue lease may still exist, because leases do not expire during an outage.
        existing = [one for one in kept_leases if self._renewals.drop(one) or one.is_overdue]
        revoking = {}
        for kept_lease in existing:
            if kept_lease.is_revoking:
                continue
            kept_lease.is_revoking = True
            future = self.revocations.start(kept_lease.group, kept_lease.lease)
            if future is not None:
                revoking[future] = kept_lease
        return revoking

    def forget(self, kept_lease: KeptAliveLease) -> None:
        """Stop renewing a lease without revoking it."""
        self._renewals.drop(kept_lease)

    async def give_up(self, *kept_leases: KeptAliveLease) -> list[int]:
        """Revoke the leases, and wait until that finishes or they have expired. Cancelling the wait
        does not cancel the revocations. Return the groups that are still deleting keys.
        """
        seconds = max((one.expires_at for one in kept_leases), default=0.0) - self.now()
        revoking = self.drop(kept_leases)
        if not revoking:
            return []
        # A revocation ends at the client's timeout, so a later expiry needs no timer.
        timeout = None if seconds > self.caller.timeout else max(seconds, 0.0)
        await asyncio.wait(revoking, timeout=timeout)
        deleting = []
        for future, kept_lease in revoking.items():
            if not future.done() or future.cancelled():
                continue
            error = future.exception()
            if isinstance(error, LeaseNotFound):
                # If the TTL has not passed yet, another client must have revoked the lease.
                # Otherwise the lease may just have expired while this revocation was in flight.
                kept_lease.was_missing = self.now() < kept_lease.expires_at
            elif error is None and future.result().ending:
                deleting.append(kept_lease.group)
        return deleting

    def close(self) -> None:
        """Revoke all leases, and report them as lost to their holders."""
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        kept_leases = self._renewals.kept_leases()
        reason = "the client was closed"
        for kept_lease in kept_leases:
            if kept_lease.before_close is not None:
                kept_lease.before_close()
            kept_lease.loss = reason
        self.revocations.retry()
        self.drop(kept_leases)
        for kept_lease in kept_leases:
            kept_lease.ended(reason)

    # --- Timer ---

    def resume(self) -> None:
        """Continue the renewals in the running event loop, if the previous one was closed."""
        with suppress(WrongLoop):
            self.caller.connections.check_loop()  # calls `_on_new_loop` if the loop has changed

    def _on_new_loop(self) -> None:
        """Repeat the requests that were in flight when the previous event loop was closed."""
        self._timer = None
        renewing = [kept for kept in self._renewals.kept_leases() if kept.is_renewing]
        self._renewals.failed(renewing, self.now())
        self._set_timer()
        # `asyncio.run` cancels the remaining waiters, but does not wait for their revocations.
        self.revocations.resume()

    def _set_timer(self) -> None:
        """Set the shared timer for the next renewal or expiry check. Firing early is harmless."""
        wake_at = self._renewals.wake_at
        if self._timer is not None:
            # A test's redirect replaces the connections, so the loop can change without notice.
            if self._timer_at <= wake_at and self._timer_loop is asyncio.get_running_loop():
                return
            self._timer.cancel()
            self._timer = None
        if self._renewals:
            now = self.now()
            if now - self._timer_at >= POLL_SECONDS:  # avoids a scan of all leases in every poll
                self._renewals.record_stall(now, self._timer_at)
            seconds = min(max(0.0, wake_at - now), POLL_SECONDS)
            self._timer_loop = self.caller.connections.pump().loop
            self._timer = self._timer_loop.call_later(seconds, self._wake)
            self._timer_at = now + seconds
        else:
            self._timer_at = math.inf

    def _wake(self) -> None:
        self._timer = None
        if self.caller.dispatcher.wrong_cluster:
            self._renewals.end_all(WRONG_CLUSTER)
        now = self.now()
        if now < self._renewals.wake_at:
            self._set_timer()
            return
        self._renewals.end_overdue(now, self._timer_at)
        groups: dict[int, list[KeptAliveLease]] = {}
        for kept_lease in self._renewals.take_due(now):
            groups.setdefault(kept_lease.group, []).append(kept_lease)
        for group, due in groups.items():
            for begin in range(0, len(due), LEASES_PER_COMMAND):
                self._renew(group, due[begin : begin + LEASES_PER_COMMAND], now)
        self._set_timer()

    def _renew(self, group: int, due: list[KeptAliveLease], now: float) -> None:
        """Renew `due` in one urgent request, for which an overloaded node reserves capacity."""
        batch = CommandBatch()
        batch.submissions.add().lease_keep_alive.leases.extend(
            kept_lease.lease for kept_lease in due
        )

        def settled(future: asyncio.Future[Sequence[int]]) -> None:
            if future.cancelled() or future.exception() is not None:
                self._renewals.failed(due, self.now())
            else:
                self._renewals.answered(due, future.result(), now)
                self._prepare_for_failover(group)
            self._set_timer()

        route = self.caller.dispatcher.route(group)
        # A renewal is due after a third of the TTL, so this timeout leaves time for a retry.
        wait_timeout = min(kept_lease.ttl for kept_lease in due) / 2
        try:
            _, future = self.caller.start_urgent(route, batch, LEASE_KEEP_ALIVE, wait_timeout)
        except KvorumError:  # too many pending calls; retry soon
            self._renewals.failed(due, now)
        else:
            future.add_done_callback(settled)

    def _prepare_for_failover(self, group: int) -> None:
        """Connect to all replicas of `group`, because any of them may be its next leader.

        Otherwise all holders would start their TLS handshakes when the leader fails, and the last
        would finish too late. This runs after each successful renewal, when the leases have the
        most time left. A lease that ends before its first renewal costs no connection.
        """
        if self._renewals:  # empty if the client was closed during the renewal
            pump = self.caller.connections.pump()
            self.caller.dispatcher.open_standby_links(group, pump.loop.time())
            pump.flush_soon()
