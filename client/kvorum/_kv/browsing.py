"""The methods that list one level of the key hierarchy, and the retained versions of a key."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Iterable
from contextlib import suppress
from dataclasses import replace

from kvorum._core import scan as _scan
from kvorum._core.results import RANGE
from kvorum._errors import Compacted, DeadlineExceeded, InvalidRequest
from kvorum._io.caller import Caller
from kvorum._kv.history import Bulk, BulkChange, Selection, as_event, as_filters, folded
from kvorum._kv.key_value import KeyValue, allow_staleness
from kvorum._kv.timeline import Timeline, key_or_prefix
from kvorum._kv.watch import NOTHING_WRITTEN, Watch, put_of
from kvorum._operations import (
    TO_THE_END,
    UINT32_MAX,
    as_bytes,
    as_key,
    as_whole,
    prefix_end,
    range_of,
)
from kvorum._types import Bytes, Duration, Event, Item, LevelEntry, ScanResult, Time
from kvorum_proto.command_pb2 import Query

PAGE_ITEMS_MIN = 32
PAGE_ITEMS_MAX = 1000
POLL_SECONDS = 0.01
HISTORY_ATTEMPTS = 3
"""The maximum number of attempts that `history` makes. An attempt fails if compaction discards the
revisions that it is reading.
"""


class BrowsingMethods(KeyValue):
    """The methods of `AsyncClient` that list keys like a directory, and show their history."""

    def list_level(
        self,
        prefix: Bytes = "",
        delimiter: Bytes = "/",
        *,
        after: Bytes | None = None,
        limit: int = 0,
        keys_only: bool = False,
        max_staleness: Duration | None = None,
        timeout: Duration | None = None,
    ) -> AsyncIterator[LevelEntry]:
        """Iterate over one level of keys, like the files and subdirectories of a directory.

        Keys that contain `delimiter` after `prefix` are combined into one entry for their common
        prefix. The listing skips over such keys, so a large subtree costs about one request per
        partition. Like `scan`, it sees a snapshot of each partition.

        Args:
            prefix: List the keys with this prefix, which usually ends with `delimiter`.
            delimiter: The separator between the levels of a key.
            after: Resume a listing after the entry that has this `key`.
            limit: The maximum number of entries; 0 means no limit.
            keys_only: Omit the values.
            max_staleness: Allow any replica that is at most this many seconds behind to respond; 0
                allows any lag. By default the read is linearizable.
            timeout: The deadline for each request, in seconds.

        Returns:
            An iterator over the keys and common prefixes, in key order.

        Raises:
            InvalidRequest: `delimiter` is empty, or `after` does not start with `prefix`.
            Compacted: The listing's revision has been compacted.

        Example::

            await kv.put_many({"app/db/host": "a", "app/db/port": "1", "app/name": "shop"})
            entries = [entry async for entry in kv.list_level("app/")]
            assert [entry.key for entry in entries] == [b"app/db/", b"app/name"]
            assert entries[0].is_prefix and entries[1].item.value == b"shop"
        """
        level = _Level(self._caller, prefix, delimiter, timeout)
        query = Query()
        query.range.key, query.range.range_end = range_of(None, None, prefix)
        query.range.keys_only = keys_only
        if max_staleness is not None:
            allow_staleness(query, max_staleness)
        last = b"" if after is None else as_key(after, "after")
        if last and not last.startswith(level.prefix):
            raise InvalidRequest(
                f"the argument 'after' is {after!r}, which does not start with the prefix "
                f"{prefix!r}; pass the key of an entry from a listing of the same prefix"
            )
        return _scan.Paged(level.pages(query, last, as_whole(limit, "limit")))

    async def history(
        self,
        key: Bytes | None = None,
        *,
        prefix: Bytes | None = None,
        since: int | Time | None = None,
        until: int | Time | None = None,
        author: str | None = None,
        limit: int = 100,
        timeout: Duration | None = None,
    ) -> tuple[Event, ...]:
        """Return the puts and deletes that have not been compacted, with their times and users.

        For a large prefix, a node searches the changes of whole partitions. `since` and `until`
        shorten the search. A prefix and the filters require feature level 6.

        Args:
            key: A single key. It may have been deleted.
            prefix: Select the keys with this prefix instead.
            since: The earliest revision or time to include.
            until: The latest revision or time to include.
            author: Only the changes of this user, or of `"(anonymous)"` or `"(expired)"`.
            limit: The maximum number of events; 0 means no limit.
            timeout: The longest time to wait for the search to advance, in seconds.

        Returns:
            The latest events, newest first. Those of different partitions are ordered by time. For
            a single key without filters, the current value is included regardless of its age.

        Raises:
            Compacted: Compaction repeatedly discarded the revisions that were being searched.
            SeveralPartitions: A bound is a revision and the prefix spans partitions.

        Example::

            await kv.put("shade", "red")
            await kv.delete("shade")
            deleted, written = await kv.history("shade", limit=2)
            assert deleted.kind == "delete" and written.value == b"red"
        """
        first, range_end = key_or_prefix(key, prefix)
        count = min(as_whole(limit, "limit"), UINT32_MAX)
        filters = as_filters(since, until, author)
        timeline = await Timeline.of(self._caller, first, range_end, timeout, "history")
        if (prefix, since, until, author) != (None, None, None, None):
            changes = Selection(timeline, *filters).changes(count)
            return tuple([as_event(change) async for _, change in changes])
        await timeline.now()  # waits for committed transactions
        for _ in range(HISTORY_ATTEMPTS - 1):
            with suppress(Compacted):
                return await self._history(timeline, count)
        return await self._history(timeline, count)

    def folded_history(
        self,
        *,
        prefix: Bytes,
        since: int | Time | None = None,
        until: int | Time | None = None,
        author: str | None = None,
        timeout: Duration | None = None,
    ) -> AsyncIterator[Event | BulkChange]:
        """Iterate over the `history` of a prefix, with one entry per bulk change.

        Args:
            prefix: Select the keys with this prefix.
            since: As in `history`.
            until: As in `history`.
            author: As in `history`.
            timeout: The deadline for each request, in seconds.

        Returns:
            An iterator over the changes, newest first.

        Example::

            async for change in kv.folded_history(prefix="app/", since="1h ago"):
                print(change)
        """
        keys, filters = key_or_prefix(None, prefix), as_filters(since, until, author)

        async def pages() -> AsyncIterator[Iterable[Event | BulkChange]]:
            timeline = await Timeline.of(self._caller, *keys, timeout, "history")
            async for one in folded(Selection(timeline, *filters).changes()):
                if isinstance(one, Bulk):
                    yield [BulkChange(one.kind, one.prefix, len(one.keys), as_event(one.first))]
                else:
                    yield [one]

        return _scan.Paged(pages())

    async def _history(self, timeline: Timeline, limit: int) -> tuple[Event, ...]:
        key, timeout, (group,) = timeline.key, timeline.timeout, timeline.groups
        events: deque[Event] = deque(maxlen=limit or None)
        oldest = NOTHING_WRITTEN
        try:
            item = await self.get(key, revision=oldest, timeout=timeout)
        except Compacted as compacted:
            oldest = compacted.oldest_revision
            item = await self.get(key, revision=oldest, timeout=timeout)
        if item is not None:
            events.append(put_of(item))
        if timeline.is_recorded:
            changes = timeline.changes(group, after=oldest, limit=limit)
            events += reversed([as_event(change) async for change in changes])
        elif (newest := (await timeline.now())[group]) > oldest:
            async with self.watch(key, from_revision=oldest + 1, timeout=timeout) as watch:
                await _collect(watch, newest, events, self._caller.seconds(timeout))
        return tuple(reversed(events))


async def _collect(watch: Watch, revision: int, events: deque[Event], seconds: float) -> None:
    """Read the events of a single-key watch up to and including `revision`, and append them to the
    queue `events`.

    Raise `DeadlineExceeded` if the watch does not advance for `seconds`.
    """
    clock = asyncio.get_running_loop().time
    position, advanced_at = 0, clock()
    while True:
        while event := await watch.next(timeout=POLL_SECONDS):
            if event.revision > revision:
                return
            events.append(event)
        # A node sends a progress notification when a new watch has caught up.
        (reached,) = watch.places.values()
        if reached > revision:
            return
        if reached != position:
            position, advanced_at = reached, clock()
        elif clock() - advanced_at > seconds:
            raise DeadlineExceeded(
                f"no node sent more of the key's history for {seconds:g} s; retry with a longer "
                "timeout"
            )


class _Level:
    """The state of one directory-style listing (`list_level`). The listing returns each
    "subdirectory" as one entry and skips the keys inside it.
    """

    def __init__(
        self, caller: Caller, prefix: Bytes, delimiter: Bytes, timeout: Duration | None
    ) -> None:
        self.prefix = as_key(prefix, "prefix")
        self._delimiter = as_bytes(delimiter, "delimiter")
        if not self._delimiter:
            raise InvalidRequest('the delimiter is empty; give a separator such as "/"')
        self._caller = caller
        self._timeout = timeout
        self._page_sizes: dict[int, int] = {}

    async def pages(
        self, query: Query, last: bytes, limit: int
    ) -> AsyncIterator[Iterable[LevelEntry]]:
        """Yield pages of the keys and common prefixes after `last`, up to `limit` entries (0 for
        all).
        """
        table = await self._caller.table("list_level", self._timeout)
        groups = table.groups_of_range(query.range.key, query.range.range_end)
        query.range.key = max(query.range.key, last)
        count = 0
        async for page in _scan.items(self._read_page, groups, query, 0).pages:
            entries = []
            for item in page:
                if item.key <= last:  # several partitions can report the same prefix
                    continue
                last = item.key
                entries.append(LevelEntry(last, None if self._common_prefix(last) else item))
                count += 1
                if count == limit:
                    yield entries
                    return
            yield entries

    def _common_prefix(self, key: bytes) -> bytes:
        """Return the "subdirectory" that contains `key`: the start of `key`, through the first
        delimiter that follows ``self.prefix``. Return empty bytes if no delimiter follows.
        """
        index = key.find(self._delimiter, len(self.prefix))
        return key[: index + len(self._delimiter)] if index >= 0 else b""

    async def _read_page(self, group: int, query: Query) -> ScanResult:
        """Read one page from `group`, with one item per common prefix. If the page ends within a
        prefix, `next_key` skips the rest of it.
        """
        size = query.range.limit = self._page_sizes.get(group, PAGE_ITEMS_MIN)
        route = self._caller.dispatcher.route(group, any_replica=bool(query.consistency))
        page = await self._caller.query(route, query, RANGE, self._timeout)
        items: list[Item] = []
        common, repeats = b"", 0
        for item in page.items:
            if common and item.key.startswith(common):
                repeats += 1
                continue
            common, repeats = self._common_prefix(item.key), 0
            items.append(Item(common, b"", 0, 0, 0) if common else item)
        next_key = page.next_key
        if common and next_key.startswith(common):
            next_key = prefix_end(common)
            if next_key in (TO_THE_END, query.range.range_end):
                next_key = b""
        # Large pages suit a level of plain keys, but are wasted on large subtrees.
        is_wasted = repeats > len(page.items) // 2
        self._page_sizes[group] = PAGE_ITEMS_MIN if is_wasted else min(4 * size, PAGE_ITEMS_MAX)
        return replace(page, items=tuple(items), next_key=next_key)
