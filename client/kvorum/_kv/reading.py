"""The methods of `AsyncClient` that read and watch keys.

Reads are linearizable unless the caller allows staleness. Any sufficiently fresh replica can serve
a stale read, which takes load off the leaders.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from typing import Literal

from kvorum._core import scan as _scan
from kvorum._core.results import (
    GET,
    RANGE,
)
from kvorum._errors import InvalidRequest
from kvorum._io.caller import Caller, Pending
from kvorum._kv.base import ClientBase
from kvorum._kv.key_dict import KeyDict
from kvorum._kv.timeline import Revisions, Timeline, as_point
from kvorum._kv.watch import Places, Watch
from kvorum._operations import (
    UINT32_MAX,
    as_key,
    as_seconds,
    glob_of,
    range_of,
    reject_string,
    start_of,
)
from kvorum._types import (
    Bytes,
    Duration,
    Item,
    ScanResult,
    Time,
)
from kvorum_proto.command_pb2 import Query
from kvorum_proto.kv_pb2 import WatchCreate

STALENESS_MS_MAX = 1_000_000_000


class ReadMethods(ClientBase):
    async def get(
        self,
        key: Bytes,
        *,
        revision: int | Time = 0,
        max_staleness: Duration | None = None,
        timeout: Duration | None = None,
    ) -> Item | None:
        """Read one key.

        Args:
            key: The key.
            revision: Read the key as of this revision, or a time such as `"10m ago"`; 0 reads the
                latest.
            max_staleness: Allow any replica that is at most this many seconds behind to respond; 0
                allows any lag. By default the read is linearizable.
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Returns:
            The item, or None if the key is absent.

        Raises:
            Compacted: `revision` has been compacted.
            FutureRevision: `revision` does not exist yet. With `max_staleness`, the read first
                waits until its deadline for a replica to reach `revision`.
            TooStale: No reachable replica satisfies `max_staleness`.

        Example::

            first = await kv.put("color", "red")
            await kv.put("color", "blue")
            assert (await kv.get("color")).value == b"blue"
            assert (await kv.get("color", revision=first.revision)).value == b"red"
        """
        self._caller.dispatcher.pending.check_capacity()
        query = Query()
        message = query.get
        message.key = name = as_key(key)
        if revision:
            point = as_point(revision, "revision")
            timeline = await Timeline.of(self._caller, name, b"", timeout, "get")
            (message.revision,) = (await timeline.at(point)).values()  # one key has one group
        if max_staleness is not None:
            allow_staleness(query, max_staleness)
        table = self._caller.dispatcher.table
        if table is None:
            table, timeout = await self._caller.connect("get", timeout)
        route = self._caller.route(table, name, stale=max_staleness is not None)
        return await self._caller.query(route, query, GET, timeout)

    async def get_many(
        self,
        keys: Iterable[Bytes],
        *,
        max_staleness: Duration | None = None,
        timeout: Duration | None = None,
    ) -> KeyDict[Item | None]:
        """Read many keys concurrently.

        The reads are independent and do not form a snapshot. More than 16,384 keys are read in
        steps of that size.

        Args:
            keys: The keys.
            max_staleness: Allow any replica that is at most this many seconds behind to respond; 0
                allows any lag. By default the read is linearizable.
            timeout: The deadline for each step, in seconds.

        Returns:
            The item for each key, or None for an absent key.

        Raises:
            TooStale: No reachable replica satisfies `max_staleness`.

        Example::

            await kv.put("a", "1")
            items = await kv.get_many(["a", "b"])
            assert items["a"].value == b"1" and items[b"b"] is None
        """
        reject_string(keys, "keys")
        names = list(dict.fromkeys(map(as_key, keys)))
        template = Query()
        stale = max_staleness is not None
        if max_staleness is not None:
            allow_staleness(template, max_staleness)
        table, timeout = await self._caller.connect("get", timeout)

        def start(name: bytes) -> Pending[Item | None]:
            query = Query()
            query.CopyFrom(template)
            query.get.key = name
            return self._caller.start_query(
                self._caller.route(table, name, stale=stale), query, GET, timeout
            )

        items = await self._caller.finish_each(start, names)
        return KeyDict(zip(names, items, strict=True))

    def scan(
        self,
        first: Bytes | None = None,
        /,
        end: Bytes | None = None,
        *,
        start: Bytes | None = None,
        prefix: Bytes | None = None,
        match: Bytes | None = None,
        limit: int = 0,
        reverse: bool = False,
        keys_only: bool = False,
        revision: int | Time = 0,
        max_staleness: Duration | None = None,
        page_size: int = 1000,
        timeout: Duration | None = None,
    ) -> AsyncIterator[Item]:
        """Iterate over the items of a range in key order.

        Pages are fetched during iteration, all at the revision of the first page, so the scan sees
        a snapshot of each partition. The snapshots of different partitions are taken close
        together, but not at the same instant.

        Args:
            first: The positional form of `start`, which requires `end`.
            start: The first key of the range. Defaults to the start of the key space.
            end: The end of the range (exclusive). Defaults to the end of the key space.
            prefix: Select the keys with this prefix, instead of `start` and `end`.
            match: Return only the keys that match this pattern, as in `fnmatch`: `*` matches any
                text, including slashes. The client reads all keys that start with the text before
                the first wildcard, and filters them itself.
            limit: The maximum number of items; 0 means no limit.
            reverse: Iterate in descending key order.
            keys_only: Omit the values.
            revision: Read as of this revision, or a time such as `"10m ago"`; 0 reads the latest.
            max_staleness: Allow any replica that is at most this many seconds behind to respond; 0
                allows any lag. By default the read is linearizable.
            page_size: The maximum number of items per request.
            timeout: The deadline for each page, in seconds.

        Returns:
            An iterator over the items.

        Raises:
            Compacted: The scan's revision has been compacted.
            SeveralPartitions: `revision` is a number and the range spans partitions.

        Example::

            await kv.put_many({"user/1": "Ada", "user/2": "Grace", "group/1": "all"})
            assert [item.value async for item in kv.scan(prefix="user/")] == [b"Ada", b"Grace"]
        """
        key, range_end = range_of(start_of("scan", first, start, end), end, prefix)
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
        point = as_point(revision, "revision")
        if max_staleness is not None:
            allow_staleness(query, max_staleness)

        async def pages() -> AsyncIterator[Iterable[Item]]:
            timeline = await Timeline.of(self._caller, key, range_end, timeout, "scan")
            revisions = await timeline.at(point)
            left = limit or None
            async for page in scan_groups(self._caller, query, revisions, read_limit, timeout):
                if matches:
                    page[:] = [item for item in page if matches(item.key)][:left]
                    if left is not None:
                        left -= len(page)
                yield page
                if left == 0:
                    return

        return _scan.Paged(pages())

    async def count(
        self,
        first: Bytes | None = None,
        /,
        end: Bytes | None = None,
        *,
        start: Bytes | None = None,
        prefix: Bytes | None = None,
        max_staleness: Duration | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Count the keys in a range. Without arguments, count all keys.

        Each partition counts at its own revision. The duration grows with the number of keys, but
        the node serves other requests meanwhile. Once a node has counted all keys of a partition,
        it keeps that total up to date and does not need to count them again.

        Args:
            first: The positional form of `start`, which requires `end`.
            start: The first key of the range. Defaults to the start of the key space.
            end: The end of the range (exclusive). Defaults to the end of the key space.
            prefix: Select the keys with this prefix, instead of `start` and `end`.
            max_staleness: Allow any replica that is at most this many seconds behind to respond; 0
                allows any lag. By default the read is linearizable.
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Returns:
            The number of keys.

        Raises:
            TooStale: No reachable replica satisfies `max_staleness`.

        Example::

            await kv.put_many({"user/1": "Ada", "user/2": "Grace"})
            assert await kv.count(prefix="user/") == 2
        """
        key, range_end = range_of(start_of("count", first, start, end), end, prefix)
        query = Query()
        query.range.key, query.range.range_end = key, range_end
        query.range.count_only = True
        if max_staleness is not None:
            allow_staleness(query, max_staleness)
        table, timeout = await self._caller.connect("count", timeout)
        calls = []
        for group in table.groups_of_range(key, range_end):
            route = self._caller.dispatcher.route(group, any_replica=max_staleness is not None)
            calls.append(self._caller.start_query(route, query, RANGE, timeout))
        pages = await self._caller.finish_all(calls)
        return sum(page.count for page in pages)

    def watch(
        self,
        key: Bytes | None = None,
        *,
        prefix: Bytes | None = None,
        start: Bytes | None = None,
        end: Bytes | None = None,
        from_revision: int | Places = 0,
        previous: bool = False,
        only: Literal["put", "delete"] | None = None,
        timeout: Duration | None = None,
    ) -> Watch:
        """Watch a key or a range for changes. Without arguments, watch all keys.

        The watch delivers each change once, in order within each partition. It starts when you
        enter `async with` or first read from it. By default it skips the writes that were
        acknowledged before then.

        Args:
            key: A single key to watch, instead of a range.
            start: The first key of the range. Defaults to the start of the key space.
            end: The end of the range (exclusive). Defaults to the end of the key space.
            prefix: Select the keys with this prefix, instead of `start` and `end`.
            from_revision: The first revision to deliver, in every partition of the range. To resume
                an earlier watch, pass its `Watch.places`, which has a revision for each partition.
            previous: Include the previous item in each event, unless it is compacted.
            only: Deliver only `"put"` or only `"delete"` events.
            timeout: The deadline for starting the watch, in seconds. It does not limit the wait for
                events.

        Returns:
            A `Watch` to enter with `async with` and iterate over.

        Raises:
            InvalidRequest: Both a key and a range are given, or `only` is invalid.

        Example::

            async with kv.watch(prefix="config/") as watch:
                await kv.put("config/color", "red")
                await kv.delete("config/color")
                async for event in watch:
                    print(event.kind, event.key, event.value)
                    if event.kind == "delete":
                        break
        """
        if key is None:
            first, range_end = range_of(start, end, prefix)
        elif start is None and end is None and prefix is None:
            first, range_end = as_key(key), b""
        else:
            raise InvalidRequest("give either a key or a range, not both")
        if only not in (None, "put", "delete"):
            raise InvalidRequest(f'the argument "only" is {only!r}; it must be "put" or "delete"')
        request = WatchCreate(
            key=first,
            range_end=range_end,
            previous=previous,
            without_puts=only == "delete",
            without_deletes=only == "put",
        )
        return Watch(self._caller, request, from_revision, timeout)


async def scan_groups(
    caller: Caller, query: Query, revisions: Revisions, limit: int, timeout: Duration | None
) -> AsyncIterator[list[Item]]:
    """Yield the merged pages of the range `query`, with each group at its revision (0: latest)."""

    def start(group: int, page: Query) -> Pending[ScanResult]:
        if revisions[group]:
            page = Query.FromString(page.SerializeToString())
            page.range.revision = revisions[group]
        route = caller.dispatcher.route(group, any_replica=bool(page.consistency))
        return caller.start_query(route, page, RANGE, timeout)

    async def read_page(group: int, page: Query) -> ScanResult:
        return await caller.finish(start(group, page))

    query = _scan.with_short_pages(query)
    first_pages = await caller.finish_all([start(group, query) for group in revisions])
    pages = _scan.pages(read_page, list(revisions), query, limit, first_pages)
    del first_pages  # otherwise they would stay in memory until the scan ends
    async for page in pages:
        yield page


def allow_staleness(query: Query, max_staleness: Duration) -> None:
    query.consistency = Query.STALE
    query.staleness_ms_max = as_staleness_ms(max_staleness)


def as_staleness_ms(max_staleness: Duration) -> int:
    seconds = as_seconds(max_staleness)
    if not 0 <= seconds * 1000 <= STALENESS_MS_MAX:
        raise InvalidRequest(f"max_staleness is {seconds} s; it must be between 0 and 1,000,000")
    # 0 means no limit, so a positive bound must not be rounded to 0.
    return max(1, round(seconds * 1000)) if seconds else 0
