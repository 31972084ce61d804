"""The methods that read, write and watch keys.

Reads are linearizable unless the caller allows staleness. Any sufficiently fresh replica can serve
a stale read, which takes load off the leaders.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Iterable, Mapping
from datetime import datetime
from typing import Literal, SupportsIndex, TypeVar

from kvorum._core import scan as _scan
from kvorum._core.results import (
    DELETE,
    DELETE_RANGE,
    GET,
    INCREMENT,
    PUT,
    RANGE,
    TXN,
    Decoder,
    item_of,
    txn_result,
)
from kvorum._errors import Conflict, InvalidRequest, LimitExceeded, SeveralPartitions
from kvorum._io.caller import Caller, Pending
from kvorum._io.user_warning import start_of, warn_application, warn_if_string
from kvorum._kv.fence import Fence, Holding, fences_of
from kvorum._kv.fenced_write import fenced_write
from kvorum._kv.key_dict import KeyDict
from kvorum._kv.lease import grant_all, grant_in
from kvorum._kv.timeline import Revisions, Timeline, as_point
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
    as_seconds,
    as_ttl_ms,
    check_everything,
    glob_of,
    range_of,
    write_increment,
    write_lifetime,
    write_txn,
)
from kvorum._types import (
    Bytes,
    DeleteRangeResult,
    DeleteResult,
    Duration,
    Item,
    PutResult,
    ScanResult,
    Time,
    TxnResult,
)
from kvorum_proto import command_pb2 as wire
from kvorum_proto.command_pb2 import CommandBatch, Query
from kvorum_proto.kv_pb2 import WatchCreate
from kvorum_proto.levels import RANGE_DELETE_IDS_LEVEL, TXN_QUERY_LEVEL
from kvorum_proto.wire.txns import is_read_only

T = TypeVar("T")

_OPEN_RANGE_WARNING = (
    "delete_range(KEY) deletes every key from KEY on; pass prefix= for the keys below it, or "
    "start= if that is intended"
)

STALENESS_MS_MAX = 1_000_000_000
TXN_ONLY_LIMITS = ("transaction_operations_max", "scan_page_bytes_max")
"""The names of the server limits that apply to `kv.txn()` but not to `kv.transaction()`. If a txn
exceeds one of these limits, the error message suggests `kv.transaction()`.
"""


class KeyValue:
    """The methods that read and write keys, such as `get`, `put` and `txn`. `AsyncClient` inherits
    them, as does the internal client behind locks and queues (`RecipeClient`).
    """

    def __init__(self, caller: Caller) -> None:
        self._caller = caller

    # --- Writing ---

    async def put(
        self,
        key: Bytes,
        value: Bytes,
        *,
        lease: SupportsIndex | None = None,
        ttl: Duration | None = None,
        previous: bool = False,
        holding: Holding = None,
        timeout: Duration | None = None,
    ) -> PutResult:
        """Store a value under a key.

        Without `lease` or `ttl` the key does not expire, even if it had a lease before.

        Args:
            key: The key.
            value: The value.
            lease: A `Lease` or a lease id. The key is deleted when the lease expires or is revoked.
            ttl: Delete the key after this many seconds. Cannot be combined with `lease`.
            previous: Include the replaced item in the result.
            holding: A lock, permit, leadership, job or `Fence`, or a list of them. The cluster
                applies the write only while all are held.
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Returns:
            The revision of the write and, if requested, the replaced item.

        Raises:
            LeaseNotFound: The lease does not exist.
            LeaseLost: The `Lease`, or a job in `holding`, has been lost.
            LockLost: A lock in `holding` has been lost. Nothing was written.

        Example::

            await kv.put("color", "red")
            result = await kv.put("color", "blue", previous=True)
            assert result.previous.value == b"red"
        """
        self._caller.dispatcher.pending.check_capacity()
        batch, fences = CommandBatch(), fences_of(holding)
        message = batch.submissions.add().put
        message.key = as_key(key)
        message.value = as_bytes(value, "value")
        if previous:
            message.previous = True
        if lease is not None or ttl is not None:
            write_lifetime(message, lease, ttl)
            table = await self._caller.table("put", None)
            await grant_in(table.group_of(message.key), lease)
        return await _write(self._caller, message.key, batch, PUT, fences, timeout)

    async def put_many(
        self, items: Mapping[str, Bytes] | Mapping[bytes, Bytes], *, timeout: Duration | None = None
    ) -> KeyDict[PutResult]:
        """Store many values concurrently. The writes are neither atomic nor ordered.

        If some writes fail, the error is raised after all have finished. More than 16,384 values
        are written in steps of that size, and an error ends the call after its step.

        Args:
            items: The values by key.
            timeout: The deadline for each step, in seconds.

        Returns:
            The result of each write, by key.

        Raises:
            UnknownOutcome: Some values were stored, but a partition was unavailable for the rest.

        Example::

            results = await kv.put_many({"a": "1", "b": "2"})
            assert set(results) == {b"a", b"b"}
        """
        values = {as_key(key): as_bytes(value, "value") for key, value in items.items()}
        table = await self._caller.table("put", timeout)

        def start(key: bytes) -> Pending[PutResult]:
            batch = CommandBatch()
            message = batch.submissions.add().put
            message.key, message.value = key, values[key]
            return self._caller.start_command(self._caller.route(table, key), batch, PUT, timeout)

        results = await self._caller.finish_each(start, list(values))
        return KeyDict(zip(values, results, strict=True))

    async def delete(
        self,
        key: Bytes,
        *,
        previous: bool = False,
        holding: Holding = None,
        timeout: Duration | None = None,
    ) -> DeleteResult:
        """Delete a key. Deleting an absent key is not an error.

        Args:
            key: The key.
            previous: Include the deleted item in the result.
            holding: Write only while this lock or job is held, as in `put`.
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Returns:
            Whether the key existed, the revision and, if requested, the deleted item.

        Example::

            await kv.put("color", "red")
            assert (await kv.delete("color")).deleted
        """
        self._caller.dispatcher.pending.check_capacity()
        batch, fences = CommandBatch(), fences_of(holding)
        message = batch.submissions.add().delete
        message.key = as_key(key)
        message.previous = previous
        return await _write(self._caller, message.key, batch, DELETE, fences, timeout)

    async def restore_point(
        self, *, prefix: Bytes = b"", timeout: Duration | None = None
    ) -> int | datetime:
        """Return the present as a target for `revert`, regardless of this machine's clock.

        Args:
            prefix: The keys that may be reverted.
            timeout: The deadline in seconds.

        Returns:
            A revision, or the cluster's time if the prefix spans partitions.

        Example::

            point = await kv.restore_point(prefix="trial/")
            await kv.put("trial/color", "red")
            assert (await kv.revert(prefix="trial/", to=point)).deleted == 1
        """
        first, range_end = range_of(None, None, prefix)
        timeline = await Timeline.of(self._caller, first, range_end, timeout, "restore_point")
        return await timeline.restore_point()

    async def delete_range(
        self,
        first: Bytes | None = None,
        /,
        end: Bytes | None = None,
        *,
        start: Bytes | None = None,
        prefix: Bytes | None = None,
        previous: bool = False,
        atomic: bool = False,
        everything: bool = False,
        timeout: Duration | None = None,
    ) -> DeleteRangeResult:
        """Delete the keys in a range.

        A large range is deleted in atomic steps, concurrently in all its partitions. After an
        error, some steps may have been applied; retry the call.

        Args:
            first: The positional form of `start`, as in `delete_range("a", "m")`.
                `delete_range("a")` causes a warning, because it deletes all keys from "a" on.
            start: The first key of the range. Defaults to the start of the key space.
            end: The end of the range (exclusive). Defaults to the end of the key space.
            prefix: Select the keys with this prefix, instead of `start` and `end`.
            previous: Include the deleted items in the result.
            atomic: Delete the whole range in one revision, or fail. The limit is 100,000 keys, or
                1,000 with `previous`.
            everything: Confirm that all keys should be deleted. Without it, arguments that select
                all keys, such as `prefix=""` or no bounds at all, cause a warning.
            timeout: The deadline for each step, in seconds.

        Returns:
            A result with the `deleted` count and a `revision` (0 if the range spans partitions).

        Raises:
            RangeTooLarge: `atomic` is set and the range has too many keys.
            SeveralPartitions: `atomic` is set and the range spans partitions.
            UnknownOutcome: A partition was unavailable, and other steps succeeded.

        Example::

            await kv.put_many({"cache/1": "a", "cache/2": "b"})
            assert (await kv.delete_range(prefix="cache/")).deleted == 2
        """
        start = start_of("delete_range", first, start, end, _OPEN_RANGE_WARNING)
        key, range_end = range_of(start, end, prefix)
        if warning := check_everything(key, range_end, everything):
            warn_application(warning)
        table = await self._caller.table("delete_range", timeout)
        positions = dict.fromkeys(table.groups_of_range(key, range_end), key)
        is_spread = len(positions) > 1
        if atomic and is_spread:
            raise SeveralPartitions(
                "the range spans several partitions, so it cannot be deleted atomically: give "
                "its keys a common hash tag (keys with the same text in braces, such as {a}/1 and "
                "{a}/2, share a partition), or omit atomic=True"
            )
        deleted, revision = 0, 0
        items: list[Item] = []
        # The id links the steps in the history, so that an undo selects exactly this delete.
        has_id = not atomic and self._caller.dispatcher.directory.level >= RANGE_DELETE_IDS_LEVEL
        identity = self._caller.environment.randomness.getrandbits(64) if has_id else 0
        while positions:
            calls = []
            for group, position in positions.items():
                batch = CommandBatch()
                message = batch.submissions.add().delete_range
                message.key, message.range_end = position, range_end
                message.previous, message.atomic, message.id = previous, atomic, identity
                route = self._caller.dispatcher.route(group)
                calls.append(self._caller.start_command(route, batch, DELETE_RANGE, timeout))
            responses = await self._caller.finish_all(calls, has_written=deleted > 0)
            for answer in responses:
                deleted, revision = deleted + answer.deleted, answer.revision
                items += map(item_of, answer.previous)
            positions = {
                group: answer.next_key
                for group, answer in zip(positions, responses, strict=True)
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
        lease: SupportsIndex | None = None,
        ttl: Duration | None = None,
        keep_ttl: bool | None = None,
        holding: Holding = None,
        timeout: Duration | None = None,
    ) -> PutResult:
        """Store a value only if the key is in the expected state.

        Args:
            key: The key.
            value: The new value.
            expected: An `Item` (the key was not written since that read), a value (the key
                currently has that value), or None (the key is absent).
            lease: Attach the key to this lease, as in `put`.
            ttl: Delete the key after this many seconds, as in `put`.
            keep_ttl: True keeps the key's current lease or ttl. False removes it, as `put` does. By
                default it is removed with a warning.
            holding: Write only while this lock or job is held, as in `put`.
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Returns:
            The revision of the write.

        Raises:
            Conflict: The key is not in the expected state. `Conflict.current` is its item.

        Example::

            await kv.compare_and_set("config", "1", expected=None)
            item = await kv.get("config")
            await kv.compare_and_set("config", "2", expected=item)
            try:
                await kv.compare_and_set("config", "3", expected=item)
            except Conflict as conflict:
                assert conflict.current.value == b"2"
        """
        name, fences = as_key(key), fences_of(holding)
        if expected is None or isinstance(expected, Item):
            condition = is_unchanged(name, expected)
        else:
            condition = Field("value", name) == as_bytes(expected, "expected")
        put = wire.Put(key=name, value=as_bytes(value, "value"))
        write_lifetime(put, lease, ttl)
        has_lifetime = lease is not None or ttl is not None
        if keep_ttl and has_lifetime:
            raise InvalidRequest("give only one of keep_ttl, lease and ttl")
        put.ignore_lease = bool(keep_ttl) and expected is not None
        if lease is not None:
            await grant_in((await self._caller.table("txn", timeout)).group_of(name), lease)
        may_have_lease = expected.lease != 0 if isinstance(expected, Item) else expected is not None
        may_warn = may_have_lease and keep_ttl is None and not has_lifetime
        revision, had_lease = await exchange(
            self._caller, put, condition, timeout, reports_lease=may_warn, fences=fences
        )
        if had_lease:
            warn_application(
                "compare_and_set removed the ttl or lease of the key, which no longer expires; "
                "pass keep_ttl=True to keep it, or keep_ttl=False to remove it without a warning"
            )
        return PutResult(revision)

    async def increment(
        self,
        key: Bytes,
        by: int = 1,
        *,
        minimum: int | None = None,
        maximum: int | None = None,
        ttl: Duration | None = None,
        holding: Holding = None,
        timeout: Duration | None = None,
    ) -> int:
        """Atomically add to the decimal integer stored under a key.

        Args:
            key: The key. An absent key counts as 0.
            by: The number to add; may be negative.
            minimum: The lowest allowed result.
            maximum: The highest allowed result.
            ttl: If this call creates the key, delete it after this many seconds. An existing key
                keeps its expiry, so the key counts events in a fixed time window.
            holding: Write only while this lock or job is held, as in `put`.
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Returns:
            The new value.

        Raises:
            NotAnInteger: The stored value is not a decimal integer.
            OutOfBounds: The sum would exceed the bounds or the signed 64-bit range. The value is
                unchanged.

        Example::

            assert await kv.increment("visits") == 1
            assert await kv.increment("visits", by=10) == 11
        """
        self._caller.dispatcher.pending.check_capacity()
        batch, fences = CommandBatch(), fences_of(holding)
        command = batch.submissions.add()
        write_increment(command.increment, Increment(key, by, minimum, maximum))
        name = command.increment.key
        if ttl is not None:
            first = wire.Put(key=name, value=b"%d" % by, ttl_ms=as_ttl_ms(ttl))
            # If `by` is out of bounds, a plain increment either fails or finds an existing key.
            if (minimum is None or minimum <= by) and (maximum is None or by <= maximum):
                txn = wire.Txn(
                    compares=[is_unchanged(name, None).message],
                    success=[wire.Operation(put=first)],
                    failure=[wire.Operation(increment=command.increment)],
                )
                command.txn.CopyFrom(txn)
                result = await _write(self._caller, name, batch, TXN, fences, timeout)
                return by if result.succeeded else result.results[0].increment.value
        return await _write(self._caller, name, batch, INCREMENT, fences, timeout)

    async def txn(
        self,
        *,
        when: Iterable[Compare] = (),
        then: Iterable[Operation] = (),
        otherwise: Iterable[Operation] = (),
        holding: Holding = None,
        timeout: Duration | None = None,
    ) -> TxnResult:
        """Evaluate conditions and run one of two lists of operations, in one atomic step.

        All keys must be in one partition; give them a common `{tag}`. Each of `when`, `then` and
        `otherwise` can have at most 128 elements. Use `transaction` for more, or for keys in
        several partitions. If an operation fails, its error is raised and no operation is applied.

        The results share a limit of 1 MiB and 1000 items. A `Scan` that reaches it sets `more`. A
        `Get` that exceeds it raises `LimitExceeded`. Older clusters (below feature level 5) do not
        reject such a `Get`, so the client fetches the missing value in an extra request.

        Args:
            when: The conditions; see `value`, `version`, `create_revision` and `mod_revision`.
            then: The operations to run if all conditions hold.
            otherwise: The operations to run if any condition fails.
            holding: Write only while this lock or job is held, as in `put`.
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Returns:
            The branch that ran and the results of its operations.

        Raises:
            SeveralPartitions: The keys are in more than one partition.
            LimitExceeded: There are too many operations, or the results are too large.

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
        batch, fences = CommandBatch(), fences_of(holding)
        sent = batch.submissions.add().txn
        sent.SetInParent()
        write_txn(sent, txn)
        table = await self._caller.table("txn", timeout)
        group = table.group_of_txn(sent)
        await grant_all(group, txn)
        route = self._caller.dispatcher.route(group)
        deadline = asyncio.get_running_loop().time() + self._caller.seconds(timeout)
        try:
            if fences:
                response = await fenced_write(self._caller, batch, TXN, fences, timeout)
            elif self._caller.dispatcher.directory.level >= TXN_QUERY_LEVEL and is_read_only(sent):
                response = await self._caller.query(route, Query(txn=sent), TXN, timeout)
            else:
                response = await self._caller.command(route, batch, TXN, timeout)
        except LimitExceeded as error:
            if error._rule not in TXN_ONLY_LIMITS:
                raise
            is_counted = fences and error._rule == "transaction_operations_max"
            note = ", and each lock in holding can count as an operation" if is_counted else ""
            raise LimitExceeded(
                f"{error}{note}; for a txn of this size, use kv.transaction() instead of kv.txn()"
            ) from None
        await complete_reads(self._caller, route, sent, response, deadline=deadline)
        return txn_result(response, txn)

    # --- Reading ---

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
            FutureRevision: `revision` does not exist yet.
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
            (message.revision,) = (await timeline.at(point)).values()
        if max_staleness is not None:
            allow_staleness(query, max_staleness)
        table = self._caller.dispatcher.table
        if table is None:
            table = await self._caller.table("get", timeout)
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
        warn_if_string(keys, "keys")
        names = list(dict.fromkeys(map(as_key, keys)))
        template, stale = Query(), max_staleness is not None
        if max_staleness is not None:
            allow_staleness(template, max_staleness)
        table = await self._caller.table("get", timeout)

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
        start: Bytes | None = None,
        end: Bytes | None = None,
        *,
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
            start: The first key of the range. Defaults to the start of the key space.
            end: The end of the range (exclusive). Defaults to the end of the key space.
            prefix: Select the keys with this prefix, instead of `start` and `end`.
            match: Return only the keys that match this pattern, as in `fnmatch`: `*` matches any
                text, including slashes. The client filters the keys, and reads all that start with
                the text before the first wildcard.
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
        key, range_end = range_of(start, end, prefix)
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
        query.range.limit = min(page_size if matches else limit or page_size, page_size, UINT32_MAX)
        query.range.reverse, query.range.keys_only = reverse, keys_only
        point = as_point(revision, "revision")
        if max_staleness is not None:
            allow_staleness(query, max_staleness)

        async def pages() -> AsyncIterator[Iterable[Item]]:
            timeline = await Timeline.of(self._caller, key, range_end, timeout, "scan")
            revisions, left = await timeline.at(point), limit or None
            found = scan_groups(self._caller, query, revisions, 0 if matches else limit, timeout)
            async for page in found:
                if matches:
                    page[:] = [item for item in page if matches(item.key)][:left]
                    left = left and left - len(page)
                yield page
                if left == 0:
                    return

        return _scan.Paged(pages())

    async def count(
        self,
        start: Bytes | None = None,
        end: Bytes | None = None,
        *,
        prefix: Bytes | None = None,
        max_staleness: Duration | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Count the keys in a range. Without arguments, count all keys.

        Each partition counts at its own revision. Counting takes time for each key, and is
        interleaved with other work. Once a node has counted all keys of a partition, it keeps that
        total up to date and does not need to count them again.

        Args:
            start: The first key of the range. Defaults to the start of the key space.
            end: The end of the range (exclusive). Defaults to the end of the key space.
            prefix: Select the keys with this prefix, instead of `start` and `end`.
            max_staleness: Accept a result that is up to this many seconds old, from any replica.
                The special value 0 means no age limit. By default the read is linearizable.
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Returns:
            The number of keys.

        Raises:
            TooStale: No reachable replica satisfies `max_staleness`.

        Example::

            await kv.put_many({"user/1": "Ada", "user/2": "Grace"})
            assert await kv.count(prefix="user/") == 2
        """
        key, range_end = range_of(start, end, prefix)
        query = Query()
        query.range.key, query.range.range_end, query.range.count_only = key, range_end, True
        if max_staleness is not None:
            allow_staleness(query, max_staleness)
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
        timeout: Duration | None = None,
    ) -> Watch:
        """Watch a key or a range for changes. Without arguments, watch all keys.

        The watch delivers each change once, in order. It starts when you enter `async with` or
        first read from it. By default it skips the writes that were acknowledged before then.

        Args:
            key: A single key to watch, instead of a range.
            start: The first key of the range. Defaults to the start of the key space.
            end: The end of the range (exclusive). Defaults to the end of the key space.
            prefix: Select the keys with this prefix, instead of `start` and `end`.
            from_revision: The revision to start at. To resume an earlier watch, pass its saved
                position, the `Watch.places` property.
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
        elif start is end is prefix is None:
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

    # --- Fields for txn conditions ---

    @staticmethod
    def value(key: Bytes, *, end: Bytes | None = None) -> Field:
        """Return an operand that stands for a key's value in a txn condition. The condition is
        false if the key is absent.

        Args:
            key: The key.
            end: Require the condition for every key in `[key, end)`.

        Returns:
            A `Field` to compare with `str` or `bytes`.

        Example::

            await kv.put("state", "new")
            assert (await kv.txn(when=[kv.value("state") == "new"])).succeeded
        """
        return Field("value", key, end)

    @staticmethod
    def version(key: Bytes, *, end: Bytes | None = None) -> Field:
        """Return an operand that stands for a key's version in a txn condition. The version is the
        number of writes to the key, or 0 if the key is absent.

        Args:
            key: The key.
            end: Require the condition for every key in `[key, end)`.

        Returns:
            A `Field` to compare with an integer.

        Example::

            result = await kv.txn(when=[kv.version("a") == 0], then=[Put("a", "1")])
            assert result.succeeded
        """
        return Field("version", key, end)

    @staticmethod
    def create_revision(key: Bytes, *, end: Bytes | None = None) -> Field:
        """Return an operand that stands for a key's creation revision in a txn condition. The
        revision is 0 if the key is absent.

        Args:
            key: The key.
            end: Require the condition for every key in `[key, end)`.

        Returns:
            A `Field` to compare with an integer.

        Example::

            created = await kv.put("a", "1")
            assert (await kv.txn(when=[kv.create_revision("a") == created.revision])).succeeded
        """
        return Field("create_revision", key, end)

    @staticmethod
    def mod_revision(key: Bytes, *, end: Bytes | None = None) -> Field:
        """Return an operand that stands for the revision of a key's last write in a txn condition.
        The revision is 0 if the key is absent.

        Args:
            key: The key.
            end: Require the condition for every key in `[key, end)`.

        Returns:
            A `Field` to compare with an integer.

        Example::

            written = await kv.put("a", "1")
            assert (await kv.txn(when=[kv.mod_revision("a") == written.revision])).succeeded
        """
        return Field("mod_revision", key, end)


def _write(
    caller: Caller,
    key: bytes,
    batch: CommandBatch,
    decoder: Decoder[T],
    fences: tuple[Fence, ...],
    timeout: Duration | None,
) -> Awaitable[T]:
    if fences:
        return fenced_write(caller, batch, decoder, fences, timeout)
    return caller.command_on(key, batch, decoder, timeout)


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
    del first_pages  # or they would stay in memory until the scan ends
    async for page in pages:
        yield page


def allow_staleness(query: Query, max_staleness: Duration) -> None:
    query.consistency, query.staleness_ms_max = Query.STALE, as_staleness_ms(max_staleness)


def as_staleness_ms(max_staleness: Duration) -> int:
    seconds = as_seconds(max_staleness)
    if not 0 <= seconds * 1000 <= STALENESS_MS_MAX:
        raise InvalidRequest(f"max_staleness is {seconds} s; it must be between 0 and 1,000,000")
    return max(1, round(seconds * 1000)) if seconds else 0  # 0 means no limit


def is_unchanged(key: bytes, item: Item | None) -> Compare:
    """Return a txn condition that is true if `key` has not been written since it was read as
    `item`. If `item` is None, the condition is that the key is absent.
    """
    if item is None:
        return Field("version", key) == 0
    return Field("mod_revision", key) == item.mod_revision


async def exchange(
    caller: Caller,
    put: wire.Put,
    condition: Compare,
    timeout: Duration | None,
    *,
    reports_lease: bool = False,
    fences: tuple[Fence, ...] = (),
) -> tuple[int, bool]:
    """Apply `put` if `condition` holds, or raise `Conflict` with the current item. Return the
    revision and, if `reports_lease`, whether the key had a lease.
    """
    batch, key = CommandBatch(), put.key
    message = batch.submissions.add().txn
    message.compares.append(condition.message)
    message.success.add().put.CopyFrom(put)
    if reports_lease:  # nested compares are evaluated before any write
        message.success.add().txn.compares.add(key=key, relation=wire.Compare.NOT_EQUAL, lease=0)
    message.failure.add().range.key = key
    answer = await _write(caller, key, batch, TXN, fences, timeout)
    if answer.succeeded:
        return answer.revision, reports_lease and answer.results[1].txn.succeeded
    found = answer.results[0].range.items
    current = item_of(found[0]) if found else None
    state = "is absent" if current is None else f"is at revision {current.mod_revision}"
    raise Conflict(
        f"the conditional write was not applied: the key {key!r} {state}, which does not match "
        "the expected state; read it again and retry",
        current,
    )
