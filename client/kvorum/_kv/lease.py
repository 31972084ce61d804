"""Leases as users have them: what belongs to a living process goes when it dies.

A :class:`Lease` is one id in as many groups as it has keys in: each group grants it at its first
use there. All parts are renewed by themselves; when one of them is lost, the lease is lost as a
whole and the others are revoked, so that nobody has to think about parts.
"""

import asyncio
from types import TracebackType
from typing import Self, SupportsIndex

from kvorum._blocking import BlockingContext, BlockingEvent, asynchronous, attribute, giving
from kvorum._core.results import LEASE_GRANT, LEASE_KEEP_ALIVE
from kvorum._errors import InvalidRequest, LeaseExists, LeaseLost
from kvorum._kv.guard import LossGuard
from kvorum._kv.lease_keeper import LeaseKeeper
from kvorum._kv.reentry_check import ReentryCheck
from kvorum._kv.renewal import KeptAliveLease
from kvorum._operations import Put, Txn, as_ttl_ms
from kvorum_proto.command_pb2 import CommandBatch


class Lease:
    """A promise to be alive, renewed by itself: keys that are put with it go when it ends.

    Made by :meth:`AsyncClient.lease` and entered with ``async with``. ``lost`` is an event that is
    set when the lease could not be kept; the ``async with`` then ends with LeaseLost, and with
    ``cancel_on_loss`` its body is interrupted at once.

    Example::

        async with kv.lease(ttl=10) as lease:
            await kv.put("service/web/1", "10.0.0.1:80", lease=lease)
        assert await kv.get("service/web/1") is None
    """

    __module__ = "kvorum"

    def __init__(self, leases: LeaseKeeper, *, ttl: float, cancel_on_loss: bool) -> None:
        self._leases = leases
        self._ttl_ms = as_ttl_ms(ttl)
        self._guard = LossGuard(LeaseLost, "the lease", cancel=cancel_on_loss)
        self._reentry = ReentryCheck("the lease is entered already; make one for each body")
        self._granting = asyncio.Lock()
        self._parts: dict[int, KeptAliveLease] = {}
        self._doubtful: set[int] = set()
        """Groups that may have granted the lease, and whose answer is lost."""
        self._is_open = False
        self._id = 0

    def __repr__(self) -> str:
        state = "lost" if self.lost.is_set() else "open" if self._is_open else "closed"
        return f"<Lease {self._id} ttl={self.ttl:g} {state}>"

    @property
    def id(self) -> int:
        """The id that items name in ``lease``; 0 before the lease is entered."""
        return self._id

    def __index__(self) -> int:
        return self._id

    @property
    def ttl(self) -> float:
        """How long the lease outlives its client, seconds."""
        return self._ttl_ms / 1000

    @property
    def lost(self) -> asyncio.Event:
        """Set when the lease is lost."""
        return self._guard.lost

    async def __aenter__(self) -> Self:
        with self._reentry:
            table = await self._leases.caller.table("lease_grant", None)
            self._id = self._leases.new_id()
            self._is_open = True
            self._guard.reset(self._loss)
            if len(table.groups) == 1:
                try:
                    await self._grant_in(table.groups[0])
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
        """Ends the lease now, and its keys with it; idempotent."""
        await self._leases.give_up(*self._end())

    def _end(self) -> list[KeptAliveLease]:
        """Nothing can be put with the lease any more; the parts that are to be given up."""
        self._is_open = False
        while self._doubtful:
            self._leases.revoke(self._doubtful.pop(), self._id)
        parts, self._parts = self._parts, {}
        return list(parts.values())

    async def _grant_in(self, group: int) -> int:
        """The id, once the group knows the lease; a put there may name it then.

        Raises LeaseLost when the lease is lost, InvalidRequest outside of its ``async with``.
        """
        if group not in self._parts:
            async with self._granting:
                if group not in self._parts and self._is_open:
                    await self._begin_part(group)
        if self.lost.is_set():
            raise self._guard.failure()
        if not self._is_open:
            raise InvalidRequest("the lease is not open; use it inside of its 'async with'")
        return self._id

    async def _begin_part(self, group: int) -> None:
        """Begins a part. One that is there already was granted by an attempt whose answer is lost:
        it is renewed.
        """
        caller, leases = self._leases.caller, self._leases
        route = caller.dispatcher.route(group)
        granting, renewing = CommandBatch(), CommandBatch()
        grant = granting.submissions.add().lease_grant
        grant.lease, grant.ttl_ms = self._id, self._ttl_ms
        renewing.submissions.add().lease_keep_alive.leases.append(self._id)
        self._doubtful.add(group)
        is_granted = False
        try:
            while not is_granted:
                since = leases.now()
                try:
                    await caller.command(route, granting, LEASE_GRANT, None)
                    is_granted = True
                except LeaseExists:
                    since = leases.now()
                    renewal = caller.start_urgent(route, renewing, LEASE_KEEP_ALIVE, None)
                    (ttl_ms,) = await caller.finish(renewal)
                    is_granted = ttl_ms > 0
        finally:
            if not self._is_open:
                leases.revoke(group, self._id)
        if not self._is_open:
            return
        self._doubtful.remove(group)
        self._parts[group] = leases.keep(
            group, self._id, ttl=self.ttl, since=since, ended=self._part_ended
        )

    def _loss(self) -> str:
        """Why the lease is lost, although nobody has said so; empty: it is not."""
        overdue = map(self._leases.overdue, tuple(self._parts.values()))
        return next(filter(None, overdue), "")

    def _part_ended(self, reason: str) -> None:
        """One part is lost, and with it the lease."""
        self._leases.drop(self._end())
        self._guard.lose(reason)


class BlockingLease(BlockingContext[Lease]):
    """A Lease for threads; see there."""

    __module__ = "kvorum"

    def __index__(self) -> int:
        return self.id

    id = attribute(Lease.id)
    ttl = attribute(Lease.ttl)
    lost = attribute(Lease.lost, BlockingEvent)
    revoke = giving(Lease.revoke)


async def grant_in(group: int, lease: SupportsIndex | None) -> None:
    """Has a group grant the lease that is about to be named there. One that is given by its number
    its caller has granted.
    """
    original = asynchronous(lease)
    if isinstance(original, Lease):
        await original._grant_in(group)


async def grant_all(group: int, txn: Txn) -> None:
    """The same for every lease that a txn names."""
    for operation in (*txn.then, *txn.otherwise):
        match operation:
            case Txn():
                await grant_all(group, operation)
            case Put():
                await grant_in(group, operation.lease)
            case _:
                continue
