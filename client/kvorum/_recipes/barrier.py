"""Barriers: one that somebody closes and many wait for, and one where several parties meet.

A *barrier* is a key: closed while it is there. At a *double barrier* each party has a key under a
lease, empty while it waits. The party that makes the number complete writes the *round* into the
keys of all, its own included, in one step that fails as a whole if one of them is gone or in
another round already. So the cluster decides who enters with whom, and a party that comes too early
for the next round waits for that.
"""

import asyncio
from contextlib import aclosing
from types import TracebackType
from typing import Self, SupportsIndex

from kvorum._blocking import Blocking, BlockingContext, BlockingEvent, attribute, blocking
from kvorum._core.results import TXN
from kvorum._errors import (
    DeadlineExceeded,
    InvalidRequest,
    LeaseLost,
    Unavailable,
    UnknownOutcome,
)
from kvorum._kv.guard import LossGuard
from kvorum._kv.reentry_check import ReentryCheck
from kvorum._operations import as_ttl_ms
from kvorum._recipes.client import RecipeClient
from kvorum._recipes.contender import Contender, contend, while_held
from kvorum._recipes.mirror import Mirror, mirrored, until_deleted
from kvorum._recipes.wait_timeout import Begin, wait_timeout
from kvorum._types import Bytes
from kvorum_proto.command_pb2 import CommandBatch

PARTIES_MAX = 64
"""They are let in by one txn, with a compare and a put for each: the 128 that a txn may have."""


class Barrier:
    """Closed by one, waited for by many; made by :meth:`AsyncClient.barrier`.

    Example::

        migration = kv.barrier("migration")
        await migration.close()
        waiting = asyncio.create_task(migration.wait())
        await migration.open()
        await waiting
    """

    __module__ = "kvorum"

    def __init__(self, client: RecipeClient, name: Bytes) -> None:
        self._client = client
        self._name = name
        self._key = client.prefix_of("barrier", name)

    def __repr__(self) -> str:
        return f"<Barrier {self._name!r}>"

    async def close(
        self, *, lease: SupportsIndex | None = None, timeout: float | None = None
    ) -> None:
        """Closes it until somebody opens it; with a lease, until that ends if it ends first."""
        await self._client.put(self._key, b"", lease=lease, timeout=timeout)

    async def open(self, *, timeout: float | None = None) -> None:
        """Lets everybody pass who waits or comes; an open one stays open."""
        await self._client.delete(self._key, timeout=timeout)

    async def wait(self, *, timeout: float | None = None) -> None:
        """Returns when the barrier is open, which it is until somebody closes it.

        Raises DeadlineExceeded when it stays closed for ``timeout`` seconds; None = for ever.
        """
        key = self._key
        async with wait_timeout(
            timeout, DeadlineExceeded, f"{self._name!r} stayed closed"
        ) as begin:
            while (item := await self._client.get(key)) is not None:
                begin()
                if await until_deleted(self._client, key, key, item.mod_revision):
                    return


class DoubleBarrier:
    """A party to a double barrier, made by :meth:`AsyncClient.double_barrier`.

    Its ``async with`` begins when all ``parties`` have come and ends when all have done their part.
    A body that raises leaves at once. ``lost`` is set, and the ``async with`` ends with LeaseLost,
    when the others may have left without us.

    Example::

        async def party(number):
            async with kv.double_barrier("step", parties=3):
                await kv.put(f"part/{number}", "done")
            assert await kv.count(prefix="part/") == 3

        await asyncio.gather(party(1), party(2), party(3))
    """

    __module__ = "kvorum"

    def __init__(
        self,
        client: RecipeClient,
        name: Bytes,
        *,
        parties: int,
        ttl: float,
        timeout: float | None,
        cancel_on_loss: bool,
    ) -> None:
        if not 1 <= parties <= PARTIES_MAX:
            raise InvalidRequest(f"parties is {parties}; a barrier has 1 to {PARTIES_MAX}")
        self._client = client
        self._name = name
        self._prefix = client.prefix_of("double_barrier", name)
        self._parties = parties
        self._ttl_ms = as_ttl_ms(ttl)
        self._timeout = timeout
        self._guard = LossGuard(LeaseLost, f"the place in {name!r}", cancel=cancel_on_loss)
        self._reentry = ReentryCheck(
            "the barrier is entered already; make one object for each party"
        )
        self._contender: Contender | None = None
        self._round = b""

    def __repr__(self) -> str:
        return f"<DoubleBarrier {self._name!r} parties={self._parties}>"

    @property
    def lost(self) -> asyncio.Event:
        """Set when the others may have left without us."""
        return self._guard.lost

    async def __aenter__(self) -> Self:
        complaint = f"{self._name!r} was not complete"
        with self._reentry:
            async with wait_timeout(self._timeout, DeadlineExceeded, complaint) as begin:
                while self._contender is None:
                    await self._enter(begin)
        self._guard.enter()
        return self

    async def _enter(self, begin: Begin) -> None:
        """Waits with a key of our own until it is in a round, or gone."""
        contender = await contend(self._client.leases, self._prefix, ttl_ms=self._ttl_ms)
        try:
            async with aclosing(mirrored(self._client, self._prefix)) as states:
                async for state in states:
                    if state.get(contender.key) != b"":
                        break
                    parties = complete(state, contender.key, self._parties)
                    if parties:
                        await self._let_in(parties, contender)
                    else:
                        begin()
            if contender.key not in state:
                contender.lose()
                return
            if not contender.is_held:
                raise LeaseLost(f"{self._name!r} let us in when we were away for too long")
        except BaseException:
            contender.abandon()
            raise
        self._contender, self._round = contender, state[contender.key]
        self._guard.reset(contender.loss)
        contender.ended.add_done_callback(lambda ended: self._guard.lose(ended.result()))

    async def _let_in(self, parties: list[bytes], contender: Contender) -> None:
        """Writes our token, the number of the round, into the keys of all parties, or into none.

        Nobody else does it for us, so we go on until we have an answer; twice does no harm.
        """
        batch = CommandBatch()
        txn = batch.submissions.add().txn
        for key in parties:
            waits = txn.compares.add()
            waits.key, waits.version = key, 1
            put = txn.success.add().put
            put.key, put.value, put.ignore_lease = key, b"%x" % contender.token, True

        async def write() -> None:
            try:
                await self._client.caller.command_on(self._prefix, batch, TXN, None)
            except UnknownOutcome as error:
                raise Unavailable(str(error)) from error

        await while_held(contender, write)

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        failure = self._guard.exit(error)
        contender, self._contender = self._contender, None
        self._reentry.leave()
        assert contender is not None, "who leaves has entered"
        await contender.leave()
        if failure is not None:
            raise failure from error
        if error is None:
            await self._until_all_have_left()

    async def _until_all_have_left(self) -> None:
        async with (
            wait_timeout(
                self._timeout, DeadlineExceeded, f"others stayed in {self._name!r}"
            ) as begin,
            aclosing(mirrored(self._client, self._prefix)) as states,
        ):
            async for state in states:
                if self._round not in state.values():
                    return
                begin()


def complete(state: Mirror, own: bytes, parties: int) -> list[bytes]:
    """The keys of all parties if our own key, the last of them, makes them complete; else none.

    >>> complete(Mirror({b"1": b"1", b"2": b"", b"3": b"", b"4": b""}), b"3", 2)
    [b'2', b'3']
    """
    waiting = sorted(key for key, number in state.items() if not number)[:parties]
    return waiting if len(waiting) == parties and waiting[-1] == own else []


class BlockingBarrier(Blocking[Barrier]):
    """A Barrier for threads; see there."""

    __module__ = "kvorum"

    close = blocking(Barrier.close)
    open = blocking(Barrier.open)
    wait = blocking(Barrier.wait)


class BlockingDoubleBarrier(BlockingContext[DoubleBarrier]):
    """A DoubleBarrier for threads; see there."""

    __module__ = "kvorum"

    lost = attribute(DoubleBarrier.lost, BlockingEvent)
