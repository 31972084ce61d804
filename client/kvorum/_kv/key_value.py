"""The methods on keys: reading, writing, watching.

Reads are linearizable unless their caller allows staleness; then any replica may answer that is
fresh enough, and the leaders have less to do.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Mapping
from typing import Literal, SupportsIndex

from kvorum._core import scan as _scan
from kvorum._core.results import (
    DELETE,
    DELETE_RANGE,
    GET,
    INCREMENT,
    PUT,
    RANGE,
    TXN,
    item_of,
    txn_result,
)
from kvorum._errors import Conflict, InvalidRequest, LimitExceeded, SeveralPartitions
from kvorum._io.caller import Caller, Pending
from kvorum._kv.lease import grant_all, grant_in
from kvorum._kv.txn_reads import complete_reads
from kvorum._kv.watch import Places, Watch
from kvorum._operations import (
    UINT32_MAX,
    Compare,
    Field,
    Increment,
    Operation,
    Txn,
    as_bytes,
    as_key,
    as_whole,
    range_of,
    write_increment,
    write_lifetime,
    write_txn,
)
from kvorum._types import (
    Bytes,
    DeleteRangeResult,
    DeleteResult,
    Item,
    PutResult,
    ScanResult,
    TxnResult,
)
from kvorum_proto.command_pb2 import CommandBatch, Query
from kvorum_proto.kv_pb2 import WatchCreate

STALENESS_MS_MAX = 1_000_000_000
TXN_ONLY_LIMITS = ("transaction_operations_max", "scan_page_bytes_max")
"""Server options that limit a txn but not a transaction."""


class KeyValue:
    """The methods on keys, which AsyncClient offers its users and RecipeClient the recipes."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller

    # --- Writing ---

    async def put(
        self,
        key: Bytes,
        value: Bytes,
        *,
        lease: SupportsIndex | None = None,
        ttl: float | None = None,
        previous: bool = False,
        timeout: float | None = None,
    ) -> PutResult:
        """Stores a value. ``previous``: the result brings the item that was replaced.

        With a ``lease`` the key goes when that ends; with a ``ttl``, after so many seconds. Without
        them it stays, whatever it had before. Raises LeaseNotFound, LeaseLost.
        """
        self._caller.dispatcher.pending.check_room()
        batch = CommandBatch()
        message = batch.submissions.add().put
        message.key = as_key(key)
        message.value = as_bytes(value, "value")
        if previous:
            message.previous = True
        if lease is not None or ttl is not None:
            write_lifetime(message, lease, ttl)
            table = await self._caller.table("put", None)
            await grant_in(table.group_of(message.key), lease)
        return await self._caller.command_on(message.key, batch, PUT, timeout)

    async def put_many(
        self, items: Mapping[str, Bytes] | Mapping[bytes, Bytes], *, timeout: float | None = None
    ) -> dict[bytes, PutResult]:
        """Stores many values, each a write of its own: not atomic and in no order, but together.

        If some writes fail, the error is raised after all have finished. It is UnknownOutcome if a
        partition was unavailable and other values were stored. More than 16,384 values are written
        in steps of that size: ``timeout`` applies to each step, and an error ends the call after
        its step.
        """
        values = {as_key(key): as_bytes(value, "value") for key, value in items.items()}
        table = await self._caller.table("put", timeout)

        def start(key: bytes) -> Pending[PutResult]:
            batch = CommandBatch()
            message = batch.submissions.add().put
            message.key, message.value = key, values[key]
            return self._caller.start_command(self._caller.route(table, key), batch, PUT, timeout)

        results = await self._caller.finish_each(start, list(values))
        return dict(zip(values, results, strict=True))

    async def delete(
        self, key: Bytes, *, previous: bool = False, timeout: float | None = None
    ) -> DeleteResult:
        """Deletes a key; an absent one is no error. ``previous``: the result brings the item."""
        self._caller.dispatcher.pending.check_room()
        batch = CommandBatch()
        message = batch.submissions.add().delete
        message.key = as_key(key)
        message.previous = previous
        return await self._caller.command_on(message.key, batch, DELETE, timeout)

    async def delete_range(
        self,
        start: Bytes | None = None,
        end: Bytes | None = None,
        *,
        prefix: Bytes | None = None,
        previous: bool = False,
        atomic: bool = False,
        timeout: float | None = None,
    ) -> DeleteRangeResult:
        """Deletes the keys of [start, end), or all with a prefix; ``timeout`` is for each step.

        A large range goes in steps, each atomic, in all its partitions at once; ``atomic=True``
        insists on a single step, and raises RangeTooLarge when that cannot be, SeveralPartitions.
        From several partitions the result has no revision: it is 0. After an error some steps may
        have been done: repeat the call. The error is UnknownOutcome if a partition was unavailable
        and other steps succeeded.
        """
        key, range_end = range_of(start, end, prefix)
        table = await self._caller.table("delete_range", timeout)
        positions = dict.fromkeys(table.groups_of_range(key, range_end), key)
        is_spread = len(positions) > 1
        if atomic and is_spread:
            raise SeveralPartitions("the range lies in several partitions: give its keys one {tag}")
        deleted, revision = 0, 0
        items: list[Item] = []
        while positions:
            calls = []
            for group, position in positions.items():
                batch = CommandBatch()
                message = batch.submissions.add().delete_range
                message.key, message.range_end = position, range_end
                message.previous, message.atomic = previous, atomic
                route = self._caller.dispatcher.route(group)
                calls.append(self._caller.start_command(route, batch, DELETE_RANGE, timeout))
            answers = await self._caller.finish_all(calls, has_written=deleted > 0)
            for answer in answers:
                deleted, revision = deleted + answer.deleted, answer.revision
                items += map(item_of, answer.previous)
            positions = {
                group: answer.next_key
                for group, answer in zip(positions, answers, strict=True)
                if answer.next_key
            }
        items.sort(key=lambda item: item.key)
        return DeleteRangeResult(0 if is_spread else revision, deleted, tuple(items))

    async def compare_and_set(
        self,
        key: Bytes,
        value: Bytes,
        *,
        expected: Item | Bytes | None,
        timeout: float | None = None,
    ) -> PutResult:
        """Stores a value if the key is as expected; else raises Conflict with the current item.

        ``expected`` is an Item (nothing was written since it was read), a value (the key has it
        now, whoever wrote it), or None (the key is absent).

        Example::

            await kv.compare_and_set("config", "1", expected=None)
            item = await kv.get("config")
            await kv.compare_and_set("config", "2", expected=item)
            try:
                await kv.compare_and_set("config", "3", expected=item)
            except Conflict as conflict:
                assert conflict.current.value == b"2"
        """
        name = as_key(key)
        if expected is None or isinstance(expected, Item):
            condition = is_still(name, expected)
        else:
            condition = Field("value", name) == as_bytes(expected, "expected")
        return PutResult(
            await exchange(self._caller, name, as_bytes(value, "value"), condition, timeout)
        )

    async def increment(
        self,
        key: Bytes,
        by: int = 1,
        *,
        minimum: int | None = None,
        maximum: int | None = None,
        timeout: float | None = None,
    ) -> int:
        """Adds to the decimal integer under a key (absent = 0) and answers the sum.

        Raises NotAnInteger for another value, and OutOfBounds, leaving the value as it is, when the
        sum would be below ``minimum``, above ``maximum`` or more than a signed 64-bit integer.
        """
        self._caller.dispatcher.pending.check_room()
        batch = CommandBatch()
        message = batch.submissions.add().increment
        write_increment(message, Increment(key, by, minimum, maximum))
        return await self._caller.command_on(message.key, batch, INCREMENT, timeout)

    async def txn(
        self,
        *,
        when: Iterable[Compare] = (),
        then: Iterable[Operation] = (),
        otherwise: Iterable[Operation] = (),
        timeout: float | None = None,
    ) -> TxnResult:
        """If all compares hold, does ``then``, else ``otherwise``, in one atomic step.

        All keys must lie in one partition (share a ``{tag}``), else SeveralPartitions: for these
        there is ``transaction``, as for more than 128 operations (LimitExceeded). Raises what its
        operations raise; then none of them was done.

        The results share a limit of 1 MiB and 1000 items. A Scan that reaches it sets ``more``. A
        Get that exceeds it raises LimitExceeded; below feature level 5 the client reads that value
        from the history instead.

        Example::

            result = await kv.txn(
                when=[kv.version("{order/7}/state") == 0],
                then=[Put("{order/7}/state", "new"), Increment("{order/7}/changes")],
                otherwise=[Get("{order/7}/state")],
            )
            assert result.succeeded
            assert result.results[1] == 1
        """
        txn = Txn(when=tuple(when), then=tuple(then), otherwise=tuple(otherwise))
        batch = CommandBatch()
        submission = batch.submissions.add()
        submission.txn.SetInParent()
        write_txn(submission.txn, txn)
        table = await self._caller.table("txn", timeout)
        group = table.group_of_txn(submission.txn)
        await grant_all(group, txn)
        route = self._caller.dispatcher.route(group)
        deadline = asyncio.get_running_loop().time() + self._caller.seconds(timeout)
        try:
            response = await self._caller.command(route, batch, TXN, timeout)
        except LimitExceeded as error:
            if not any(option in str(error) for option in TXN_ONLY_LIMITS):
                raise
            raise LimitExceeded(f"{error}; kv.transaction() takes more") from None
        await complete_reads(self._caller, route, submission.txn, response, deadline=deadline)
        return txn_result(response, txn)

    # --- Reading ---

    async def get(
        self,
        key: Bytes,
        *,
        revision: int = 0,
        max_staleness: float | None = None,
        timeout: float | None = None,
    ) -> Item | None:
        """The item under a key, None when it is absent.

        ``revision``: as it was then; raises Compacted or FutureRevision. ``max_staleness``: any
        replica that is at most so many seconds behind may answer, 0 = however far behind it is.
        """
        self._caller.dispatcher.pending.check_room()
        query = Query()
        message = query.get
        message.key = name = as_key(key)
        if revision:
            message.revision = as_whole(revision, "revision")
        if max_staleness is not None:
            _allow_staleness(query, max_staleness)
        table = self._caller.dispatcher.table
        if table is None:
            table = await self._caller.table("get", timeout)
        route = self._caller.route(table, name, stale=max_staleness is not None)
        return await self._caller.query(route, query, GET, timeout)

    async def get_many(
        self,
        keys: Iterable[Bytes],
        *,
        max_staleness: float | None = None,
        timeout: float | None = None,
    ) -> dict[bytes, Item | None]:
        """Many keys at once; each read is linearizable, but they are no snapshot together.

        More than 16,384 go in steps of so many, and ``timeout`` is for each step.
        """
        names = list(dict.fromkeys(map(as_key, keys)))
        question, stale = Query(), max_staleness is not None
        if max_staleness is not None:
            _allow_staleness(question, max_staleness)
        table = await self._caller.table("get", timeout)

        def start(name: bytes) -> Pending[Item | None]:
            query = Query()
            query.CopyFrom(question)
            query.get.key = name
            return self._caller.start_query(
                self._caller.route(table, name, stale=stale), query, GET, timeout
            )

        items = await self._caller.finish_each(start, names)
        return dict(zip(names, items, strict=True))

    def scan(
        self,
        start: Bytes | None = None,
        end: Bytes | None = None,
        *,
        prefix: Bytes | None = None,
        limit: int = 0,
        reverse: bool = False,
        keys_only: bool = False,
        revision: int = 0,
        max_staleness: float | None = None,
        page_size: int = 1000,
        timeout: float | None = None,
    ) -> AsyncIterator[Item]:
        """The items of [start, end), or all with a prefix, or all, in the order of their keys.

        Read page by page as you iterate, all pages at the revision of the first one: it shows one
        moment of each partition however long it takes, and raises Compacted when that is not kept
        any more. Moments of different partitions lie close together and are not the same. ``limit``
        0 = no limit; ``timeout`` is for each page. ``revision``: as it was then, of a range in one
        partition.

        Example::

            await kv.put_many({"user/1": "Ada", "user/2": "Grace", "group/1": "all"})
            assert [item.value async for item in kv.scan(prefix="user/")] == [b"Ada", b"Grace"]
        """
        key, range_end = range_of(start, end, prefix)
        if limit < 0 or page_size < 1:
            raise InvalidRequest("limit must be at least 0, page_size at least 1")
        query = Query()
        query.range.key, query.range.range_end = key, range_end
        query.range.limit = min(limit or page_size, page_size, UINT32_MAX)
        query.range.reverse, query.range.keys_only = reverse, keys_only
        query.range.revision = as_whole(revision, "revision")
        if max_staleness is not None:
            _allow_staleness(query, max_staleness)

        async def pages() -> AsyncIterator[Iterable[Item]]:
            table = await self._caller.table("scan", timeout)
            groups = table.groups_of_range(key, range_end)
            if revision and len(groups) > 1:
                raise SeveralPartitions(
                    "the range lies in several partitions, whose revisions differ: give its keys "
                    "one {tag}, or leave out the revision"
                )

            def start(group: int, page: Query) -> Pending[ScanResult]:
                route = self._caller.dispatcher.route(group, any_replica=bool(page.consistency))
                return self._caller.start_query(route, page, RANGE, timeout)

            async def read_page(group: int, page: Query) -> ScanResult:
                return await self._caller.finish(start(group, page))

            first_pages = await self._caller.finish_all([start(group, query) for group in groups])
            items = _scan.items(read_page, groups, query, limit, first_pages=first_pages)
            async for found in items.pages:
                yield found

        return _scan.Paged(pages())

    async def count(
        self,
        start: Bytes | None = None,
        end: Bytes | None = None,
        *,
        prefix: Bytes | None = None,
        max_staleness: float | None = None,
        timeout: float | None = None,
    ) -> int:
        """How many keys there are in [start, end), with a prefix, or at all.

        Each partition counts at a moment of its own. That takes its node about 3 µs a key, in
        slices between other work. The count of all keys is free, once a node has been asked for it.
        """
        key, range_end = range_of(start, end, prefix)
        query = Query()
        query.range.key, query.range.range_end, query.range.count_only = key, range_end, True
        if max_staleness is not None:
            _allow_staleness(query, max_staleness)
        table = await self._caller.table("count", timeout)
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
        timeout: float | None = None,
    ) -> Watch:
        """The changes of a key, of all keys with a prefix, of [start, end), or of all: each once,
        in order, for as long as you iterate.

        It begins after everything that was acknowledged before you enter it or ask for the first
        event; with ``from_revision`` it begins there, however long ago, or where an earlier watch
        was (:attr:`Watch.places`). ``previous``: events bring the item that was there before,
        unless that is compacted. ``only`` leaves out the other kind. ``timeout`` is for the
        beginning: what follows may take as long as it takes.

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
        elif start is end is prefix is None:
            first, range_end = as_key(key), b""
        else:
            raise InvalidRequest("give either a key or a range, not both")
        if only not in (None, "put", "delete"):
            raise InvalidRequest(f'only is {only!r}; it must be "put" or "delete"')
        wanted = WatchCreate(
            key=first,
            range_end=range_end,
            previous=previous,
            without_puts=only == "delete",
            without_deletes=only == "put",
        )
        return Watch(self._caller, wanted, from_revision, timeout)

    # --- Fields for the compares of a txn ---

    @staticmethod
    def value(key: Bytes, *, end: Bytes | None = None) -> Field:
        """The value of a key, to compare: ``kv.value("a") == "1"``; false while the key is absent.

        With ``end`` the compare must hold for every key of [key, end).
        """
        return Field("value", key, end)

    @staticmethod
    def version(key: Bytes, *, end: Bytes | None = None) -> Field:
        """The number of writes since creation, to compare: ``== 0`` means absent."""
        return Field("version", key, end)

    @staticmethod
    def create_revision(key: Bytes, *, end: Bytes | None = None) -> Field:
        """The revision of the first write, to compare; 0 when absent."""
        return Field("create_revision", key, end)

    @staticmethod
    def mod_revision(key: Bytes, *, end: Bytes | None = None) -> Field:
        """The revision of the last write, to compare; 0 when absent."""
        return Field("mod_revision", key, end)


def _allow_staleness(query: Query, seconds: float) -> None:
    if not 0 <= seconds * 1000 <= STALENESS_MS_MAX:
        raise InvalidRequest(f"max_staleness is {seconds} s; it must be between 0 and 1,000,000")
    query.consistency = Query.STALE
    query.staleness_ms_max = round(seconds * 1000)


def is_still(key: bytes, item: Item | None) -> Compare:
    """Nothing was written since the item was read."""
    if item is None:
        return Field("version", key) == 0
    return Field("mod_revision", key) == item.mod_revision


async def exchange(
    caller: Caller,
    key: bytes,
    value: bytes,
    condition: Compare,
    timeout: float | None,
    *,
    keep_lease: bool = False,
) -> int:
    """Writes a value under a condition and answers the revision; else raises Conflict."""
    batch = CommandBatch()
    message = batch.submissions.add().txn
    message.compares.append(condition.message)
    put = message.success.add().put
    put.key, put.value, put.ignore_lease = key, value, keep_lease
    message.failure.add().range.key = key
    answer = await caller.command_on(key, batch, TXN, timeout)
    if answer.succeeded:
        return answer.revision
    found = answer.results[0].range.items
    current = item_of(found[0]) if found else None
    state = "is absent" if current is None else f"is at revision {current.mod_revision}"
    raise Conflict(f"{key!r} {state}; it is not as expected, read it and decide again", current)
