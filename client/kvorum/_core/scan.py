"""Read a range of keys page by page from one or more groups.

Keys are distributed by hash, so a range generally spans all groups. Their items are merged by key.

A group returns a page of items and the key at which to continue. All pages of a group are read at
the revision of its first page, so concurrent writes are invisible. If the scan allows stale reads,
later pages may come from any replica that has reached that revision.

`items` yields single items, and `pages` yields lists of them. The blocking client receives whole
pages from its background thread, and so needs only one thread switch per page. Each page is a new
list, so the caller may clear it to free the items before it requests the next page.
"""

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Sequence
from dataclasses import replace
from itertools import takewhile

from kvorum._types import Item, ScanResult
from kvorum_proto.command_pb2 import Query

ReadPage = Callable[[int, Query], Awaitable[ScanResult]]


class Paged[T](AsyncIterator[T]):
    """An async iterator over the items of `pages`. Iterating over a page must not use the event
    loop, because the blocking client does so in another thread.
    """

    def __init__(self, pages: AsyncIterator[Iterable[T]]) -> None:
        self.pages = pages
        self._items = _each(pages)

    def __aiter__(self) -> AsyncIterator[T]:
        return self._items

    def __anext__(self) -> Awaitable[T]:
        return self._items.__anext__()

    async def aclose(self) -> None:
        """Stop the iteration early, for `contextlib.aclosing`."""
        await self._items.aclose()


async def _each[T](pages: AsyncIterator[Iterable[T]]) -> AsyncGenerator[T]:
    async for page in pages:
        for item in page:
            yield item


def items(read_page: ReadPage, groups: Sequence[int], query: Query, limit: int) -> Paged[Item]:
    """Iterate over up to `limit` items (0 for all) of `query` from `groups`, merged in order."""
    return Paged(pages(read_page, groups, query, limit))


def with_short_pages(query: Query) -> Query:
    """Return a copy of `query` whose pages may end early, even without an item. A node then needs a
    bounded time per page, however many keys it must skip at a past revision.
    """
    copy = Query.FromString(query.SerializeToString())
    copy.range.allows_short_page = True
    return copy


async def pages(
    read_page: ReadPage,
    groups: Sequence[int],
    query: Query,
    limit: int,
    first_pages: Sequence[ScanResult] = (),
) -> AsyncIterator[list[Item]]:
    """Yield the result of the function `items` page by page. If the caller has already read the
    first page of every group, `first_pages` has those pages in the order of `groups`.
    """
    query = with_short_pages(query)
    first_pages = first_pages or [await read_page(group, query) for group in groups]
    streams = [
        _pages_of_group(read_page, group, query, page)
        for group, page in zip(groups, first_pages, strict=True)
    ]
    del first_pages  # or they would stay in memory until the scan ends
    merged = streams[0] if len(streams) == 1 else _merge(streams, reverse=query.range.reverse)
    left = limit
    async for page in merged:
        if limit and len(page) >= left:
            del page[left:]
            yield page
            return
        left -= len(page)
        yield page


async def _pages_of_group(
    read_page: ReadPage, group: int, query: Query, page: ScanResult
) -> AsyncIterator[list[Item]]:
    page_query = query
    while True:
        found = list(page.items)
        page = replace(page, items=())  # lets the caller free the items
        if found:
            yield found
        if not page.more:
            return
        page_query = Query.FromString(page_query.SerializeToString())
        if not page_query.range.revision:
            page_query.range.revision = page.revision
        if query.range.reverse:
            # The end is exclusive, and the next page must include `next_key`.
            page_query.range.range_end = page.next_key + b"\x00"
        else:
            page_query.range.key = page.next_key
        page = await read_page(group, page_query)


async def _merge(
    streams: Sequence[AsyncIterator[list[Item]]], *, reverse: bool
) -> AsyncIterator[list[Item]]:
    """Merge the sorted pages of `streams`. An item is yielded only when every unfinished stream has
    been read up to its key.
    """
    unread: dict[AsyncIterator[list[Item]], list[Item]] = {stream: [] for stream in streams}
    while True:
        for stream in [stream for stream, page in unread.items() if not page]:
            # The stream is added again only if it has another page.
            del unread[stream]
            async for page in stream:
                unread[stream] = page
                break
        if not unread:
            return
        ends = [page[-1].key for page in unread.values()]
        end = max(ends) if reverse else min(ends)
        merged: list[Item] = []
        for page in unread.values():
            known = _up_to(end, page, reverse=reverse)
            merged += known
            del page[: len(known)]
            known.clear()  # lets the caller free the items
        merged.sort(key=lambda item: item.key, reverse=reverse)
        yield merged


def _up_to(end: bytes, page: Sequence[Item], *, reverse: bool) -> list[Item]:
    """Return the leading items of the sorted `page`, up to and including the key `end`."""
    if reverse:
        return list(takewhile(lambda item: item.key >= end, page))
    return list(takewhile(lambda item: item.key <= end, page))
