"""A fast path for the most common gRPC calls of etcd's ``KV`` service, which uses callbacks instead
of an asyncio task per call.

The fast path serves puts, reads of one key, and txns that return at most one key-value pair. It
extends the handler classes of kvorum's own gRPC API (``gateway/direct_calls.py``). All other
requests are passed to ``kv.py``.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final

from kvorum import KvorumError
from kvorum._core.results import Decoder
from kvorum._io.caller import Caller
from kvorum_proto import command_pb2 as wire
from kvorum_proto import etcd_pb2 as etcd
from kvorum_server.etcd.context import TIMEOUT_SECONDS_MAX, check_size, parse, whole_result
from kvorum_server.etcd.errors import failure_of
from kvorum_server.etcd.keyspace import Keyspace
from kvorum_server.etcd.selection import has_filters
from kvorum_server.etcd.writes import (
    TxnConversion,
    count_operations,
    fill_put,
    fill_put_response,
    fill_txn,
)
from kvorum_server.gateway.direct_calls import DirectRead, DirectWrite, Requester
from kvorum_server.transport.http2.call import Call, CallHandler

GET: Final = whole_result("get")
PUT: Final = whole_result("put")
TXN: Final = whole_result("txn")


class Binding:
    """The state that calls share if they have the same connection, user and gRPC method.

    `requester` identifies the user and the connection. `keyspace` converts between etcd keys and
    stored keys. `open_task` creates the handler for a call that needs its own asyncio task, such as
    a read of a key range.
    """

    def __init__(
        self, requester: Requester, keyspace: Keyspace, open_task: Callable[[Call], CallHandler]
    ) -> None:
        self.requester = requester
        self.keyspace = keyspace
        self.open_task = open_task

    def hand_over(self, call: Call, message: bytes) -> None:
        """Serve `call` in an asyncio task instead of in callbacks. `message` is its request."""
        handler = call.handler = self.open_task(call)
        handler.received(message)


def _fail(call: Call, error: KvorumError) -> None:
    failure = failure_of(error)
    call.finish(failure.status, failure.message)


class RangeCall(DirectRead):
    """Serves a ``Range`` call that reads one key."""

    def __init__(self, binding: Binding, call: Call) -> None:
        super().__init__(binding.requester, call)
        self._binding = binding
        self._keys_only = False

    def _start(self, message: bytes) -> None:
        check_size(message, self._requester)
        request = parse(etcd.RangeRequest, message)
        if (
            request.range_end
            or request.count_only
            or request.sort_order
            or request.sort_target
            or has_filters(request)
        ):
            self._release()
            self._binding.hand_over(self._call, message)
            return
        query, key = wire.Query(), self._binding.keyspace.stored_key(request.key)
        query.get.key, self._keys_only = key, request.keys_only
        if request.revision > 0:
            query.get.revision = request.revision
        if request.serializable:
            query.consistency = wire.Query.STALE
        self._read(message, key, query, request.serializable)

    def _decoder(self) -> Decoder[Any]:
        return GET

    def _restarted(self) -> DirectRead:
        return RangeCall(self._binding, self._call)

    def succeeded(self, result: bytes) -> None:
        """Send the gRPC response for `result`, a serialized ``wire.Result`` from this node."""
        self.set_result(wire.Result.FromString(result))

    def set_result(self, response: Any) -> None:
        """Convert `response`, the ``wire.Result`` of a read of one key, to etcd's ``RangeResponse``
        and send that to the client.
        """
        keyspace, found, converted = self._binding.keyspace, response.get, etcd.RangeResponse()
        if self._request is not None:
            keyspace.observe(self._request.route)
        keyspace.fill_header(converted.header, found.revision)
        if found.HasField("item"):
            converted.count, target = 1, converted.kvs.add()
            keyspace.fill_key_value(target, found.item)
            if self._keys_only:
                target.value = b""
        self._respond(converted.SerializeToString())

    def _timeout(self, now: float) -> float:
        return min(super()._timeout(now), TIMEOUT_SECONDS_MAX)

    def _finish(self, error: KvorumError) -> None:
        _fail(self._call, error)


class WriteCall(DirectWrite):
    """Serves a ``Put`` call, or with `is_txn` a ``Txn`` call."""

    def __init__(self, is_txn: bool, binding: Binding, call: Call) -> None:
        super().__init__(binding.requester, call)
        self._binding = binding
        self._is_txn = is_txn
        self._txn: etcd.TxnRequest

    def _start(self, message: bytes) -> None:
        check_size(message, self._requester)
        command, keyspace = self._batch.submissions.add(), self._binding.keyspace
        if self._is_txn:
            txn = self._txn = parse(etcd.TxnRequest, message)
            count_operations(txn, self._requester.limits.config)
            if not (_has_small_result(txn.success) and _has_small_result(txn.failure)):
                self._release()
                self._binding.hand_over(self._call, message)
                return
            fill_txn(command.txn, txn, keyspace)
        else:
            fill_put(command.put, parse(etcd.PutRequest, message), keyspace)
        self._write(message, command)

    def _submit(self, caller: Caller) -> None:
        decoder = TXN if self._is_txn else PUT
        self._dispatch(caller, self._command_call(caller, self._binding.keyspace.group, decoder))

    def _applied(self, result: bytes) -> None:
        self._send_response(wire.Result.FromString(result))

    def set_result(self, response: Any) -> None:
        """Convert `response`, the ``wire.Result`` of a put or a txn, to etcd's format and send it
        to the client.
        """
        if self._request is not None:
            self._binding.keyspace.observe(self._request.route)
        self._send_response(response)

    def _send_response(self, result: wire.Result) -> None:
        keyspace = self._binding.keyspace
        self._release()
        if self._is_txn:
            conversion = TxnConversion(self._txn, result.txn, keyspace)
            assert not conversion.missing, "the first item of a result is never truncated"
            self._call.respond(conversion.response.SerializeToString())
        else:
            response, put = etcd.PutResponse(), result.put
            keyspace.fill_header(response.header, put.revision)
            fill_put_response(response, put, keyspace)
            self._call.respond(response.SerializeToString())

    def _timeout(self, now: float) -> float:
        return min(super()._timeout(now), TIMEOUT_SECONDS_MAX)

    def _finish(self, error: KvorumError) -> None:
        _fail(self._call, error)


def _has_small_result(branch: Sequence[etcd.RequestOp]) -> bool:
    """Return whether the operations in `branch` are certain to return at most one key-value pair in
    total. `branch` is the success or failure list of an etcd transaction.

    Always return False if `branch` contains a nested transaction or a read at a past revision.
    """
    items = 0
    for operation in branch:
        kind = operation.WhichOneof("request")
        if kind == "request_put":
            items += operation.request_put.prev_kv
        elif kind == "request_delete_range":
            items += operation.request_delete_range.prev_kv
        elif kind == "request_range":
            read = operation.request_range
            items += 2 if read.range_end or read.revision > 0 else 1
        else:
            return False
    return items <= 1
