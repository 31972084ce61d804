"""The public `Snapshot` class."""

from collections.abc import AsyncIterator, Callable, Iterable

from kvorum._blocking import Blocking, blocking, iterating
from kvorum._core.results import GET
from kvorum._errors import InvalidRequest
from kvorum._io.caller import Caller, Pending
from kvorum._io.tracing import traced
from kvorum._kv.conversion import converted, converted_pages, unchanged
from kvorum._kv.key_dict import KeyDict
from kvorum._kv.ranges.cuts import Cut, start_page
from kvorum._kv.ranges.scans import RangeScan
from kvorum._kv.ranges.timeline import Revisions, Timeline
from kvorum._operations import TO_THE_END, as_key, range_of, reject_string, start_of
from kvorum._types import Bytes, Duration, Item
from kvorum_proto.command_pb2 import Query


@traced("snapshot.", "_caller", scan="snapshot.scan")
class Snapshot[ItemT = Item]:
    """One state of a range, which contains only whole transactions.

    Created by `AsyncClient.snapshot`; do not construct it directly. It holds no locks and stores no
    items. Its methods have the arguments of those of `AsyncClient`, and default to the snapshot's
    range. They raise `InvalidRequest` for a key outside that range, and `Compacted` once the
    cluster has discarded the snapshot's history.
    """

    def __init__(self, caller: Caller, key: bytes, range_end: bytes, revisions: Revisions) -> None:
        self._caller = caller
        self._key = key
        self._range_end = range_end
        self._revisions = revisions
        self._convert: Callable[[Item], ItemT] = unchanged

    def __repr__(self) -> str:
        return f"<Snapshot at the revisions {self._revisions}>"

    async def get(self, key: Bytes, *, timeout: Duration | None = None) -> ItemT | None:
        """Read one key.

        Returns:
            The item, or None if the key was absent.

        Example::

            snapshot = await kv.snapshot()
            await kv.put("color", "red")
            assert await snapshot.get("color") is None
        """
        name = self._own_key(key)
        return converted(self._convert, await self._caller.finish(self._start_get(name, timeout)))

    async def get_many(
        self, keys: Iterable[Bytes], *, timeout: Duration | None = None
    ) -> KeyDict[ItemT | None]:
        """Read many keys concurrently.

        Returns:
            The item for each key, or None for an absent key.

        Example::

            await kv.put("a", "1")
            items = await (await kv.snapshot()).get_many(["a", "b"])
            assert items["a"].value == b"1" and items["b"] is None
        """
        reject_string(keys, "keys")
        names = list(dict.fromkeys(map(self._own_key, keys)))
        items = await self._caller.finish_each(lambda name: self._start_get(name, timeout), names)
        return KeyDict(
            (name, converted(self._convert, item)) for name, item in zip(names, items, strict=True)
        )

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
        page_size: int = 1000,
        timeout: Duration | None = None,
    ) -> AsyncIterator[ItemT]:
        """Iterate over the items of a range in key order.

        Example::

            await kv.put_many({"user/1": "Ada", "user/2": "Grace"})
            users = await kv.snapshot(prefix="user/")
            assert [item.value async for item in users.scan()] == [b"Ada", b"Grace"]
        """
        scan = RangeScan.of(
            *self._own_range(start_of("scan", first, start, end), end, prefix),
            match=match,
            limit=limit,
            reverse=reverse,
            keys_only=keys_only,
            page_size=page_size,
        )

        async def pages() -> AsyncIterator[Iterable[Item]]:
            timeline = await Timeline.of(self._caller, *scan.range, timeout, "scan")
            async for page in scan.pages(timeline, Cut(self._revisions_of(timeline))):
                yield page

        return converted_pages(self._convert, pages())

    async def count(
        self,
        first: Bytes | None = None,
        /,
        end: Bytes | None = None,
        *,
        start: Bytes | None = None,
        prefix: Bytes | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Count the keys in a range.

        Returns:
            The number of keys.

        Example::

            await kv.put_many({"user/1": "Ada", "user/2": "Grace"})
            assert await (await kv.snapshot(prefix="user/")).count() == 2
        """
        caller = self._caller
        key, range_end = self._own_range(start_of("count", first, start, end), end, prefix)
        query = Query()
        query.range.key, query.range.range_end = key, range_end
        query.range.count_only = True
        revisions = self._revisions_of(await Timeline.of(caller, key, range_end, timeout, "count"))
        calls = [start_page(caller, group, query, revisions[group], timeout) for group in revisions]
        return sum(page.count for page in await caller.finish_all(calls))

    def _start_get(self, key: bytes, timeout: Duration | None) -> Pending[Item | None]:
        table = self._caller.dispatcher.table
        assert table is not None, "the snapshot was read from the cluster"
        route = self._caller.route(table, key)
        query = Query()
        query.get.key, query.get.revision = key, self._revisions[route.group]
        return self._caller.start_query(route, query, GET, timeout)

    def _revisions_of(self, timeline: Timeline) -> Revisions:
        return {group: at for group, at in self._revisions.items() if group in timeline.groups}

    def _own_key(self, key: Bytes) -> bytes:
        name = as_key(key)
        self._check_inside(name, name + b"\x00", f"the key {name!r}")
        return name

    def _own_range(
        self, start: Bytes | None, end: Bytes | None, prefix: Bytes | None
    ) -> tuple[bytes, bytes]:
        key, range_end = range_of(start, end, prefix)
        if not prefix:
            key = key if start else self._key
            range_end = range_end if end else self._range_end
        self._check_inside(key, range_end, f"the range from {key!r}")
        return key, range_end

    def _check_inside(self, key: bytes, range_end: bytes, subject: str) -> None:
        ends_inside = self._range_end == TO_THE_END or TO_THE_END != range_end <= self._range_end
        if key < self._key or not ends_inside:
            raise InvalidRequest(
                f"{subject} is not within the snapshot's range, which starts at {self._key!r}; "
                "take a snapshot of a wider range"
            )


class BlockingSnapshot[ItemT = Item](Blocking[Snapshot[ItemT]]):
    """Blocking version of `Snapshot`, with the same methods.

    Created by `Client.snapshot`; do not construct it directly.
    """

    get = blocking(Snapshot[ItemT].get)
    get_many = blocking(Snapshot[ItemT].get_many)
    scan = iterating(Snapshot[ItemT].scan)
    count = blocking(Snapshot[ItemT].count)
