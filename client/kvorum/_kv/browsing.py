"""The methods of `AsyncClient` that list one level of the key hierarchy."""

from collections.abc import AsyncIterator, Iterable
from dataclasses import replace

from kvorum._core import scan as _scan
from kvorum._core.results import RANGE
from kvorum._errors import InvalidRequest
from kvorum._io.caller import Caller
from kvorum._kv.key_value import KeyValue
from kvorum._kv.ranges.cuts import present_revisions
from kvorum._kv.ranges.timeline import Revisions, Timeline
from kvorum._kv.reading import allow_staleness
from kvorum._operations import (
    TO_THE_END,
    as_bytes,
    as_key,
    as_whole,
    prefix_end,
    range_of,
)
from kvorum._types import Bytes, Duration, Item, LevelEntry, ScanResult
from kvorum_proto.command_pb2 import Query

PAGE_ITEMS_MIN = 32
PAGE_ITEMS_MAX = 1000


class BrowsingMethods(KeyValue):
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
        partition. Like `scan`, the listing sees one state of the keys.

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
        listing = Listing(self._caller, prefix, delimiter, timeout)
        query = Query()
        query.range.key, query.range.range_end = range_of(None, None, prefix)
        query.range.keys_only = keys_only
        if max_staleness is not None:
            allow_staleness(query, max_staleness)
        last = b"" if after is None else as_key(after, "after")
        if last and not last.startswith(listing.prefix):
            raise InvalidRequest(
                f"the argument 'after' is {after!r}, which does not start with the prefix "
                f"{prefix!r}; pass the key of an entry from a listing of the same prefix"
            )
        return _scan.Paged(listing.pages(query, last, as_whole(limit, "limit")))


class Listing:
    """Reads one level of keys, and skips the keys below each common prefix."""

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
        self._cut = Revisions()

    async def pages(
        self, query: Query, last: bytes, limit: int
    ) -> AsyncIterator[Iterable[LevelEntry]]:
        """Yield pages of the entries after the key `last`. A `limit` of 0 means no limit.

        A `query` that is stale or ignores locks reads each group independently.
        """
        key, range_end = query.range.key, query.range.range_end
        timeline = await Timeline.of(self._caller, key, range_end, self._timeout, "list_level")
        groups = timeline.groups
        if len(groups) > 1 and query.consistency != Query.STALE and not query.range.ignores_locks:
            self._cut = await present_revisions(timeline)
        query.range.key = max(query.range.key, last)  # the loop below skips `last` itself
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
        """Return `key` through its first delimiter after the prefix, or b"" if it has none."""
        index = key.find(self._delimiter, len(self.prefix))
        return key[: index + len(self._delimiter)] if index >= 0 else b""

    async def _read_page(self, group: int, query: Query) -> ScanResult:
        """Read one page from `group`, with one item per common prefix. If the page ends within a
        prefix, `next_key` skips the rest of it.
        """
        size = self._page_sizes.get(group, PAGE_ITEMS_MIN)
        query.range.limit = size
        if self._cut:
            query.range.revision = self._cut[group]
        route = self._caller.dispatcher.route(group, any_replica=bool(query.consistency))
        page = await self._caller.query(route, query, RANGE, self._timeout)
        items: list[Item] = []
        common = b""
        repeats = 0
        for item in page.items:
            if common and item.key.startswith(common):
                repeats += 1
                continue
            common = self._common_prefix(item.key)
            repeats = 0
            items.append(Item(common, b"", 0, 0, 0) if common else item)
        next_key = page.next_key
        if common and next_key.startswith(common):
            next_key = prefix_end(common)
            if next_key in (TO_THE_END, query.range.range_end):
                next_key = b""
        # Large pages suit a level of plain keys, but are wasted on large subtrees. `repeats` counts
        # the discarded keys of the page's last subtree.
        is_wasted = repeats > len(page.items) // 2
        self._page_sizes[group] = PAGE_ITEMS_MIN if is_wasted else min(4 * size, PAGE_ITEMS_MAX)
        return replace(page, items=tuple(items), next_key=next_key)
