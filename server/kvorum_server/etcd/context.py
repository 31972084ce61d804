"""One call of etcd's API, independent of whether it arrived over gRPC or as JSON."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Final, Protocol, TypeVar

from google.protobuf.message import DecodeError, Message

from kvorum._core.results import Decoder
from kvorum._io.caller import Pending
from kvorum_proto import command_pb2 as wire
from kvorum_proto import etcd_pb2 as etcd
from kvorum_server.etcd.errors import REQUEST_TOO_LARGE, EtcdError, kvorum_failure
from kvorum_server.etcd.keyspace import Keyspace
from kvorum_server.gateway.direct_calls import Requester
from kvorum_server.gateway.node_client import NodeClient
from kvorum_server.gateway.requests import cluster_timeout
from kvorum_server.transport.remote_caller import RemoteCaller
from kvorum_server.transport.status import Status

M = TypeVar("M", bound=Message)

TIMEOUT_SECONDS_MAX: Final = 7.0
"""Like etcd, fail a request after this long, so that the client can try another node."""


class Exchange(Protocol):
    """The interface through which one etcd API call reads its requests and sends its responses, as
    serialized protobuf messages.

    ``TaskCall`` implements this interface.
    """

    @property
    def caller(self) -> RemoteCaller:
        """The client's address and credentials."""
        ...

    async def read(self) -> bytes | None:
        """Return the next request message, or None at the end of the request."""
        ...

    def post(self, message: bytes, /) -> None:
        """Send a response message without waiting. Raise StreamBroken if the call has ended."""
        ...

    def can_send(self, size: int) -> bool:
        """Return whether a response message of `size` bytes can be queued for the client now
        without exceeding the limits on unsent data.
        """
        ...

    async def wait_for_capacity(self, size: int) -> None:
        """Wait until a response message of `size` bytes may be sent."""
        ...

    def time_remaining(self) -> float | None:
        """Return the seconds until the client's deadline, or None if there is no deadline."""
        ...


@dataclass(frozen=True, slots=True)
class Context:
    """The state of one call of etcd's API. ``client`` sends requests to the cluster with the
    permissions of the user who made the call.
    """

    exchange: Exchange
    requester: Requester
    client: NodeClient
    keyspace: Keyspace

    def timeout(self) -> float:
        """Return the seconds that one request to the cluster may take."""
        return min(cluster_timeout(self.exchange.time_remaining()), TIMEOUT_SECONDS_MAX)

    def header(self, revision: int = 0) -> etcd.ResponseHeader:
        """Return an etcd response header that reports `revision`. If `revision` is 0, the header
        reports the latest revision known to this node.
        """
        header = etcd.ResponseHeader()
        self.keyspace.fill_header(header, revision)
        return header

    async def query(self, query: wire.Query, *, group: int | None = None) -> wire.Result:
        """Send `query` and return the result, or raise KvorumError. `group` defaults to the
        partition that stores etcd's keys.
        """
        caller, is_stale = self.client.caller, query.consistency == wire.Query.STALE
        await caller.table("the call", self.timeout())
        group = self.keyspace.group if group is None else group
        route = caller.dispatcher.route(group, any_replica=is_stale)
        decoder = whole_result(query.WhichOneof("query"))
        return await self._finish(caller.start_query(route, query, decoder, self.timeout()))

    async def command(
        self, command: wire.Submission, *, is_idempotent: bool = False
    ) -> wire.Result:
        """Apply the write `command` in the partition that stores etcd's keys, and return the result
        or raise KvorumError. Retries are deduplicated unless `is_idempotent` is set.

        An idempotent command needs no client session, and may be applied more than once.
        """
        caller, arm = self.client.caller, command.WhichOneof("command")
        await caller.table("the call", self.timeout())
        start = caller.start_idempotent if is_idempotent else caller.start_command
        if arm == "lease_keep_alive":
            start = caller.start_urgent
        route = caller.dispatcher.route(self.keyspace.group)
        batch = wire.CommandBatch(submissions=[command])
        return await self._finish(start(route, batch, whole_result(arm), self.timeout()))

    async def _finish(self, pending: Pending[wire.Result]) -> wire.Result:
        result = await self.client.caller.finish(pending)
        if pending[0].route.group == self.keyspace.group:
            self.keyspace.observe(pending[0].route)
        return result


def whole_result(arm: str | None) -> Decoder[wire.Result]:
    """Return a decoder that returns the whole ``wire.Result`` message instead of one field. `arm`
    names the ``oneof`` field that must be set in that message.
    """
    assert arm is not None, "the request is empty"
    return Decoder(arm, lambda result: result)


@dataclass(frozen=True, slots=True)
class EtcdMethod:
    """One method of etcd's API, such as ``Range``. The ``serve`` function handles one call: it
    reads the requests and sends the responses.

    A call that ``is_endless`` may wait indefinitely. It ends when the node stops or the caller's
    credentials become invalid.
    """

    serve: Callable[[Context], Awaitable[None]]
    is_endless: bool = False


def parse(kind: type[M], message: bytes) -> M:
    """Parse a request, or raise EtcdError. Like etcd, ignore unknown fields."""
    try:
        return kind.FromString(message)
    except DecodeError:
        reason = f"the request is not a valid {kind.__name__} message, or is nested too deeply"
        raise EtcdError(kvorum_failure(Status.INVALID_ARGUMENT, reason)) from None


def check_size(message: bytes, requester: Requester) -> None:
    """Raise EtcdError if the serialized request `message` is larger than the server option
    ``value_bytes_max`` allows.
    """
    # The limit applies to the whole request, not to each value, because etcd does the same. Both
    # etcd's limit and `value_bytes_max` are 1.5 MiB by default.
    if len(message) > requester.limits.value_bytes_max:
        raise EtcdError(REQUEST_TOO_LARGE)


def unary(kind: type[M], handler: Callable[[Context, M], Awaitable[Any]]) -> EtcdMethod:
    """Wrap `handler` as an etcd API method with one request and one response. `kind` is the
    request's message type. Each call counts against the limit on calls in flight.
    """

    async def serve(context: Context) -> None:
        requester, message = context.requester, await context.exchange.read() or b""
        check_size(message, requester)
        requester.limits.start_call(requester.connection, len(message))
        try:
            response = await handler(context, parse(kind, message))
        finally:
            requester.limits.end_call(requester.connection)
        context.exchange.post(response.SerializeToString())

    return EtcdMethod(serve)


def unimplemented(reason: str) -> EtcdMethod:
    """Return a method that always fails with the status UNIMPLEMENTED and the message `reason`."""

    async def serve(context: Context) -> None:
        await context.exchange.read()
        raise EtcdError(kvorum_failure(Status.UNIMPLEMENTED, reason))

    return EtcdMethod(serve)
