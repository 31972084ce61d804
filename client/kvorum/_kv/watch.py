"""What happens to a key or a range, event by event: the watches of a user.

A Watch is an iterator over what ``_core.watch_registry`` gathers for it. All that it decides itself
is where it begins. That is learned from the cluster by one linearizable query, or given, and is
never left to the node that happens to serve it: so any node can go on for any other.

A watch that nobody refers to any more ends by itself, in whatever thread it was dropped.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterable, Mapping
from functools import partial
from operator import index
from types import TracebackType
from typing import Any, Self, TypeAlias

from kvorum._blocking import BlockingContext, attribute, giving, iterating
from kvorum._core import scan as _scan
from kvorum._core.results import RANGE
from kvorum._core.subscriptions import Reader
from kvorum._core.watch_registry import WatchRegistry
from kvorum._errors import (
    ClientClosed,
    DeadlineExceeded,
    InvalidRequest,
    KvorumError,
    Unavailable,
    WrongLoop,
)
from kvorum._io.caller import Caller, ignore_error
from kvorum._io.pump import Pump
from kvorum._operations import as_int64
from kvorum._types import Event, Item, ScanResult
from kvorum_proto.command_pb2 import Query
from kvorum_proto.kv_pb2 import WatchCreate, WatchedFrame

Places: TypeAlias = Mapping[int, int] | Mapping[str, int]
"""By group, the first revision that is wanted. JSON makes the groups strings."""

NOTHING_WRITTEN = 1
"""The revision of a group before its first write."""
PAGE_ITEMS_MAX = 1000
EVENTS_MAX = 1000
"""What a blocking watch takes over from its loop at once."""

SILENCE_SECONDS = 1.0
"""About so long a vigilant watch hears nothing before it looks for itself."""
CHECKS = 2
"""A follower is a moment behind its leader: whoever is so twice is cut off."""
CHECK_SECONDS = 0.1


class Watch:
    """The changes of a key or a range, each once, in order: iterate over it.

    Made by :meth:`AsyncClient.watch`. It *begins* where it is entered (``async with``) or, without
    that, where its first event is asked for; from then on it misses nothing, whether anybody reads
    or not. It goes on through lost connections, dead nodes and new leaders.

    With several partitions revisions count in each for itself: events of one partition come in
    their order, those of different ones as they arrive.

    Iterating raises Compacted when the next event is not kept any more, and ClientClosed. One task
    at a time may read.
    """

    __module__ = "kvorum"

    def __init__(
        self,
        caller: Caller,
        wanted: WatchCreate,
        from_revision: int | Places = 0,
        timeout: float | None = None,
    ) -> None:
        self._caller = caller
        self._connections = caller.connections
        self._wanted = wanted
        self._from_revision = from_revision
        self._timeout = timeout
        self._beginning: asyncio.Future[dict[int, int]] | None = None
        """Goes on when who waits for it is cancelled: the watch misses nothing from then on."""
        self._begins: dict[int, int] = {}
        """By group, the first revision that matters."""
        self.checks_silence = False
        """Whether somebody waits for what the watch will tell, and cannot have it late: after a
        silence it asks the leader whether something has happened, and if so goes to another
        node."""
        self._reader: Reader | None = None
        self._pump: Pump[WatchedFrame] | None = None
        self._is_closed = False

    # --- Life ---

    async def __aenter__(self) -> Self:
        await self._begin()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Ends the watch, and whoever iterates over it comes to the end. Idempotent."""
        self._is_closed = True
        if self._reader is not None and self._pump is not None:
            _end(self._connections.watches, self._reader, self._pump)

    def __del__(self) -> None:
        if self._reader is not None and self._pump is not None and not self._is_closed:
            with contextlib.suppress(RuntimeError):  # the loop has ended, and the watch with it
                self._pump.loop.call_soon_threadsafe(
                    _end, self._connections.watches, self._reader, self._pump
                )

    async def _begin(self) -> tuple[Reader, Pump[WatchedFrame]]:
        """Fixes where the watch begins, once."""
        if self._reader is None:
            if self._beginning is None or self._beginning.cancelled():
                self._beginning = asyncio.ensure_future(self._find_begins())
                self._beginning.add_done_callback(ignore_error)
            beginning = self._beginning
            await asyncio.wait((beginning,))
            self._beginning = None
            begins = beginning.result()
            pump = self._pump = self._connections.watch_pump()
            if self._reader is None:
                self._begins = begins
                self._reader = self._caller.begin_watch(
                    [self._create(group, revision) for group, revision in begins.items()],
                    pump.loop.time(),
                )
                pump.flush_soon()
        assert self._pump is not None, "who reads has a pump"
        if self._pump.loop.is_closed():
            raise WrongLoop("the event loop of this watch is closed; begin another at its places")
        return self._reader, self._pump

    async def _revisions(self, timeout: float | None) -> dict[int, int]:
        """By group, the revision with everything that was acknowledged before."""
        key, range_end = self._wanted.key, self._wanted.range_end
        return await self._caller.revisions(tuple(self.places), key, range_end, timeout)

    async def _find_begins(self) -> dict[int, int]:
        table = await self._caller.table("watch", self._timeout)
        wanted, given = self._wanted, self._from_revision
        groups: tuple[int, ...] = (table.group_of(wanted.key),)
        if wanted.range_end:
            groups = table.groups_of_range(wanted.key, wanted.range_end)
        if not given:
            revisions = await self._caller.revisions(
                groups, wanted.key, wanted.range_end, self._timeout
            )
            return {group: revision + 1 for group, revision in revisions.items()}
        begins = dict.fromkeys(groups, given) if isinstance(given, int) else _as_places(given)
        if set(begins) != set(groups):
            raise InvalidRequest(f"from_revision is for groups {set(begins)}, not {set(groups)}")
        if min(begins.values()) < 1:
            raise InvalidRequest(f"from_revision is {given}; the first revision is 1")
        as_int64(max(begins.values()), "from_revision")
        return begins

    def _create(self, group: int, revision: int) -> WatchCreate:
        create = WatchCreate()
        create.CopyFrom(self._wanted)
        create.group, create.from_revision = group, revision
        return create

    # --- Reading ---

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        while (event := self._read()) is None:
            if not await self._take(1):
                raise StopAsyncIteration
        return event

    async def next(self, timeout: float | None = None) -> Event | None:
        """The next event; None when there is none within so many seconds, with 0 at once.

        Raises ClientClosed when the watch was closed.

        Example::

            async with kv.watch(prefix="config/") as watch:
                await kv.put("config/color", "red")
                event = await watch.next(timeout=10)
                assert event.value == b"red"
                assert await watch.next(timeout=0) is None
        """
        if (event := self._read()) is None and await self._take_within(timeout, 1):
            event = self._read()
        return event

    async def _take_within(self, timeout: float | None, count: int) -> bool:
        """Like ``_take``, for so many seconds; False: none has come."""
        try:
            async with asyncio.timeout(timeout):
                if not await self._take(count):
                    raise ClientClosed("the watch is closed; make a new one")
        except TimeoutError as late:
            if isinstance(late, KvorumError):
                raise
            return False
        return True

    def _read(self) -> Event | None:
        """The next event of those taken; None: take more. Any thread may call it."""
        return None if self._reader is None else self._reader.read()

    async def _take(self, count: int) -> bool:
        """Takes so many events at most, and one at least; False: the watch was closed."""
        reader, pump = await self._begin()
        watches = self._connections.watches
        while True:
            was_slow = reader.is_slow
            if watches.take(reader, count):
                if was_slow and not reader.is_slow:
                    pump.flush_soon()
                return True
            if reader.error is not None:
                raise reader.error
            if self._is_closed:
                watches.end(reader)
                return False
            if reader.wanted is not None:
                raise RuntimeError("another task reads this watch; make one for each task")
            reader.wanted = wanted = pump.loop.create_future()
            try:
                while self.checks_silence and not await self._heard(wanted):
                    pass
                await wanted
            finally:
                reader.wanted = None

    async def _heard(self, wanted: "asyncio.Future[None]") -> bool:
        """Whether something has come, after a while; if not, checks who should have told it."""
        pause = SILENCE_SECONDS * (0.5 + self._caller.environment.randomness.random())
        if not (await asyncio.wait((wanted,), timeout=pause))[0]:
            checking = asyncio.ensure_future(self._check())
            try:
                await asyncio.wait((wanted, checking), return_when=asyncio.FIRST_COMPLETED)
            finally:
                checking.cancel()
                await asyncio.gather(checking, return_exceptions=True)
        return wanted.done()

    async def _check(self) -> None:
        """Leaves the nodes that do not get as far as their leaders are."""
        reader, pump = await self._begin()
        with contextlib.suppress(Unavailable, DeadlineExceeded):
            revisions = await self._revisions(self._timeout)
            for _ in range(CHECKS):
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(CHECK_SECONDS):
                        await self._locate()
                behind = [feed for feed in reader.feeds if feed.revision <= revisions[feed.group]]
                if not behind:
                    return
                await asyncio.sleep(CHECK_SECONDS)
            for feed in behind:
                self._connections.watches.leave(feed, pump.loop.time())
            pump.flush_soon()

    def present(self) -> AsyncIterator[Event]:
        """What is there where the watch begins: a "put" for each item, in the order of their keys.

        Together with the events that the watch itself brings this is everything, without a gap.
        Raises Compacted when the items are read so late that this moment is not kept any more.

        Example::

            await kv.put("config/size", "3")
            config = {}
            async with kv.watch(prefix="config/") as watch:
                async for event in watch.present():
                    config[event.key] = event.value
                await kv.put("config/color", "red")
                async for event in watch:
                    config[event.key] = event.value
                    break
            assert config == {b"config/size": b"3", b"config/color": b"red"}
        """
        return _scan.Paged(self._present())

    async def _present(self) -> AsyncIterator[Iterable[Event]]:
        await self._begin()

        async def read_page(group: int, page: Query) -> ScanResult:
            revision = self._begins[group] - 1
            if revision <= NOTHING_WRITTEN:
                return ScanResult(revision, (), 0)
            page.range.revision = revision
            route = self._caller.dispatcher.route(group)
            return await self._caller.query(route, page, RANGE, self._timeout)

        query = Query()
        query.range.key, query.range.range_end = self._wanted.key, self._wanted.range_end
        query.range.limit = PAGE_ITEMS_MAX
        async for page in _scan.items(read_page, tuple(self._begins), query, 0).pages:
            yield [_put_of(item) for item in page]

    # --- Where it is ---

    @property
    def places(self) -> dict[int, int]:
        """By group, the revision at which another watch would go on: give it as ``from_revision``,
        straight or through JSON.

        A watch that goes on there misses nothing, not even the event that you have in hand. It may
        repeat the events of that one revision: a txn puts several into one, and only what follows
        shows that there are no more.
        """
        if self._reader is None:
            return {} if isinstance(self._from_revision, int) else _as_places(self._from_revision)
        return self._connections.watches.places(self._reader)

    async def _locate(self) -> None:
        """Has the nodes say how far they are, so that ``places`` is not seconds old."""
        reader, pump = await self._begin()
        for feed in reader.feeds:
            told = pump.loop.create_future()
            self._connections.watches.ask(feed, told)
            pump.flush_soon()
            await told

    @property
    def stale_for(self) -> float:
        """How long ago a node was last heard of, in seconds: a few while all is well.

        Grows while the client searches for a node that serves the watch. Nothing is lost then; it
        is only late.
        """
        if self._reader is None or self._pump is None:
            return 0.0
        return self._pump.loop.time() - self._connections.watches.heard_at(self._reader)


class BlockingWatch(BlockingContext[Watch]):
    """The changes of a key or a range, each once, in order: iterate over it. See Watch."""

    __module__ = "kvorum"

    close = giving(Watch.close)
    present = iterating(Watch.present)
    places = attribute(Watch.places)
    stale_for = attribute(Watch.stale_for)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Event:
        take = partial(self._original._take, EVENTS_MAX)
        while (event := self._original._read()) is None:
            if not self._thread.run(take):
                raise StopIteration
        return event

    def next(self, timeout: float | None = None) -> Event | None:
        """The next event; None when there is none within so many seconds, with 0 at once.

        Raises ClientClosed when the watch was closed.
        """
        take = partial(self._original._take_within, timeout, EVENTS_MAX)
        while (event := self._original._read()) is None:
            if not self._thread.run(take):
                return None
        return event


def _as_places(given: Any) -> dict[int, int]:
    """What ``Watch.places`` was before it went through JSON, as a dictionary or as pairs."""
    try:
        return {int(group): index(revision) for group, revision in dict(given).items()}
    except (TypeError, ValueError):
        raise InvalidRequest(
            f"from_revision is {given!r}; it must be a revision or the places of a watch"
        ) from None


def _put_of(item: Item) -> Event:
    return Event(
        "put",
        item.key,
        item.value,
        item.mod_revision,
        None,
        item.create_revision,
        item.version,
        item.lease,
    )


def _end(watches: WatchRegistry, reader: Reader, pump: Pump[WatchedFrame]) -> None:
    """Nobody reads any more."""
    watches.end(reader)
    if not pump.loop.is_closed():
        pump.flush_soon()
