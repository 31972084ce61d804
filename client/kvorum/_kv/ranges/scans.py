"""Validate the arguments of a scan, and read its pages at a cut."""

from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, replace
from operator import attrgetter

from kvorum._core import scan as _scan
from kvorum._core.results import GET, RANGE, Decoder
from kvorum._errors import InvalidRequest
from kvorum._io.caller import Pending
from kvorum._kv.ranges.cuts import Cut, LaterWrite, start_page
from kvorum._kv.ranges.timeline import Timeline
from kvorum._operations import UINT32_MAX, glob_of
from kvorum._types import Bytes, Item, ScanResult
from kvorum_proto.command_pb2 import Query


@dataclass(frozen=True, slots=True)
class RangeScan:
    """The `query` for each page, the `limit` of all pages (0 for none), and a filter of keys."""

    query: Query
    limit: int = 0
    matches: Callable[[bytes], object] | None = None
    decoder: Decoder[ScanResult] = RANGE

    @classmethod
    def of(
        cls,
        key: bytes,
        range_end: bytes,
        *,
        match: Bytes | None = None,
        limit: int = 0,
        reverse: bool = False,
        keys_only: bool = False,
        page_size: int = 1000,
        decoder: Decoder[ScanResult] = RANGE,
    ) -> RangeScan:
        if limit < 0 or page_size < 1:
            raise InvalidRequest(
                f"limit must be at least 0 and page_size at least 1, but they are {limit} and "
                f"{page_size}"
            )
        matches = None
        if match is not None:
            key, range_end, matches = glob_of(match, key, range_end)
        query = Query()
        query.range.key, query.range.range_end = key, range_end
        # The client applies the pattern, so the nodes cannot know when `limit` is reached.
        read_limit = 0 if matches else limit
        query.range.limit = min(read_limit or page_size, page_size, UINT32_MAX)
        query.range.reverse = reverse
        query.range.keys_only = keys_only
        return cls(query, limit, matches, decoder)

    @property
    def range(self) -> tuple[bytes, bytes]:
        return self.query.range.key, self.query.range.range_end

    async def pages(self, timeline: Timeline, cut: Cut) -> AsyncIterator[list[Item]]:
        """Yield the merged pages of all groups."""
        pages = self._stored_pages(timeline, cut)
        if cut.later:
            pages = self._completed(pages, timeline, cut.later)
        left = self.limit or None
        async for page in pages:
            if self.matches:
                page[:] = [item for item in page if self.matches(item.key)]
            if left is not None:
                del page[left:]
                left -= len(page)
            yield page
            if left == 0:
                return

    async def items(self, timeline: Timeline, cut: Cut) -> AsyncIterator[Item]:
        async for page in self.pages(timeline, cut):
            for item in page:
                yield item

    async def _stored_pages(self, timeline: Timeline, cut: Cut) -> AsyncIterator[list[Item]]:
        caller = timeline.caller
        groups = list(cut.revisions)

        def start(group: int, page: Query) -> Pending[ScanResult]:
            return start_page(
                caller, group, page, cut.revisions[group], timeline.timeout, self.decoder
            )

        async def read_page(group: int, page: Query) -> ScanResult:
            return await caller.finish(start(group, page))

        query = _scan.with_short_pages(self.query)
        first = cut.first_pages or await caller.finish_all([start(one, query) for one in groups])
        pages = _scan.pages(read_page, groups, query, 0, first.copy())
        first.clear()  # otherwise the pages would stay in memory until the scan ends
        async for page in pages:
            yield page

    async def _completed(
        self, pages: AsyncIterator[list[Item]], timeline: Timeline, later: dict[bytes, LaterWrite]
    ) -> AsyncIterator[list[Item]]:
        """Yield `pages`, but read the keys of `later` at their own revisions."""
        reverse = self.query.range.reverse
        keys = sorted(later, reverse=not reverse)
        async for page in pages:
            last = page[-1].key
            page[:] = [item for item in page if item.key not in later]
            while keys and (keys[-1] >= last if reverse else keys[-1] <= last):
                key = keys.pop()
                page += await self._later_item(timeline, key, later[key])
            page.sort(key=attrgetter("key"), reverse=reverse)
            yield page
        for key in reversed(keys):
            yield await self._later_item(timeline, key, later[key])

    async def _later_item(self, timeline: Timeline, key: bytes, write: LaterWrite) -> list[Item]:
        item = await get_at(timeline, key, write.group, write.revision)
        if item is None:
            return []
        if self.query.range.keys_only:
            return [replace(item, value=b"")]
        if write.excess:
            return [replace(item, value=b"%d" % (int(item.value) - write.excess))]
        return [item]


async def get_at(timeline: Timeline, key: bytes, group: int, revision: int) -> Item | None:
    caller = timeline.caller
    query = Query()
    query.get.key, query.get.revision = key, revision
    return await caller.query(caller.dispatcher.route(group), query, GET, timeline.timeout)
