"""The methods of `AsyncClient` that read and watch keys.

Reads are linearizable unless the caller allows staleness. Any sufficiently fresh replica can serve
a stale read, which takes load off the leaders.
"""

from collections.abc import AsyncIterator, Iterable
from typing import Literal

from kvorum._core import scan as _scan
from kvorum._core.results import (
    GET,
)
from kvorum._errors import InvalidRequest, KeyNotFound
from kvorum._kv.base import ClientBase
from kvorum._kv.key_dict import KeyDict
from kvorum._kv.packs import PackedGets
from kvorum._kv.ranges.cuts import Cut, present_cut, present_revisions
from kvorum._kv.ranges.past_cuts import past_cut
from kvorum._kv.ranges.scans import RangeScan
from kvorum._kv.ranges.snapshot import Snapshot
from kvorum._kv.ranges.timeline import Timeline, as_point
from kvorum._kv.ttl import get_with_ttl
from kvorum._kv.watch import Places, Watch
from kvorum._operations import (
    as_key,
    as_seconds,
    range_of,
    reject_string,
    start_of,
)
from kvorum._types import (
    Bytes,
    Duration,
    Item,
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

        The reads are independent; use `snapshot` for consistent ones. More than 16,384 keys are
        read in steps of that size.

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
        if max_staleness is not None:
            allow_staleness(template, max_staleness)
        table, timeout = await self._caller.connect("get", timeout)
        return await PackedGets(self._caller, table, timeout, template).results(names)

    async def ttl(self, key: Bytes, *, timeout: Duration | None = None) -> float | None:
        """Read how long a key has until its TTL or its lease expires.

        Args:
            key: The key.
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Returns:
            The remaining seconds, or None if the key is permanent.

        Raises:
            KeyNotFound: The key is absent.

        Example::

            await kv.put("session", "ada", ttl=60)
            assert 0 < await kv.ttl("session") <= 60
        """
        name = as_key(key)
        item, seconds = await get_with_ttl(self, name, timeout)
        if item is None:
            raise KeyNotFound(f"the key {name!r} does not exist, so it has no TTL")
        return seconds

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

        Pages are fetched during iteration, but the scan sees one state of the range, which contains
        only whole transactions. With `max_staleness`, each partition is read at its own time.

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
            Locked: A transaction that writes to the range was in doubt until the deadline.
            SeveralPartitions: `revision` is a number and the range spans partitions.

        Example::

            await kv.put_many({"user/1": "Ada", "user/2": "Grace", "group/1": "all"})
            assert [item.value async for item in kv.scan(prefix="user/")] == [b"Ada", b"Grace"]
        """
        key, range_end = range_of(start_of("scan", first, start, end), end, prefix)
        scan = RangeScan.of(
            key,
            range_end,
            match=match,
            limit=limit,
            reverse=reverse,
            keys_only=keys_only,
            page_size=page_size,
        )
        return _scan.Paged(self._pages(scan, revision, max_staleness, timeout))

    def _pages(
        self,
        scan: RangeScan,
        revision: int | Time,
        max_staleness: Duration | None,
        timeout: Duration | None,
    ) -> AsyncIterator[Iterable[Item]]:
        point = as_point(revision, "revision")
        if max_staleness is not None:
            allow_staleness(scan.query, max_staleness)

        async def pages() -> AsyncIterator[Iterable[Item]]:
            timeline = await Timeline.of(self._caller, *scan.range, timeout, "scan")
            if not point:
                cut = await present_cut(timeline, scan.query, scan.decoder)
            elif max_staleness is None:
                cut = await past_cut(timeline, point)
            else:
                cut = Cut(await timeline.at(point))
            async for page in scan.pages(timeline, cut):
                yield page

        return pages()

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

        Like `scan`, this sees only whole transactions. The duration grows with the number of keys,
        but the node serves other requests meanwhile. Once a node has counted all keys of a
        partition, it keeps that total up to date and does not need to count them again.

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
        groups = table.groups_of_range(key, range_end)
        cut = await present_cut(Timeline(self._caller, key, range_end, groups, timeout), query)
        return sum(page.count for page in cut.first_pages)

    async def snapshot(
        self,
        *,
        prefix: Bytes | None = None,
        start: Bytes | None = None,
        end: Bytes | None = None,
        timeout: Duration | None = None,
    ) -> Snapshot:
        """Fix the current state of a range, for several consistent reads of any size.

        Without arguments, the snapshot covers all keys.

        Args:
            prefix: Select the keys with this prefix, instead of `start` and `end`.
            start: The first key of the range. Defaults to the start of the key space.
            end: The end of the range (exclusive). Defaults to the end of the key space.
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Returns:
            A `Snapshot`, which needs no closing.

        Raises:
            Locked: A transaction that writes to the range was in doubt until the deadline.

        Example::

            await kv.put_many({"wallet/ada": "70", "wallet/bob": "30"})
            wallets = await kv.snapshot(prefix="wallet/")
            await kv.put("wallet/ada", "0")
            assert sum([int(item.value) async for item in wallets.scan()]) == 100
        """
        key, range_end = range_of(start, end, prefix)
        table, timeout = await self._caller.connect("snapshot", timeout)
        groups = table.groups_of_range(key, range_end)
        timeline = Timeline(self._caller, key, range_end, groups, timeout)
        return Snapshot(self._caller, key, range_end, await present_revisions(timeline))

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

        The watch delivers each change once, in order within each partition. A watch of
        `Client` starts before this method returns. A watch of `AsyncClient` starts when you enter
        `async with` or first read from it. By default it skips the writes that were acknowledged
        before its start.

        Args:
            key: A single key to watch, instead of a range.
            start: The first key of the range. Defaults to the start of the key space.
            end: The end of the range (exclusive). Defaults to the end of the key space.
            prefix: Select the keys with this prefix, instead of `start` and `end`.
            from_revision: The `Watch.places` of an earlier watch to resume, or the first revision
                to deliver. For a range in several partitions, the only valid number is 1.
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


def allow_staleness(query: Query, max_staleness: Duration) -> None:
    query.consistency = Query.STALE
    query.staleness_ms_max = as_staleness_ms(max_staleness)


def as_staleness_ms(max_staleness: Duration) -> int:
    seconds = as_seconds(max_staleness)
    if not 0 <= seconds * 1000 <= STALENESS_MS_MAX:
        raise InvalidRequest(f"max_staleness is {seconds} s; it must be between 0 and 1,000,000")
    # 0 means no limit, so a positive bound must not be rounded to 0.
    return max(1, round(seconds * 1000)) if seconds else 0
