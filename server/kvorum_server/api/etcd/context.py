"""One call of etcd's API, independent of whether it arrived over gRPC or as JSON."""

import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Protocol

from google.protobuf.message import DecodeError, Message

from kvorum_proto import command_pb2 as wire
from kvorum_proto import etcd_pb2 as etcd
from kvorum_server.api.backend.backend import Backend
from kvorum_server.api.backend.node_client import NodeClient
from kvorum_server.api.backend.request_rules import cluster_timeout
from kvorum_server.api.backend.statuses import REQUEST_TOO_LARGE
from kvorum_server.api.etcd.errors import EtcdError, kvorum_failure
from kvorum_server.api.etcd.keyspace import Keyspace
from kvorum_server.transport.remote_caller import RemoteCaller
from kvorum_server.transport.status import Status

TIMEOUT_SECONDS_MAX = 7.0
"""The longest normal timeout of a request. As in etcd, it is short, so that the client can try
another node.
"""
LONG_TIMEOUT_SECONDS = 60.0
"""The timeout if a retry on another node would not help: during a large delete or a bulk load,
and for the reads that complete the response of an applied txn.
"""


def minor_version(version: str) -> str:
    """Return the cluster and storage version of etcd's release `version`: 3.6.0 for 3.6.5."""
    return version.rpartition(".")[0] + ".0"


class Exchange(Protocol):
    """The serialized requests and responses of one call. ``TaskCall`` implements it for gRPC."""

    @property
    def caller(self) -> RemoteCaller: ...

    async def read(self) -> bytes | None:
        """Return the next request message, or None at the end of the request."""
        ...

    def post(self, message: bytes, /) -> None:
        """Send a response message without waiting. Raise StreamBroken if the call has ended."""
        ...

    def respond(self, message: bytes, /) -> None:
        """Send the only response message of a unary call."""
        ...

    @property
    def has_message(self) -> bool:
        """Whether :meth:`read` is known to return a message without waiting."""
        ...

    def can_send(self, size: int) -> bool:
        """Return whether a response message of `size` bytes may be queued now."""
        ...

    async def wait_for_capacity(self, size: int) -> None:
        """Wait until a response message of `size` bytes may be sent."""
        ...

    def time_remaining(self) -> float | None:
        """Return the seconds until the client's deadline, or None if there is no deadline."""
        ...


class Context:
    """Sends a call's requests to the cluster, within the client's deadline if `has_deadline`."""

    def __init__(
        self, exchange: Exchange, backend: Backend, keyspace: Keyspace, has_deadline: bool = True
    ) -> None:
        self.exchange = exchange
        self.backend = backend
        self.keyspace = keyspace
        self._has_deadline = has_deadline
        self._is_after_write = False

    @property
    def client(self) -> NodeClient:
        """The user's embedded client, for administration.

        A method that ``is_stepped`` must not use this client. Such a method runs outside
        ``Backend.embedded``, which keeps the client open and attributes its requests to the
        caller's address.
        """
        return self.backend.client()

    def after_write(self) -> Context:
        """Return a context for the reads that complete the response of an applied write."""
        context = Context(self.exchange, self.backend, self.keyspace)
        context._is_after_write = True
        return context

    def timeout(self) -> float:
        """Return the seconds that one request to the cluster may take."""
        if self._is_after_write:
            return LONG_TIMEOUT_SECONDS
        if not self._has_deadline:
            return TIMEOUT_SECONDS_MAX
        return min(cluster_timeout(self.exchange.time_remaining()), TIMEOUT_SECONDS_MAX)

    def _time_remaining(self) -> float:
        remaining = self.exchange.time_remaining() if self._has_deadline else None
        return math.inf if remaining is None else remaining

    def header(self, revision: int = 0) -> etcd.ResponseHeader:
        """Return a response header. A `revision` of 0 means the latest that this node knows."""
        header = etcd.ResponseHeader()
        self.keyspace.fill_header(header, revision)
        return header

    async def query(self, query: wire.Query, *, group: int | None = None) -> wire.Result:
        """Run `query` in `group`, by default the partition of etcd's keys."""
        group = self.keyspace.group if group is None else group
        result = await self.backend.query(group, query, self.timeout(), LONG_TIMEOUT_SECONDS)
        # api/backend/local_reads.py leaves `any_replica` set if the local follower has served the
        # query. In that case there is no new response from the leader.
        if not query.any_replica:
            await self._observe_leader()
        return result

    async def command(
        self, batch: wire.CommandBatch, *, is_idempotent: bool = False
    ) -> wire.Result:
        """Apply the only command of `batch` in the partition of etcd's keys."""
        timeout_max = min(LONG_TIMEOUT_SECONDS, self._time_remaining())
        result = await self.backend.command(
            self.keyspace.group, batch, self.timeout(), is_idempotent, timeout_max
        )
        await self._observe_leader()
        return result

    async def read_txn(self, batch: wire.CommandBatch) -> wire.Result:
        """Run the read-only txn in `batch` in the partition of etcd's keys."""
        group = self.keyspace.group
        result = await self.backend.read_txn(group, batch, self.timeout(), LONG_TIMEOUT_SECONDS)
        await self._observe_leader()
        return result

    async def _observe_leader(self) -> None:
        """If another node leads, record the term, revision and commit index of its last response.
        This node's response headers and replica then keep up with the results sent to clients.
        """
        keyspace = self.keyspace
        route = self.backend.leader_route(keyspace.group)
        if route is not None:
            term, revision = route.term, route.revision
            await self.backend.commits.report(keyspace.group, term, route.commit)
            keyspace.observe(term, revision)

    def start_call(self, size_bytes: int, *, urgent: bool = False) -> Awaitable[None]:
        """Count a request as in flight until :meth:`end_call`, or raise Busy."""
        backend = self.backend
        # A request waits here only behind the large requests of a bulk load.
        remaining = self._time_remaining()
        timeout = LONG_TIMEOUT_SECONDS
        if remaining < math.inf:
            timeout = min(timeout, cluster_timeout(remaining))
        return backend.limits.start_call(backend.connection, size_bytes, timeout, urgent)

    def end_call(self) -> None:
        self.backend.limits.end_call(self.backend.connection)


def batch_of(**command: Any) -> wire.CommandBatch:
    batch = wire.CommandBatch()
    batch.submissions.add(**command)
    return batch


@dataclass(frozen=True, slots=True)
class EtcdMethod:
    """One method of etcd's API. ``serve`` reads the requests of a call and sends its responses.

    A call that ``is_endless`` may wait indefinitely. It ends when the node stops or the caller's
    credentials become invalid. A gRPC call that ``is_stepped`` runs in a ``Stepper``
    (``transport/http2/stepper.py``), which is faster than a task.
    """

    serve: Callable[[Context], Awaitable[None]]
    is_endless: bool = False
    is_stepped: bool = False


def parse[M: Message](kind: type[M], message: bytes) -> M:
    """Parse a request, or raise EtcdError. Like etcd, ignore unknown fields."""
    try:
        return kind.FromString(message)
    except DecodeError:
        reason = f"the request is not a valid {kind.__name__} message, or is nested too deeply"
        raise EtcdError(kvorum_failure(Status.INVALID_ARGUMENT, reason)) from None


def check_size(message: bytes, backend: Backend) -> None:
    # The limit applies to the whole request, not to each value, because etcd does the same. Both
    # etcd's limit and `value_bytes_max` are 1.5 MiB by default.
    if len(message) > backend.config.value_bytes_max:
        raise EtcdError(REQUEST_TOO_LARGE)


def unary[M: Message](
    kind: type[M], handler: Callable[[Context, M], Awaitable[Any]], *, is_stepped: bool = False
) -> EtcdMethod:
    """Wrap `handler` as a method with one request, of type `kind`, and one response, which it
    may return encoded. Each call counts against the limit on calls in flight.
    """

    async def serve(context: Context) -> None:
        message = await context.exchange.read() or b""
        check_size(message, context.backend)
        await context.start_call(len(message))
        try:
            response = await handler(context, parse(kind, message))
        finally:
            context.end_call()
        encoded = response if isinstance(response, bytes) else response.SerializeToString()
        context.exchange.respond(encoded)

    return EtcdMethod(serve, is_stepped=is_stepped)


def unimplemented(reason: str) -> EtcdMethod:

    async def serve(context: Context) -> None:
        await context.exchange.read()
        raise EtcdError(kvorum_failure(Status.UNIMPLEMENTED, reason))

    return EtcdMethod(serve)
