"""A `mirror.store.Store` that uses etcd's v3 API, which both etcd and kvorum serve."""

import asyncio
import math
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import aclosing

from kvorum_cli.mirror.etcd_connection import RETRY_SECONDS, EtcdConnection
from kvorum_cli.mirror.side import Side
from kvorum_cli.mirror.store import (
    PROGRESS_SECONDS,
    Interrupted,
    Invalid,
    KeyState,
    LeaseState,
    Rejected,
    Revisions,
    WatchBatch,
)
from kvorum_proto import etcd_pb2 as etcd

FIRST_PAGE_KEYS = 16
PAGE_KEYS_MAX = 4096
PAGE_BYTES = 4 << 20
"""The target size of a page. A request can limit only the number of keys, so that number is
estimated from the size of the previous page.
"""


class EtcdStore:
    """Counts all keys as partition 1, because etcd's API has no partitions.

    `probe_key` is any key that the user may read. `connect` reads it to get the cluster ID.
    """

    def __init__(self, side: Side, probe_key: bytes) -> None:
        self._name = side.name
        self._probe_key = probe_key
        self._connection = EtcdConnection(side)
        self.cluster_id = 0
        self.partitions = 1

    async def connect(self) -> None:
        await self.revisions(self._probe_key)  # every response has the cluster id
        self.cluster_id = self._connection.cluster_id

    async def close(self) -> None:
        await self._connection.close()

    async def revisions(self, prefix: bytes) -> Revisions:
        # Only the header of the response matters, but etcd rejects an empty key.
        request = etcd.RangeRequest(key=prefix or b"\x01", count_only=True)
        return {1: (await self._range(request)).header.revision}

    async def count(self, prefix: bytes) -> int:
        key, end = range_of(prefix)
        return (await self._range(etcd.RangeRequest(key=key, range_end=end, count_only=True))).count

    async def get(self, key: bytes, revision: int = 0) -> KeyState | None:
        found = (await self._range(etcd.RangeRequest(key=key, revision=revision))).kvs
        return _entry_of(found[0]) if found else None

    async def scan(self, prefix: bytes, revisions: Revisions) -> AsyncGenerator[KeyState]:
        key, end = range_of(prefix)
        request = etcd.RangeRequest(
            key=key, range_end=end, revision=revisions[1], limit=FIRST_PAGE_KEYS
        )
        while True:
            try:
                page = await self._range(request)
            except Invalid:  # kvorum limits the size of a response
                if request.limit == 1:
                    raise
                request.limit //= 2
                continue
            for item in page.kvs:
                yield _entry_of(item)
            if not page.more:
                return
            fitting = request.limit * PAGE_BYTES // page.ByteSize()
            request.limit = max(1, min(fitting, 4 * request.limit, PAGE_KEYS_MAX))
            request.key = page.kvs[-1].key + b"\x00"

    async def watch(self, prefix: bytes, after: Revisions) -> AsyncGenerator[WatchBatch]:
        key, end = range_of(prefix)
        last_event = after[1]
        while True:
            # etcd before 3.4.25 may report progress ahead of events, so resume from the last event.
            create = etcd.WatchCreateRequest(key=key, range_end=end, start_revision=last_event + 1)
            async with aclosing(self._connection.watch(_watch_requests(create))) as responses:
                async for response in responses:
                    if response.compact_revision:
                        raise Interrupted(
                            f"the {self._name} has compacted past revision {last_event}: the "
                            "changes after that revision are no longer in its history, so the "
                            "mirror cannot resume its watch from there"
                        )
                    if response.events:
                        last_event = response.events[-1].kv.mod_revision
                        yield WatchBatch(list(map(_change_of, response.events)), {1: last_event})
                    elif not response.created:  # a progress notification
                        yield WatchBatch([], {1: response.header.revision})
            await asyncio.sleep(RETRY_SECONDS)

    async def put(self, entry: KeyState) -> int:
        request = _operation_of(entry).request_put
        response = await self._connection.call("KV/Put", request, etcd.PutResponse)
        return int(response.header.revision)

    async def write_if(self, expected: KeyState, entries: Sequence[KeyState]) -> int:
        compare = etcd.Compare(key=expected.key, target=etcd.Compare.VALUE, value=expected.value)
        request = etcd.TxnRequest(compare=[compare], success=map(_operation_of, entries))
        response = await self._connection.call("KV/Txn", request, etcd.TxnResponse)
        return int(response.header.revision) if response.succeeded else 0

    async def lease(self, lease: int, *, with_keys: bool = False) -> LeaseState | None:
        response = await self._connection.call(
            "Lease/LeaseTimeToLive",
            etcd.LeaseTimeToLiveRequest(ID=lease, keys=with_keys),
            etcd.LeaseTimeToLiveResponse,
        )
        return LeaseState(response.grantedTTL, response.keys) if response.grantedTTL else None

    async def grant(self, lease: int, ttl: float) -> bool:
        request = etcd.LeaseGrantRequest(ID=lease, TTL=math.ceil(ttl))
        try:
            await self._connection.call("Lease/LeaseGrant", request, etcd.LeaseGrantResponse)
        except Rejected as error:
            if "lease already exists" not in str(error):
                raise
            return False
        return True

    async def renew(self, lease: int) -> bool:
        response = await self._connection.call(
            "Lease/LeaseKeepAlive",
            etcd.LeaseKeepAliveRequest(ID=lease),
            etcd.LeaseKeepAliveResponse,
        )
        return bool(response.TTL > 0)

    async def _range(self, request: etcd.RangeRequest) -> etcd.RangeResponse:
        page: etcd.RangeResponse = await self._connection.call(
            "KV/Range", request, etcd.RangeResponse
        )
        return page


def range_of(prefix: bytes) -> tuple[bytes, bytes]:
    r"""Return the ``key`` and ``range_end`` with which etcd selects all keys with `prefix`.

    >>> range_of(b"a/"), range_of(b"a\xff"), range_of(b"")
    ((b'a/', b'a0'), (b'a\xff', b'b'), (b'\x00', b'\x00'))
    """
    stem = prefix.rstrip(b"\xff")
    end = stem[:-1] + bytes([stem[-1] + 1]) if stem else b"\x00"
    return prefix or b"\x00", end


async def _watch_requests(create: etcd.WatchCreateRequest) -> AsyncIterator[bytes]:
    yield etcd.WatchRequest(create_request=create).SerializeToString()
    while True:
        await asyncio.sleep(PROGRESS_SECONDS)
        yield etcd.WatchRequest(progress_request=etcd.WatchProgressRequest()).SerializeToString()


def _entry_of(item: etcd.KeyValue) -> KeyState:
    return KeyState(item.key, item.value, item.lease, item.mod_revision)


def _change_of(event: etcd.Event) -> KeyState:
    if event.type == etcd.Event.DELETE:
        return KeyState(event.kv.key, None, 0, event.kv.mod_revision)
    return _entry_of(event.kv)


def _operation_of(entry: KeyState) -> etcd.RequestOp:
    if entry.value is None:
        return etcd.RequestOp(request_delete_range=etcd.DeleteRangeRequest(key=entry.key))
    put = etcd.PutRequest(key=entry.key, value=entry.value, lease=entry.lease)
    return etcd.RequestOp(request_put=put)
