"""The public `Watch` class.

The client, not the serving node, chooses the start revision of a watch. Any node can therefore
resume the watch after a failure. If the application gives no start revision, the client reads the
current revision. That read is linearizable, except for a view (`_recipes.view`) with
`max_staleness`.

The module `_core.watch_registry` assigns watches to nodes and buffers their events. A watch closes
itself when it is garbage collected, in any thread.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from functools import partial
from operator import index
from types import TracebackType
from typing import Any, Self

from kvorum._blocking import BlockingContext, attribute, blocking, iterating, releasing
from kvorum._core import scan as _scan
from kvorum._core.results import RANGE, Decoder
from kvorum._core.subscriptions import Reader
from kvorum._core.watch_registry import WatchRegistry
from kvorum._errors import (
    ClientClosed,
    DeadlineExceeded,
    InvalidRequest,
    KvorumError,
    SeveralPartitions,
    Unavailable,
    WrongLoop,
)
from kvorum._io.caller import Caller
from kvorum._io.pump import Pump
from kvorum._io.tasks import cancel_and_wait, ignore_error, start_task
from kvorum._kv.conversion import unchanged
from kvorum._operations import as_int64, as_seconds
from kvorum._types import Duration, Event, Item, ScanResult
from kvorum_proto.command_pb2 import Query
from kvorum_proto.kv_pb2 import WatchCreate, WatchedFrame

type Places = Mapping[int, int] | Mapping[str, int]
"""The first revision to deliver, by group. The groups are strings after a round trip through JSON.
"""

NOTHING_WRITTEN = 1
"""The revision of a group before its first write."""
PAGE_ITEMS_MAX = 1000
EVENTS_MAX = 1000
"""The most events that a blocking watch fetches from the event loop's thread at a time."""

SILENCE_SECONDS = 1.0
"""The time without events after which a watch asks the leader whether its serving node lags behind.
The actual time varies randomly by up to 50%. Only watches with `checks_silence` set do this.
"""
CHECKS = 2
"""How many times in a row the node that serves a watch must be found behind the leader before the
watch moves to another node. One check is not enough, because a healthy follower lags briefly.
"""
CHECK_SECONDS = 0.1
"""How long a check waits for a progress notification, and the pause after it finds a lag."""


class Watch[EventT = Event]:
    """An async iterator over the changes to a key or range, each delivered once and in order.

    Created by `AsyncClient.watch`; do not construct it directly. The watch starts when it is
    entered with `async with`, or else when it is first read. From then on it misses no event, even
    while it is not being read. It resumes automatically after connection failures, node failures
    and leader changes.

    Each partition counts its own revisions. Events of one partition are ordered; events of
    different partitions are delivered as they arrive.

    Only one task may read at a time. Iteration raises `Compacted` if the next event has been
    compacted, and `ClientClosed` if the client is closed.
    """

    def __init__(
        self,
        caller: Caller,
        wanted: WatchCreate,
        from_revision: int | Places = 0,
        timeout: Duration | None = None,
    ) -> None:
        self._caller = caller
        self._connections = caller.connections
        self._wanted = wanted
        self._from_revision = from_revision
        self._timeout = timeout
        self._start_task: asyncio.Future[dict[int, int]] | None = None
        """Outlives a cancelled caller, so that the next call gets the same start revisions."""
        self._start_revisions: dict[int, int] = {}
        self.checks_silence = False
        """Whether a recipe waits for this watch. The watch then moves away from a lagging node, and
        prefers the leader if the client's recipes wait often.
        """
        self._staleness_ms_max: int | None = None
        """If set, any replica within this bound may supply the start revision and its items."""
        self._convert: Callable[[Event], EventT] = unchanged
        self._reader: Reader | None = None
        self._pump: Pump[WatchedFrame] | None = None
        self._is_closed = False

    # --- Lifecycle ---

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
        """Close the watch and end any iteration over it. Idempotent.

        Example::

            watch = kv.watch(prefix="config/")
            assert await watch.next(timeout=0.1) is None
            await watch.close()
        """
        self._is_closed = True
        if self._connections.is_inherited:
            return  # the stream belongs to the parent process
        if self._reader is not None and self._pump is not None:
            _end(self._connections.watches, self._reader, self._pump)

    def __del__(self) -> None:
        if self._connections.is_inherited:
            return
        if self._reader is not None and self._pump is not None and not self._is_closed:
            with contextlib.suppress(RuntimeError):  # the loop is closed, which ended the watch
                self._pump.loop.call_soon_threadsafe(
                    _end, self._connections.watches, self._reader, self._pump
                )

    async def _begin(self) -> tuple[Reader, Pump[WatchedFrame]]:
        """Start the watch if necessary. Return its event buffer and the `Pump` that drives its
        stream.
        """
        self._connections.check_process()
        if self._reader is None:
            # A start that sends no request needs no task.
            is_known = self._from_revision and self._caller.dispatcher.table is not None
            find = self._find_start_revisions if is_known else self._find_revisions_once
            start_revisions = await find()
            pump = self._connections.watch_pump()
            self._pump = pump
            if self._reader is None:  # another task may have started the watch during the wait
                self._start_revisions = start_revisions
                self._reader = self._caller.begin_watch(
                    [self._create(group, revision) for group, revision in start_revisions.items()],
                    pump.loop.time(),
                )
                if self._convert is not unchanged:
                    # Convert on arrival. After `_read`, an interrupt could lose the event.
                    self._reader.convert_events(self._convert)
                if self.checks_silence:
                    self._connections.watches.record_wait(self._reader, pump.loop.time())
                pump.flush_soon()
        assert self._pump is not None, "a started watch has a pump"
        if self._pump.loop.is_closed():
            raise WrongLoop(
                "the event loop of this watch is closed; to continue, start a new watch and pass "
                "this watch's 'places' attribute (its saved position) as from_revision"
            )
        return self._reader, self._pump

    async def _find_revisions_once(self) -> dict[int, int]:
        """Find the start in a task, which outlasts a cancelled caller and serves the next one."""
        if self._start_task is None or self._start_task.cancelled():
            self._start_task = start_task(self._find_start_revisions())
            self._start_task.add_done_callback(ignore_error)
        task = self._start_task
        if not task.done():  # `wait` always suspends, which a timeout of 0 would cancel
            await asyncio.wait((task,))
        self._start_task = None
        return task.result()

    async def _revisions(self, timeout: Duration | None) -> dict[int, int]:
        """Return the revision of each watched group, including all acknowledged writes."""
        key, range_end = self._wanted.key, self._wanted.range_end
        return await self._caller.revisions(tuple(self.places), key, range_end, timeout)

    async def _find_start_revisions(self) -> dict[int, int]:
        table = await self._caller.table("watch", self._timeout)
        wanted = self._wanted
        given = self._from_revision
        groups: tuple[int, ...] = (table.group_of(wanted.key),)
        if wanted.range_end:
            groups = table.groups_of_range(wanted.key, wanted.range_end)
        if not given:
            revisions = await self._caller.revisions(
                groups, wanted.key, wanted.range_end, self._timeout, self._staleness_ms_max
            )
            return {group: revision + 1 for group, revision in revisions.items()}
        if isinstance(given, int) and given > 1 and len(groups) > 1:
            raise SeveralPartitions(
                "the range spans several partitions, whose revisions differ, so a watch from "
                f"revision {given} would skip changes; resume from the 'places' of the earlier "
                "watch instead (CLI: --from with its JSON; gRPC: resume; HTTP: Last-Event-ID)"
            )
        start_revisions = (
            dict.fromkeys(groups, given) if isinstance(given, int) else _as_places(given)
        )
        if set(start_revisions) != set(groups):
            raise InvalidRequest(
                f"from_revision has revisions for groups {set(start_revisions)}, but the watch "
                f"covers groups {set(groups)}; give exactly one revision for each group that "
                "the watch covers"
            )
        if min(start_revisions.values()) < 1:
            raise InvalidRequest(f"from_revision is {given}; the first revision is 1")
        as_int64(max(start_revisions.values()), "from_revision")  # raises if it is too large
        return start_revisions

    def _create(self, group: int, revision: int) -> WatchCreate:
        create = WatchCreate()
        create.CopyFrom(self._wanted)
        create.group = group
        create.from_revision = revision
        return create

    # --- Reading ---

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> EventT:
        while (event := self._read()) is None:
            if not await self._take(1):
                raise StopAsyncIteration
        return event

    async def next(self, timeout: Duration | None = None) -> EventT | None:
        """Wait for the next event.

        Args:
            timeout: The time to wait in seconds; 0 does not wait, and None waits forever.

        Returns:
            The event, or None if none arrived in time.

        Raises:
            ClientClosed: The watch is closed.
            Compacted: The next event has been compacted.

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

    async def _take_within(self, timeout: Duration | None, count: int) -> bool:
        """Wait up to `timeout` seconds to fetch up to `count` events for `_read`, and return
        whether there are any. Raise `ClientClosed` if the watch is closed.
        """
        try:
            async with asyncio.timeout(None if timeout is None else as_seconds(timeout)):
                if not await self._take(count):
                    raise ClientClosed("the watch is closed; create a new one")
        except TimeoutError as error:
            if isinstance(error, KvorumError):  # `DeadlineExceeded` is also a `TimeoutError`
                raise
            return False
        return True

    def _read(self) -> EventT | None:
        """Return the next fetched event, or None if `_take` must fetch more. Thread-safe; does not
        block.
        """
        self._connections.check_process()
        event: EventT | None = None if self._reader is None else self._reader.read()
        return event

    def _has_buffered(self, revision: int) -> bool:
        """Return whether the next event to fetch has arrived and is of `revision`."""
        if self._reader is None or not self._reader.events:
            return False
        _feed, event, _size = self._reader.events[0]
        return bool(event.revision == revision)

    async def _take(self, count: int) -> bool:
        """Wait to fetch up to `count` events for `_read`. Return False if the watch is closed, and
        raise its error if it has failed.
        """
        reader, pump = await self._begin()
        watches = self._connections.watches
        while True:
            was_slow = reader.is_slow
            if watches.take(reader, count):
                if was_slow and not reader.is_slow:  # the buffer has space for more events again
                    pump.flush_soon()
                return True
            if reader.error is not None:
                raise reader.error
            if self._is_closed:
                watches.end(reader)
                return False
            if reader.wanted is not None:
                raise RuntimeError(
                    "another task is already reading this watch; create one for each task"
                )
            wanted = pump.loop.create_future()
            reader.wanted = wanted
            try:
                while self.checks_silence and not await self._wait_or_check(wanted):
                    pass
                await wanted
            finally:
                reader.wanted = None

    async def _wait_or_check(self, wanted: asyncio.Future[None]) -> bool:
        """Wait briefly for `wanted`, and return whether it is done. If it is not, check whether the
        serving nodes lag behind their leaders.
        """
        pause = SILENCE_SECONDS * (0.5 + self._caller.environment.randomness.random())
        done, _ = await asyncio.wait((wanted,), timeout=pause)
        if not done:
            checking = start_task(self._check())
            try:
                await asyncio.wait((wanted, checking), return_when=asyncio.FIRST_COMPLETED)
            finally:
                await cancel_and_wait(checking)
        return wanted.done()

    async def _check(self) -> None:
        """Move the watch away from each node that stays behind its leader's revision."""
        reader, pump = await self._begin()
        with contextlib.suppress(Unavailable, DeadlineExceeded):
            revisions = await self._revisions(self._timeout)
            for _ in range(CHECKS):
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(CHECK_SECONDS):
                        await self.request_progress()
                behind = self._connections.watches.behind(reader, revisions)
                if not behind:
                    return
                await asyncio.sleep(CHECK_SECONDS)
            for feed in behind:
                self._connections.watches.leave(feed, pump.loop.time())
            pump.flush_soon()

    def present(self) -> AsyncIterator[EventT]:
        """Iterate over the keys that already exist in the watched range when the watch starts.

        Together with the watch's own events, this gives the complete state without a gap.

        Returns:
            An iterator with one `"put"` event for each item, in key order.

        Raises:
            Compacted: The start revision was compacted before the items were read.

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
        return _scan.Paged(self._initial_events())

    async def _initial_events(self) -> AsyncIterator[Iterable[EventT]]:
        async for page in await self._initial_pages():
            yield [self._convert(put_of(item)) for item in page]

    async def _initial_pages(self) -> AsyncIterator[Iterable[Item]]:
        """Start the watch, and return the pages of its range as it was just before the start."""
        await self._begin()
        return self._items_before(self._start_revisions)

    def _items_before(
        self, start_revisions: Mapping[int, int], decoder: Decoder[ScanResult] = RANGE
    ) -> AsyncIterator[Iterable[Item]]:
        """Iterate over the pages of the watched range as it was just before `start_revisions`."""

        async def read_page(group: int, page: Query) -> ScanResult:
            revision = start_revisions[group] - 1
            if revision <= NOTHING_WRITTEN:
                return ScanResult(revision, (), 0)
            page.range.revision = revision
            route = self._caller.dispatcher.route(group, any_replica=bool(page.consistency))
            return await self._caller.query(route, page, decoder, self._timeout)

        query = Query()
        query.range.key, query.range.range_end = self._wanted.key, self._wanted.range_end
        query.range.limit = PAGE_ITEMS_MAX
        if self._staleness_ms_max is not None:
            query.consistency = Query.STALE  # no bound is needed, because the revision is fixed
        return _scan.items(read_page, tuple(start_revisions), query, 0).pages

    # --- Position ---

    @property
    def places(self) -> dict[int, int]:
        """The position of this watch: the revision at which to resume, by partition number.

        Pass it as `from_revision` to a new watch; it survives a round trip through JSON. The new
        watch misses nothing. Until the application requests the next event, the position still
        includes the last delivered one, which may not be processed yet. The new watch may also
        repeat other events of that revision, because a txn can produce several.
        """
        if self._reader is None:
            return {} if isinstance(self._from_revision, int) else _as_places(self._from_revision)
        return self._connections.watches.places(self._reader)

    async def request_progress(self) -> None:
        """Update `places` now, by asking each serving node how far it has sent events.

        Otherwise the position of an idle watch advances only with the nodes' periodic progress
        notifications. This returns when each node has responded or its connection has ended.

        Example::

            async with kv.watch(prefix="config/") as watch:
                await kv.put("other", "key")
                await watch.request_progress()
                print(watch.places)
        """
        reader, pump = await self._begin()
        for feed in reader.feeds:
            progress = pump.loop.create_future()
            self._connections.watches.request_progress(feed, progress)
            pump.flush_soon()
            await progress

    @property
    def stale_for(self) -> float:
        """The seconds since this watch last received a message from the node that serves it, or
        the longest such time of its partitions. Nodes respond even when no key changes, so this is
        normally a few seconds at most.

        The value grows while the client searches for a node to serve the watch. Events are then
        delayed, but not lost.
        """
        if self._reader is None or self._pump is None:
            return 0.0
        return self._pump.loop.time() - self._connections.watches.received_at(self._reader)


class BlockingWatch[EventT = Event](BlockingContext[Watch[EventT]]):
    """Blocking version of `Watch`, with the same methods and properties.

    Created by the methods of `Client` and its objects; do not construct it directly. It has already
    started when `watch` returns.
    """

    close = releasing(Watch[EventT].close)
    present = iterating(Watch[EventT].present)
    request_progress = blocking(Watch[EventT].request_progress)
    places = attribute(Watch[EventT].places)
    stale_for = attribute(Watch[EventT].stale_for)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> EventT:
        while (event := self._original._read()) is None:
            if not self._thread.run(partial(self._original._take, EVENTS_MAX)):
                raise StopIteration
        return event

    def next(self, timeout: Duration | None = None) -> EventT | None:
        """Wait for the next event.

        Args:
            timeout: The time to wait in seconds; 0 does not wait, and None waits forever.

        Returns:
            The event, or None if none arrived in time.

        Raises:
            ClientClosed: The watch is closed.
            Compacted: The next event has been compacted.

        Example::

            with kv.watch("color") as watch:
                kv.put("color", "red")
                assert watch.next(timeout=10).value == b"red"
        """
        take = partial(self._original._take_within, timeout, EVENTS_MAX)
        while (event := self._original._read()) is None:
            if not self._thread.run(take):
                return None
        return event


def _as_places(given: Any) -> dict[int, int]:
    """Convert a saved `Watch.places`, which may be a list of pairs or come from JSON."""
    try:
        return {int(group): index(revision) for group, revision in dict(given).items()}
    except TypeError, ValueError:
        raise InvalidRequest(
            f"from_revision is {given!r}; it must be a revision, or a mapping from partition to "
            "revision such as the value of Watch.places"
        ) from None


def put_of(item: Item) -> Event:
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
    watches.end(reader)
    if not pump.loop.is_closed():
        pump.flush_soon()
