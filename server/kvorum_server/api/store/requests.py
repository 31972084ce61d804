"""Validates the requests of ``kvorum.v1.Store`` and converts them to commands and queries."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from hashlib import blake2b
from operator import attrgetter
from typing import Any, Final

from google.protobuf.message import DecodeError, Message

from kvorum import InvalidRequest, LimitExceeded
from kvorum_proto import command_pb2 as wire
from kvorum_proto import store_pb2 as api
from kvorum_server.api.backend.request_rules import REQUEST_MARGIN_BYTES, checked_key
from kvorum_server.api.backend.sdk import TXN_DEPTH_MAX
from kvorum_server.config.options import Config
from kvorum_server.kv.commands.validation import count_txn
from kvorum_server.kv.rejection import Rejection
from kvorum_server.kv.sessions.request_ids import DIGEST_BYTES


def parse[M: Message](kind: type[M], request: bytes, config: Config) -> M:
    """Parse `request`. Raise InvalidRequest if it is malformed or has unknown fields, and
    LimitExceeded if it is too large.
    """
    if len(request) > config.request_bytes_max + REQUEST_MARGIN_BYTES:
        raise LimitExceeded(
            f"the request has {len(request)} bytes, which exceeds request_bytes_max "
            f"({config.request_bytes_max}); send less data"
        )
    try:
        message = kind.FromString(request)
    except DecodeError:
        raise InvalidRequest(
            f"the request is not a valid {kind.__name__} message, or is nested too deeply"
        ) from None
    if isinstance(message, api.TxnRequest):
        try:
            count_txn(message, config)
        except Rejection as rejection:
            raise LimitExceeded(rejection.error.message) from None
    message.DiscardUnknownFields()
    size = message.ByteSize()
    # Discarding unknown fields shrinks the message. The size also differs from that of the request
    # if the client encodes differently, so a second parse distinguishes the two cases.
    if size != len(request) and size != kind.FromString(request).ByteSize():
        raise InvalidRequest(
            f"the {kind.__name__} message has fields that this node does not know: upgrade "
            "kvorum-server"
        )
    return message


def get_query(request: api.GetRequest, is_stale: bool) -> wire.Query:
    query = wire.Query()
    query.get.key = checked_key(request.key)
    if request.revision:
        query.get.revision = request.revision
    if is_stale:
        query.consistency = wire.Query.STALE
        query.staleness_ms_max = request.max_staleness_ms
    return query


def add_request_id(command: wire.Submission, request_id: str) -> None:
    """Attach `request_id` and a hash of the contents to `command`, so that a retry is applied at
    most once. Call this before setting fields that differ between retries, because a retry must
    have the same hash.
    """
    digest = blake2b(command.SerializeToString(), digest_size=DIGEST_BYTES).digest()
    command.request.id, command.request.digest = request_id.encode(), digest


def _fill_put(command: wire.Submission, request: api.PutRequest) -> bytes:
    put = command.put
    key = checked_key(request.key)
    put.key, put.value = key, request.value
    if request.lease or request.ttl_ms or request.previous:  # faster for a plain put
        put.lease = request.lease
        put.ttl_ms = request.ttl_ms
        put.previous = request.previous
    return key


def _fill_delete(command: wire.Submission, request: api.DeleteRequest) -> bytes:
    command.delete.key = checked_key(request.key)
    command.delete.previous = request.previous
    return request.key


def _fill_increment(command: wire.Submission, request: api.IncrementRequest) -> bytes:
    increment = command.increment
    increment.key = checked_key(request.key)
    increment.by = request.by if request.HasField("by") else 1
    if request.HasField("minimum"):
        increment.minimum = request.minimum
    if request.HasField("maximum"):
        increment.maximum = request.maximum
    return request.key


def _fill_compare_and_set(command: wire.Submission, request: api.CompareAndSetRequest) -> bytes:
    key = checked_key(request.key)
    expected = command.txn.compares.add(key=key)
    if request.HasField("expected_value"):
        expected.value = request.expected_value
    elif request.expected_revision:
        expected.mod_revision = request.expected_revision
    else:
        expected.version = 0  # the key must not exist
    exists = not expected.HasField("version")
    keeps_ttl = exists and request.keep_ttl
    command.txn.success.add(put=wire.Put(key=key, value=request.value, ignore_lease=keeps_ttl))
    command.txn.failure.add().range.key = key
    if exists and not request.HasField("keep_ttl"):
        command.txn.compares.add(key=key, lease=0)
        # This empty txn succeeds if only the key's lease has prevented the write.
        command.txn.failure.add().txn.compares.append(expected)
    return key


def _compare_and_set_result(result: wire.Result) -> Message:
    txn = result.txn
    if not txn.succeeded and len(txn.results) > 1 and txn.results[1].txn.succeeded:
        raise InvalidRequest(
            "the key has a TTL or lease, so it was not written; set keep_ttl to true to keep its "
            "expiry, or to false to make it permanent"
        )
    response = api.CompareAndSetResult(succeeded=txn.succeeded, revision=txn.revision)
    if not txn.succeeded and txn.results[0].range.items:
        response.current.CopyFrom(txn.results[0].range.items[0])
    return response


def _fill_txn(command: wire.Submission, request: api.TxnRequest) -> None:
    command.txn.compares.extend(request.compares)
    command.txn.success.extend(request.success)
    command.txn.failure.extend(request.failure)
    check_txn(command.txn)


def check_txn(txn: wire.Txn, depth: int = 1) -> None:
    """Validate `txn` as the client library would. Raise LimitExceeded if it is nested too deeply.
    Raise InvalidRequest if it has an empty or reserved key, an empty operation or a lease
    operation.
    """
    if depth > TXN_DEPTH_MAX:
        raise LimitExceeded(f"txns are nested more than {TXN_DEPTH_MAX} deep")
    keys = [compare.key for compare in txn.compares]
    for operation in (*txn.success, *txn.failure):
        kind = operation.WhichOneof("operation")
        if kind is None:
            raise InvalidRequest("an operation of the txn is empty")
        if kind.startswith("lease_"):
            raise InvalidRequest(
                "a txn cannot grant, renew or revoke a lease, because a lease spans all "
                "partitions: call LeaseGrant, LeaseKeepAlive or LeaseRevoke instead"
            )
        if kind == "txn":
            check_txn(operation.txn, depth + 1)
        else:
            keys.append(getattr(operation, kind).key)
    # `checked_key` raises for a reserved key, and returns an empty key unchanged.
    if not all(map(checked_key, keys)):
        raise InvalidRequest(
            "a key of the txn is empty; give every compare and operation a non-empty key "
            "(to start a range at the first key, use the single byte 0x01)"
        )


@dataclass(frozen=True, slots=True)
class WriteMethod:
    """Converts a write method's request to a command, and the command's result to its response.

    ``fill`` copies the request into the command and returns its key, or None for a txn.
    """

    request: type[Message]
    fill: Callable[[wire.Submission, Any], bytes | None]
    response_of: Callable[[wire.Result], Message]


WRITE_METHODS: Final[Mapping[str, WriteMethod]] = {
    "Put": WriteMethod(api.PutRequest, _fill_put, attrgetter("put")),
    "Delete": WriteMethod(api.DeleteRequest, _fill_delete, attrgetter("delete")),
    "Increment": WriteMethod(api.IncrementRequest, _fill_increment, attrgetter("increment")),
    "CompareAndSet": WriteMethod(
        api.CompareAndSetRequest, _fill_compare_and_set, _compare_and_set_result
    ),
    "Txn": WriteMethod(api.TxnRequest, _fill_txn, attrgetter("txn")),
}
