"""Validates etcd's puts, deletes and txns, and converts them and their results.

Repeated fields are copied with ``[:]``, because that is faster than iterating over them.
"""

from typing import Final, NamedTuple

from kvorum_proto import command_pb2 as wire
from kvorum_proto import etcd_pb2 as etcd
from kvorum_server.api.backend.sdk import TXN_DEPTH_MAX
from kvorum_server.api.backend.statuses import KEY_NOT_FOUND, TOO_MANY_OPERATIONS
from kvorum_server.api.etcd.errors import LEASE_PROVIDED, VALUE_PROVIDED, EtcdError, kvorum_failure
from kvorum_server.api.etcd.keyspace import Keyspace
from kvorum_server.api.etcd.selection import RangeSelection
from kvorum_server.api.etcd.spans import Span, overlay
from kvorum_server.config.options import Config
from kvorum_server.kv.commands.validation import TXN_TOTAL_FACTOR
from kvorum_server.transport.status import Status

RELATIONS: Final[dict[int, wire.Compare.Relation]] = {
    etcd.Compare.EQUAL: wire.Compare.EQUAL,
    etcd.Compare.GREATER: wire.Compare.GREATER,
    etcd.Compare.LESS: wire.Compare.LESS,
    etcd.Compare.NOT_EQUAL: wire.Compare.NOT_EQUAL,
}
TARGET_FIELDS: Final[dict[int, str]] = {
    etcd.Compare.VERSION: "version",
    etcd.Compare.CREATE: "create_revision",
    etcd.Compare.MOD: "mod_revision",
    etcd.Compare.VALUE: "value",
    etcd.Compare.LEASE: "lease",
}

SORTED_KEYS_MAX: Final = 200
"""The keys that a txn reads for a range with a limit and a sort order or filter, as etcd's locks
do. A longer range is read after the txn. Without a bound, each such txn would need its own log
entry (see ``replica/weights.py``).
"""

# --- Requests ---


def fill_put(put: wire.Put, request: etcd.PutRequest, keyspace: Keyspace) -> None:
    """Copy `request` into the command `put`. Raise EtcdError if `request` is invalid."""
    put.key, put.value = keyspace.stored_key(request.key), request.value
    # A plain put skips these fields, for speed.
    if request.lease or request.prev_kv or request.ignore_value or request.ignore_lease:
        if request.ignore_value and request.value:
            raise EtcdError(VALUE_PROVIDED)
        if request.ignore_lease and request.lease:
            raise EtcdError(LEASE_PROVIDED)
        put.lease = request.lease
        put.previous = request.prev_kv
        put.ignore_value, put.ignore_lease = request.ignore_value, request.ignore_lease


def count_operations(
    request: etcd.TxnRequest,
    config: Config,
    count: int = 0,
    used: int = 0,
    depth: int = 1,
) -> int:
    """Return `count` plus the compares and operations in `request` and its nested txns. Raise
    EtcdError as soon as they exceed a limit.

    As in etcd, a txn's longest list (compare, success or failure) counts against the limit for the
    lists of the txns nested in it. `used` is that sum for the enclosing txns.
    """
    if depth > TXN_DEPTH_MAX:
        # Protobuf limits the nesting of messages. The leader could not parse a much deeper command,
        # and the other commands in the same frame would fail with it.
        reason = f"txns are nested more than {TXN_DEPTH_MAX} levels deep; use fewer levels"
        raise EtcdError(kvorum_failure(Status.INVALID_ARGUMENT, reason))
    lengths = len(request.compare), len(request.success), len(request.failure)
    used += max(lengths)
    count += sum(lengths)
    limit = config.transaction_operations_max
    if used > limit or count > TXN_TOTAL_FACTOR * limit:
        raise EtcdError(TOO_MANY_OPERATIONS)
    for operation in request.success[:] + request.failure[:]:
        if operation.HasField("request_txn"):
            count = count_operations(operation.request_txn, config, count, used, depth + 1)
    return count


def fill_txn(txn: wire.Txn, request: etcd.TxnRequest, keyspace: Keyspace) -> None:
    """Copy `request`, which has passed :func:`count_operations`, into the command `txn`. Raise
    EtcdError if `request` is invalid.
    """
    txn.SetInParent()
    for compare in request.compare[:]:
        _fill_compare(txn.compares.add(), compare, keyspace)
    for operation in request.success[:]:
        _fill_operation(txn.success.add(), operation, keyspace)
    for operation in request.failure[:]:
        _fill_operation(txn.failure.add(), operation, keyspace)


def _fill_compare(compare: wire.Compare, request: etcd.Compare, keyspace: Keyspace) -> None:
    compare.key, compare.range_end = keyspace.stored_range(request.key, request.range_end)
    if request.result not in RELATIONS or request.target not in TARGET_FIELDS:
        reason = f"a compare has an unknown result ({request.result}) or target ({request.target})"
        raise EtcdError(kvorum_failure(Status.INVALID_ARGUMENT, reason))
    compare.relation = RELATIONS[request.result]
    field = TARGET_FIELDS[request.target]
    setattr(compare, field, getattr(request, field))  # as in etcd, an absent operand is zero


def _fill_operation(operation: wire.Operation, request: etcd.RequestOp, keyspace: Keyspace) -> None:
    kind = request.WhichOneof("request")
    if kind == "request_put":
        fill_put(operation.put, request.request_put, keyspace)
    elif kind == "request_range":
        _fill_range(operation.range, request.request_range, keyspace)
    elif kind == "request_delete_range":
        delete = request.request_delete_range
        key, end = keyspace.stored_range(delete.key, delete.range_end)
        target = operation.delete_range
        target.key, target.range_end = key, end
        target.previous = delete.prev_kv
        target.atomic = True
    elif kind == "request_txn":
        fill_txn(operation.txn, request.request_txn, keyspace)
    else:
        raise EtcdError(KEY_NOT_FOUND)  # etcd's error for an empty operation


def _fill_range(query: wire.Range, request: etcd.RangeRequest, keyspace: Keyspace) -> None:
    key, end = keyspace.stored_range(request.key, request.range_end)
    selection = RangeSelection(request, etcd.RangeResponse(), keyspace)
    if request.revision > 0:
        # A txn cannot read a past range. It only validates the revision; the read follows later.
        query.key = key
        query.revision = request.revision
        query.count_only = True
        query.rejects_hidden = True
        return
    # A single key is read as a range. If its value does not fit into the result, a range is only
    # truncated and completed later, whereas the read of a key would make the txn fail.
    query.key, query.range_end = key, end or key + b"\x00"
    selection.fill_query(query)
    if request.limit > 0 and not selection.stops_at_limit:
        query.limit = SORTED_KEYS_MAX
    query.etcd_layout = False  # txns ignore this field


def operations_of(request: etcd.TxnRequest) -> list[etcd.RequestOp]:
    """Return the operations in both branches of `request`, with nested txns flattened."""
    found: list[etcd.RequestOp] = []
    for operation in request.success[:] + request.failure[:]:
        if operation.HasField("request_txn"):
            found += operations_of(operation.request_txn)
        else:
            found.append(operation)
    return found


def without_previous(request: etcd.TxnRequest) -> etcd.TxnRequest:
    """Return a copy of `request` in which no operation asks for previous values."""
    plain = etcd.TxnRequest()
    plain.CopyFrom(request)
    for operation in operations_of(plain):
        if operation.request_put.prev_kv:
            operation.request_put.prev_kv = False
        elif operation.request_delete_range.prev_kv:
            operation.request_delete_range.prev_kv = False
    return plain


# --- Results ---


def fill_put_response(
    response: etcd.PutResponse, result: wire.PutResult, keyspace: Keyspace
) -> None:
    """Copy `result` into `response`, except for the header."""
    if result.HasField("previous"):
        keyspace.fill_key_value(response.prev_kv, result.previous)


def add_deleted(
    response: etcd.DeleteRangeResponse, result: wire.DeleteRangeResult, keyspace: Keyspace
) -> None:
    response.deleted += result.deleted
    for item in result.previous[:]:
        keyspace.fill_key_value(response.prev_kvs.add(), item)


class MissingRead(NamedTuple):
    """A range read to complete after its txn, because it is too large or is at a past revision.
    ``selection`` builds the response from the keys of ``spans``.
    """

    selection: RangeSelection
    spans: list[Span]
    """The ranges left to read, each with its revision. Keys that the txn wrote before this read are
    read at the txn's revision, and other keys at the revision before the txn. A read of a past
    revision has one range at that revision.
    """


class TxnConversion:
    """Converts a txn's `result` to etcd's ``response``.

    ``missing`` lists the range reads that the caller must still perform. `lacks_previous` means
    that the txn ran without the ``prev_kv`` flags of `request`. The reads then include the previous
    values, and the caller must call :meth:`fill_previous` after them.
    """

    def __init__(
        self,
        request: etcd.TxnRequest,
        result: wire.TxnResult,
        keyspace: Keyspace,
        *,
        lacks_previous: bool = False,
    ) -> None:
        self._keyspace = keyspace
        self._lacks_previous = lacks_previous
        self._previous: list[tuple[etcd.RangeResponse, etcd.ResponseOp]] = []
        """Each read of previous values, and the operation's response that gets them."""
        self._written: list[Span] = []
        """The key ranges written by the txn's earlier operations."""
        self._reads: list[tuple[RangeSelection, Span, list[Span]]] = []
        """Each read that is still missing, with its range and the writes that preceded it."""
        self.response = etcd.TxnResponse()
        self._convert(request, result, self.response)
        keyspace.fill_header(self.response.header, result.revision)
        # A txn that wrote nothing has not created a revision.
        before = result.revision - 1 if self._written else result.revision
        self.missing: list[MissingRead] = []
        for selection, span, written in self._reads:
            base = span._replace(revision=span.revision or before)
            self.missing.append(MissingRead(selection, overlay(base, written, result.revision)))

    def _convert(
        self, request: etcd.TxnRequest, result: wire.TxnResult, response: etcd.TxnResponse
    ) -> None:
        keyspace = self._keyspace
        response.succeeded = result.succeeded
        response.header.SetInParent()
        branch = request.success if result.succeeded else request.failure
        for index, operation in enumerate(branch[:]):
            outcome = result.results[index]
            target = response.responses.add()
            kind = operation.WhichOneof("request")
            if kind == "request_put":
                target.response_put.header.revision = outcome.put.revision
                fill_put_response(target.response_put, outcome.put, keyspace)
                put = operation.request_put
                self._add_write(Span(keyspace.prefix + put.key, b""), put.prev_kv, target)
            elif kind == "request_range":
                self._convert_range(operation.request_range, outcome.range, target.response_range)
            elif kind == "request_delete_range":
                target.response_delete_range.header.revision = outcome.delete_range.revision
                add_deleted(target.response_delete_range, outcome.delete_range, keyspace)
                if outcome.delete_range.deleted:
                    delete = operation.request_delete_range
                    start, end = keyspace.stored_range(delete.key, delete.range_end)
                    self._add_write(Span(start, end), delete.prev_kv, target)
            else:
                self._convert(operation.request_txn, outcome.txn, target.response_txn)

    def _add_write(self, span: Span, wants_previous: bool, target: etcd.ResponseOp) -> None:
        if wants_previous and self._lacks_previous:
            found = etcd.RangeResponse()
            selection = RangeSelection(etcd.RangeRequest(), found, self._keyspace)
            self._reads.append((selection, span, self._written[:]))
            self._previous.append((found, target))
        self._written.append(span)

    def fill_previous(self) -> None:
        """Move the previous values that were read from the history into the response."""
        for found, target in self._previous:
            if target.HasField("response_delete_range"):
                target.response_delete_range.prev_kvs.extend(found.kvs)
            elif found.kvs:
                target.response_put.prev_kv.CopyFrom(found.kvs[0])

    def _convert_range(
        self, request: etcd.RangeRequest, result: wire.RangeResult, response: etcd.RangeResponse
    ) -> None:
        response.header.revision = result.revision
        selection = RangeSelection(request, response, self._keyspace)
        start, end = self._keyspace.stored_range(request.key, request.range_end)
        if request.revision > 0:
            self._reads.append((selection, Span(start, end, request.revision), []))
        elif result.next_key:
            self._reads.append((selection, Span(start, end), self._written[:]))
        else:
            selection.add(result)
            selection.finish()
