"""Every difference between etcd and kvorum that the comparison tolerates.

Each is named by the start of its row in the table of ``docs/reference/etcd.md``. A difference is
tolerated only if the request, or etcd's data, meets the condition that the row states.
"""

import itertools
from collections.abc import Callable, Iterator
from enum import Enum
from typing import Any

from kvorum._operations import TO_THE_END
from kvorum_proto import etcd_pb2 as etcd
from tests.etcd.differential.endpoint import Failed, call
from tests.etcd.differential.workload import SHORT_LEASES
from tests.kit.etcd_stub import EtcdStub

PAGE_KEYS = 1000
SORT_FIELDS = ("key", "version", "create_revision", "mod_revision", "value")


class Row(Enum):
    """A known difference between etcd and kvorum: one table row in ``docs/reference/etcd.md``."""

    ZERO_BYTE = "Keys that begin with a zero byte"
    KEY_SIZE = "Key size"
    HUGE_REQUEST = "A request above 2 MiB"
    EVENT_ORDER = "Order of the events of a txn that deletes more than 1,000 keys"
    TXN_SHAPE = "Nested txns"
    PUT_AND_DELETE = "A txn that puts a key and deletes it"
    SEVERAL_ERRORS = "A request with several errors"
    IMPLICIT_ORDER = "`sort_target` and `limit` without `sort_order`"
    TIES = "Order of keys with equal sort values"
    NEGATIVE_REVISION = "A negative `revision` in a txn"
    LEASE_ID = "Lease ids"
    COMPACTED_WATCH_ID = "The id of a watch that ended as compacted"
    COMPACT_ZERO = "`Compact` at revision 0"


def parts_of(request: Any) -> Iterator[Any]:
    """Yield `request`, and all compares and operations in it if it is a txn."""
    yield request
    if isinstance(request, etcd.TxnRequest):
        yield from request.compare
        for operation in (*request.success, *request.failure):
            if kind := operation.WhichOneof("request"):
                yield from parts_of(getattr(operation, kind))


def _parts(request: Any, *kinds: type) -> list[Any]:
    return [part for part in parts_of(request) if isinstance(part, kinds)]


def _read(reference: EtcdStub, part: Any) -> etcd.RangeResponse:
    """Read from etcd the current items in the key range of `part`, a request or a compare."""
    end = getattr(part, "range_end", b"")
    return call(reference, etcd.RangeRequest(key=part.key, range_end=end))


def deleted_by(response: Any) -> int:
    """Return the number of keys that the request with this `response` has deleted."""
    if isinstance(response, etcd.TxnResponse):
        parts = response.responses
        return sum(deleted_by(getattr(one, one.WhichOneof("response"))) for one in parts)
    return response.deleted if isinstance(response, etcd.DeleteRangeResponse) else 0


# --- Requests that kvorum rejects. They are not sent to etcd, which might apply them. ---


def _has_reserved_key(request: Any, _: EtcdStub) -> bool:
    if isinstance(request, etcd.WatchCreateRequest):
        return request.key < request.range_end == b"\x01"
    return any(put.key.startswith(b"\x00") for put in _parts(request, etcd.PutRequest))


def _has_long_key(request: Any, _: EtcdStub) -> bool:
    return any(len(put.key) > 8192 for put in _parts(request, etcd.PutRequest))


def _depth(request: Any) -> int:
    if not isinstance(request, etcd.TxnRequest):
        return 0
    nested = [one for one in (*request.success, *request.failure) if one.HasField("request_txn")]
    return 1 + max((_depth(one.request_txn) for one in nested), default=0)


def _covers(span: Any, key: bytes) -> bool:
    if not span.range_end:
        return key == span.key
    return span.key <= key and (span.range_end == TO_THE_END or key < span.range_end)


def _hides_put_and_delete(request: Any, _: EtcdStub) -> bool:
    """Return whether a txn puts and deletes the same key in a way that etcd fails to reject.

    etcd misses the conflict if the deleted range has no end. It also misses it if the put and a
    later delete are in two separate nested txns.
    """
    for txn in _parts(request, etcd.TxnRequest):
        for branch in (txn.success, txn.failure):
            operations = [getattr(one, one.WhichOneof("request")) for one in branch]
            for (i, first), (j, second) in itertools.permutations(enumerate(operations), 2):
                is_sibling = i < j and type(first) is type(second) is etcd.TxnRequest
                if any(
                    _covers(delete, put.key) and (is_sibling or delete.range_end == TO_THE_END)
                    for put in _parts(first, etcd.PutRequest)
                    for delete in _parts(second, etcd.DeleteRangeRequest)
                ):
                    return True
    return False


REJECTIONS: list[tuple[Row, str, Callable[[Any, EtcdStub], bool]]] = [
    (Row.ZERO_BYTE, "begin with a zero byte", _has_reserved_key),
    (Row.KEY_SIZE, "key_bytes_max", _has_long_key),
    (Row.HUGE_REQUEST, "request is too large", lambda request, _: request.ByteSize() > 2 << 20),
    (Row.LEASE_ID, "lease id must be positive", lambda request, _: request.ID < 0),
    (Row.TXN_SHAPE, "nested", lambda request, _: _depth(request) > 32),
    (Row.TXN_SHAPE, "too many operations", lambda request, _: len([*parts_of(request)]) > 1025),
    (Row.PUT_AND_DELETE, "duplicate key", _hides_put_and_delete),
]
"""The cases in which kvorum may reject a request that etcd accepts.

Each entry is (documented difference, phrase in kvorum's error message, predicate). The predicate
returns whether the difference applies to a request.
"""


def documented_rejection(request: Any, error: str, reference: EtcdStub) -> Row | None:
    """Return the documented difference from etcd that lets kvorum reject `request` with `error`.

    Return None if there is no such difference.
    """
    for row, phrase, applies in REJECTIONS:
        if phrase in error and applies(request, reference):
            return row
    return None


# --- Defects of etcd 3.4 ---


def newer_error(request: Any) -> Failed | None:
    """Return the error of current etcd releases for a `request` that would crash etcd 3.4."""
    for read in _parts(request, etcd.RangeRequest):
        if read.sort_order > etcd.RangeRequest.DESCEND or read.sort_target >= len(SORT_FIELDS):
            return Failed("INVALID_ARGUMENT", "etcdserver: invalid sort option")
    return None


def is_lost(event: etcd.Event, compacted: int) -> bool:
    """Return whether etcd 3.4 may have lost `event`: a deletion at the `compacted` revision."""
    return event.type == etcd.Event.DELETE and event.kv.mod_revision == compacted


# --- Requests that both serve ---


def equivalent(request: Any) -> tuple[Any, set[Row]]:
    """Return a copy of `request`, adjusted so that etcd should respond as kvorum does.

    Also return the documented differences between etcd and kvorum that required an adjustment.
    """
    copy, rows = type(request).FromString(request.SerializeToString()), set()
    for read in _parts(copy, etcd.RangeRequest):
        if read.sort_target and not read.sort_order and read.limit > 0:
            read.sort_order = read.ASCEND
            rows.add(Row.IMPLICIT_ORDER)
        if read.revision < 0 and read is not copy:
            read.revision = 0
            rows.add(Row.NEGATIVE_REVISION)
    return copy, rows


def is_another_error(request: Any, failed: Failed, reference: EtcdStub) -> bool:
    """Return whether kvorum's error `failed` is also a valid reason to reject `request`.

    A request can be invalid for several reasons, and etcd and kvorum may report different ones.
    `reference` is the etcd server, whose data is used to verify the reason.
    """
    puts = _parts(request, etcd.PutRequest)
    if failed == ("INVALID_ARGUMENT", "etcdserver: request is too large"):
        return bool(request.ByteSize() > 1536 << 10)
    if failed == ("NOT_FOUND", "etcdserver: requested lease not found"):
        queries = [etcd.LeaseTimeToLiveRequest(ID=put.lease) for put in puts if put.lease]
        return any(call(reference, query).TTL < 0 for query in queries)
    if failed == ("INVALID_ARGUMENT", "etcdserver: key not found"):
        keeping = [put for put in puts if put.ignore_value or put.ignore_lease]
        return any(not _read(reference, put).count for put in keeping)
    return any(call(reference, read) == failed for read in _parts(request, etcd.RangeRequest))


def erase_ties(request: Any, response: Any) -> None:
    """Remove what depends on the order of equal sort values (Row.TIES) from `response`."""
    if isinstance(response, etcd.TxnResponse):
        branch = request.success if response.succeeded else request.failure
        for operation, result in zip(branch, response.responses, strict=True):
            erase_ties(
                getattr(operation, operation.WhichOneof("request")),
                getattr(result, result.WhichOneof("response")),
            )
    elif isinstance(response, etcd.RangeResponse) and response.kvs:
        field = SORT_FIELDS[request.sort_target]
        if field in ("key", "value"):  # these are unique
            return
        runs = itertools.groupby(response.kvs, lambda kv: getattr(kv, field))
        ties = [sorted(run, key=lambda kv: kv.key) for _, run in runs]
        if response.more:  # the limit selects any of the last ties
            ties[-1] = [etcd.KeyValue(**{field: getattr(kv, field)}) for kv in ties[-1]]
        ordered = etcd.RangeResponse(kvs=itertools.chain(*ties))
        del response.kvs[:]
        response.MergeFrom(ordered)


def erase_arbitrary(response: Any) -> None:
    """Remove what two etcd clusters would not agree on either: ids, terms, times and the order
    of sets.
    """
    for field in ("cluster_id", "member_id", "raft_term"):
        assert getattr(response.header, field), f"the response header has no {field}"
        response.header.ClearField(field)
    if isinstance(response, etcd.LeaseTimeToLiveResponse):
        response.keys.sort()
        if response.grantedTTL / 2 < response.TTL <= response.grantedTTL:
            response.TTL = response.grantedTTL
    elif isinstance(response, etcd.LeaseLeasesResponse):
        leases = sorted(one.ID for one in response.leases if one.ID not in SHORT_LEASES)
        del response.leases[:]
        response.leases.extend(etcd.LeaseStatus(ID=lease) for lease in leases)
