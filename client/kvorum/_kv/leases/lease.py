"""Leases that the client renews automatically.

Each group keeps its own leases. A `Lease` therefore has a part with the same id in every group that
stores one of its keys. A part is granted when the lease is first used in its group, or on entry if
the cluster has only one partition.

To the application, the parts behave like one lease. If one part is lost, the client revokes the
others and reports the whole lease as lost.
"""

import asyncio
from collections import deque
from types import TracebackType
from typing import Self, SupportsIndex

from kvorum._blocking import BlockingContext, BlockingEvent, asynchronous, attribute, releasing
from kvorum._core.results import LEASE_GRANT, LEASE_KEEP_ALIVE
from kvorum._errors import DeadlineExceeded, InvalidRequest, LeaseExists, LeaseLost
from kvorum._io.countdown import Countdown
from kvorum._kv.leases.guard import LossGuard
from kvorum._kv.leases.lease_keeper import INHERITED, LeaseKeeper, wait_for_key_deletion
from kvorum._kv.leases.reentry_check import ReentryCheck
from kvorum._kv.leases.renewal import KeptAliveLease
from kvorum._operations import Put, Txn, as_ttl_ms
from kvorum._types import Duration
from kvorum_proto.command_pb2 import CommandBatch


class Lease:
    """An automatically renewed lease. Its keys are deleted when it ends.

    Created by `AsyncClient.lease`; do not construct it directly. Enter it with `async with`. If the
    lease cannot be renewed, `lost` is set and the block raises `LeaseLost` on exit. With
    `cancel_on_loss`, the block is also cancelled immediately.

    Example::

        async with kv.lease(ttl=10) as lease:
            await kv.put("service/web/1", "10.0.0.1:80", lease=lease)
        assert await kv.get("service/web/1") is None
    """

    def __init__(self, leases: LeaseKeeper, *, ttl: Duration, cancel_on_loss: bool) -> None:
        self._leases = leases
        self._ttl_ms = as_ttl_ms(ttl)
        self._guard = LossGuard(LeaseLost, "the lease", leases.resume, cancel=cancel_on_loss)
        self._reentry = ReentryCheck(
            "the lease is already in use; create one for each 'async with'"
        )
        self._granting: dict[tuple[asyncio.AbstractEventLoop, int, int], deque[asyncio.Event]] = {}
        """The calls that need a part, by event loop, id and group. The first sends the grant."""
        self._parts: dict[int, KeptAliveLease] = {}
        self._unconfirmed: set[int] = set()
        """Groups that may have granted the lease, but whose response is pending or was lost."""
        self._is_open = False
        self._id = 0

    def __repr__(self) -> str:
        state = "open" if self._is_open else "closed"
        if self.lost.is_set():
            state = "lost"
        return f"<Lease {self._id} ttl={self.ttl:g} {state}>"

    @property
    def id(self) -> int:
        """The id of the lease, as in `Item.lease`. It is 0 until the lease is entered."""
        return self._id

    def __index__(self) -> int:
        return self._id

    @property
    def ttl(self) -> float:
        """The time to live in seconds: how long the lease survives without renewal."""
        return self._ttl_ms / 1000

    @property
    def lost(self) -> asyncio.Event:
        """An event that is set when the lease is lost."""
        return self._guard.lost

    async def __aenter__(self) -> Self:
        with self._reentry:
            caller = self._leases.caller
            table, timeout = await caller.connect("lease_grant", None)
            self._id = self._leases.new_id()
            self._is_open = True
            self._guard.reset(self._loss)
            if len(table.groups) == 1:  # otherwise each part is granted with its first key
                try:
                    await self._grant_in(table.groups[0], caller.seconds(timeout))
                except BaseException:
                    self._end()
                    raise
        self._guard.enter()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        failure = self._guard.exit(error)
        try:
            await self.revoke()
        finally:
            self._reentry.leave()
        if failure is not None:
            raise failure from error

    async def revoke(self) -> None:
        """Revoke the lease now and delete its keys. Idempotent.

        Some deletions are delayed if the lease has thousands of keys, or if a transaction or a
        backup has locked a key. This method waits for them. After the client's `timeout`, it
        returns without an error, and the cluster deletes the remaining keys in the background.

        Example::

            async with kv.lease() as lease:
                await kv.put("worker/1", "busy", lease=lease)
                await lease.revoke()
                assert await kv.get("worker/1") is None
        """
        if reason := self._loss():  # the keeper cannot report an expiry after `give_up`
            self._guard.record_loss(reason)
        if groups := await self._leases.give_up(*self._end()):
            caller = self._leases.caller
            await wait_for_key_deletion(caller, self._id, groups, caller.seconds(None))

    def _end(self) -> list[KeptAliveLease]:
        """Stop accepting keys, and return the parts. The caller must revoke them."""
        self._is_open = False
        while self._unconfirmed:
            self._leases.revocations.start(self._unconfirmed.pop(), self._id, is_confirmed=False)
        parts, self._parts = self._parts, {}
        return list(parts.values())

    def _has_ended(self, lease_id: int) -> bool:
        """Return whether the block with `lease_id` is over. A later block has a new id."""
        return not self._is_open or self._id != lease_id

    async def _grant_in(self, group: int, seconds: float) -> float:
        """Grant this lease in `group` if necessary, and return the rest of the timeout `seconds`.

        Raise `LeaseLost` if the lease is lost, or `InvalidRequest` outside its `async with` block.
        """
        lease_id = self._id
        if group not in self._parts and self._is_open:
            with self._leases.caller.countdown(seconds) as countdown:
                await self._grant_or_wait(group, countdown)
                seconds = countdown.remaining
        if self.lost.is_set():
            raise self._guard.failure()
        if self._has_ended(lease_id):
            raise InvalidRequest(
                "the lease is not open: its 'async with' block has not started or has ended; use "
                "the lease inside that block"
            )
        return seconds

    async def _grant_or_wait(self, group: int, countdown: Countdown) -> None:
        """Create the part in `group`, unless one of the earlier calls succeeds in doing so."""
        lease_id = self._id
        key = asyncio.get_running_loop(), lease_id, group
        turns = self._granting.setdefault(key, deque())
        turn = asyncio.Event()
        turns.append(turn)
        try:
            if len(turns) > 1 and not await countdown.wait(turn):
                raise DeadlineExceeded(
                    f"the lease was not granted within {countdown.seconds:g} s; nothing was written"
                )
            if group not in self._parts and not self._has_ended(lease_id):
                await self._grant_part(group, countdown)
                # An `asyncio.Lock` would resume only one call per event loop iteration, which
                # would use up the timeouts of a large burst.
                for waiting in turns:
                    waiting.set()
        finally:
            turns.remove(turn)
            if turns:
                turns[0].set()
            else:
                del self._granting[key]

    async def _grant_part(self, group: int, countdown: Countdown) -> None:
        """Create the part in `group`, and start renewing it."""
        caller = self._leases.caller
        leases = self._leases
        lease_id = self._id
        route = caller.dispatcher.route(group)
        granting = CommandBatch()
        renewing = CommandBatch()
        grant = granting.submissions.add().lease_grant
        grant.lease = lease_id
        grant.ttl_ms = self._ttl_ms
        renewing.submissions.add().lease_keep_alive.leases.append(lease_id)
        self._unconfirmed.add(group)
        is_granted = False
        try:
            while not is_granted:
                since = leases.now()
                try:
                    await caller.command(route, granting, LEASE_GRANT, countdown.remaining)
                    is_granted = True
                except LeaseExists:
                    # An earlier attempt succeeded, but its response was lost.
                    since = leases.now()
                    renewal = caller.start_urgent(
                        route, renewing, LEASE_KEEP_ALIVE, countdown.remaining
                    )
                    (ttl_ms,) = await caller.finish(renewal)
                    is_granted = ttl_ms > 0  # otherwise that grant has expired, so grant again
            since = await leases.renew_if_late(
                group, lease_id, ttl=self.ttl, since=since, timeout=countdown.remaining
            )
        finally:
            if self._has_ended(lease_id):  # the lease ended while its grant was in flight
                leases.revocations.start(group, lease_id, is_confirmed=is_granted)
        if self._has_ended(lease_id):
            return
        leases.check_open()
        self._unconfirmed.remove(group)
        self._parts[group] = leases.keep(
            group, lease_id, ttl=self.ttl, since=since, ended=self._part_ended
        )

    def _loss(self) -> str | None:
        """Return the reason if the process has forked or a part has outlived its TTL, or None."""
        # `LeaseKeeper.overdue` detects a fork too, but only for a part. With several partitions, an
        # open lease has no parts until its first key is written.
        if self._is_open and self._leases.caller.connections.is_inherited:
            return INHERITED
        overdue = map(self._leases.overdue, tuple(self._parts.values()))
        return next(filter(None, overdue), None)

    def _part_ended(self, reason: str) -> None:
        self._guard.lose(reason)  # first, because `_loss` reports nothing after `_end`
        self._leases.drop(self._end())


class BlockingLease(BlockingContext[Lease]):
    """Blocking version of `Lease`, with the same methods and properties.

    Created by the methods of `Client` and its objects; do not construct it directly.
    """

    def __index__(self) -> int:
        return self.id

    id = attribute(Lease.id)
    ttl = attribute(Lease.ttl)
    lost = attribute(Lease.lost, BlockingEvent)
    revoke = releasing(Lease.revoke)


async def grant_in(group: int, lease: SupportsIndex | None, seconds: float) -> float:
    """Grant `lease` in `group` if it is a `Lease` that does not exist there yet. Return the rest of
    the timeout `seconds`.
    """
    original = asynchronous(lease)
    # An integer id refers to a lease that the application has already granted.
    if isinstance(original, Lease):
        return await original._grant_in(group, seconds)
    return seconds


async def grant_all(group: int, txn: Txn, seconds: float) -> float:
    """Call `grant_in` for the lease of every put in `txn`, and return the rest of `seconds`."""
    for operation in (*txn.then, *txn.otherwise):
        match operation:
            case Txn():
                seconds = await grant_all(group, operation, seconds)
            case Put():
                seconds = await grant_in(group, operation.lease, seconds)
            case _:
                continue
    return seconds
