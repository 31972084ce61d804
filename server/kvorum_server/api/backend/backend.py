"""The interface through which every API handler sends requests to the cluster.

``kvorum.v1.Store``, etcd's gRPC and JSON APIs, REST and the dashboard convert their requests and
call a ``Backend``. It applies the node's limits, adds the caller's identity and address, and passes
the request to the user's embedded client. Only reads can bypass that client (see ``local_reads``).
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from typing import Any, Final, Protocol

from kvorum import KvorumError
from kvorum_proto import command_pb2 as wire
from kvorum_proto.kv_pb2 import WatchCreate
from kvorum_server.api.backend.hold import Hold
from kvorum_server.api.backend.limits import PAGE_BYTES, Limits, PageSource
from kvorum_server.api.backend.local_commits import LocalCommits
from kvorum_server.api.backend.local_reads import STALE, WAIT_SECONDS_MAX
from kvorum_server.api.backend.node_client import NodeClient
from kvorum_server.api.backend.origin import on_behalf_of
from kvorum_server.api.backend.request_rules import DEFAULT_SECONDS
from kvorum_server.api.backend.sdk import (
    CommandCall,
    Decoder,
    QueryCall,
    Request,
    Route,
    RoutingTable,
    from_wire,
)
from kvorum_server.api.backend.subscription import (
    EventEncoder,
    Subscriber,
    Subscription,
    has_current_replica,
)
from kvorum_server.api.backend.user_clients import UserClients, key_of
from kvorum_server.api.native.client_streams import ClientStreams
from kvorum_server.api.native.request_streams import RequestStreams
from kvorum_server.api.native.watch_streams import WatchStreams
from kvorum_server.auth.tokens import Identity
from kvorum_server.config.options import Config
from kvorum_server.events import Event
from kvorum_server.multigroup.replica_manager import ReplicaManager
from kvorum_server.storage.engine import Engine
from kvorum_server.transport.call_guard import CallGuard
from kvorum_server.transport.http2.stepper import Pending
from kvorum_server.transport.remote_caller import RemoteCaller

CANCELLED_SECONDS: Final = 2.0
"""How long a cancelled call waits for its response, and so counts as in flight."""

WHOLE_RESULT: Final[dict[str, Decoder[wire.Result]]] = {
    field.name: Decoder(field.name, lambda result: result)
    for field in wire.Result.DESCRIPTOR.fields
}
"""For each kind of request, a decoder that returns the ``Result`` unchanged."""


class NodeParts(Protocol):
    """The parts of ``NodeCore`` that the APIs use."""

    config: Config
    engine: Engine
    manager: ReplicaManager
    clients: ClientStreams
    sessions: RequestStreams
    watches: WatchStreams

    def post(self, event: Event, /) -> None:
        """Queue `event` for the node's next turn."""
        ...


class Sink(Protocol):
    """A response stream with flow control."""

    def can_send(self, size: int) -> bool:
        """Return whether a message of `size` bytes may be queued now."""
        ...

    async def wait_for_capacity(self, size: int) -> None:
        """Wait until a message of `size` bytes may be queued."""
        ...


class ClusterRequest(Pending):
    """A query or command in flight. It replaces the future of ``call``, and so receives the result
    from the client library or from ``LocalReads``.
    """

    def __init__(self, client: NodeClient, deadline_max: float) -> None:
        super().__init__()
        self._client = client
        self.deadline_max = deadline_max
        """How far ``_extend_deadline`` may move the call's deadline."""
        self.call: Request | None = None
        self._outcome: Any = None

    def done(self) -> bool:
        """Return whether the result is no longer needed."""
        return self.is_done

    def set_result(self, outcome: Any, /) -> None:
        """Complete the request with a ``Result`` or a KvorumError."""
        self.call = None
        self._outcome = outcome
        self.complete()

    def set_exception(self, error: KvorumError, /) -> None:
        self.set_result(error)

    def take(self) -> wire.Result:
        """Return the result of the completed request, or raise its error."""
        outcome, self._outcome = self._outcome, None
        if isinstance(outcome, KvorumError):
            raise outcome
        result: wire.Result = outcome
        return result

    def abandon(self) -> bool:
        """Withdraw a write, stop retrying, and return whether the request is finished.

        A request that was sent over a stream stays in flight for up to CANCELLED_SECONDS, so that
        cancelling calls is not a way around the limit on calls in flight.
        """
        call = self.call
        if call is None:
            return True
        # A local read has no carrier. It need not stay in flight, because the replica counts it.
        if call.carriers:
            if isinstance(call, CommandCall):
                self._client.caller.withdraw(call)
            now = asyncio.get_running_loop().time()
            call.deadline = self.deadline_max = min(call.deadline, now + CANCELLED_SECONDS)
            return False
        self._client.caller.give_up(call)
        self.call = None
        self.is_done = True
        return True


class Shared:
    def __init__(self, node: NodeParts, guard: CallGuard, clients: UserClients) -> None:
        self.node = node
        self.guard = guard
        self.clients = clients
        self.limits = Limits(node.config)
        self.commits = LocalCommits(node.manager.replicas, node.post)
        self.loop = asyncio.get_running_loop()
        self._table: RoutingTable | None = None

    def table(self) -> RoutingTable | None:
        """Return the partition table, or None before the node has joined a cluster."""
        if self._table is None and (table := self.node.clients.hello().table).partitions:
            self._table = RoutingTable(table)
        return self._table

    def extend_deadlines(self, group: int, now: float) -> None:
        """Give the requests to `group` more time, because its replicas are busy with a sweep."""
        for client in self.clients.values():
            for call in (*client.reads.pending.values(), *client.caller.dispatcher.pending.calls):
                if call.route.group == group:
                    _extend_deadline(call, now)
            client.reads.keep_history_reads(group, now)

    def extend_waiting_writes(self, now: float) -> None:
        """Give more time to the writes that wait for admission by a leader that serves others."""
        for client in self.clients.values():
            for call in client.caller.dispatcher.pending.calls:
                is_served = now - call.route.responded_at <= WAIT_SECONDS_MAX
                only_waits = call.rejection is None or call.rejection.code == wire.BUSY
                if is_served and only_waits and isinstance(call, CommandCall):
                    _extend_deadline(call, now)


def _extend_deadline(call: Request, now: float) -> None:
    request = call.promise
    if isinstance(request, ClusterRequest):
        extra = min(now + DEFAULT_SECONDS, request.deadline_max) - call.deadline
        if extra > 0:
            call.deadline += extra
            call.timeout += extra


class Backend:
    """Serves the calls of one user on one connection. `origin` names `remote` in the audit log."""

    def __init__(
        self, shared: Shared, remote: RemoteCaller, identity: Identity | None, origin: str
    ) -> None:
        self._shared = shared
        self._manager = shared.node.manager
        self._user = key_of(identity)
        self.remote = remote
        self.connection = remote.address
        self.identity = identity
        self.origin = origin
        self.limits = shared.limits
        self.commits = shared.commits
        self.config = shared.node.config

    def as_user(self, identity: Identity) -> Backend:
        return Backend(self._shared, self.remote, identity, self.origin)

    def check_credentials(self, method: str) -> None:
        """Raise a KvorumError if the caller may no longer use `method`.

        Call this after waiting for the caller. Its token may have become invalid during the wait,
        and requests are forwarded without that token.
        """
        error = self._shared.guard.authorize(method, self.remote, is_recheck=True)
        if error is not None:
            raise from_wire(error)

    # --- Requests ---

    def client(self) -> NodeClient:
        """Return the user's client. It may be closed while idle, except inside :meth:`embedded`."""
        return self._shared.clients.get(self._user, self.identity)

    @contextlib.contextmanager
    def embedded(self) -> Iterator[NodeClient]:
        """Yield the user's client, and add ``self.origin`` to the current task's requests."""
        with self._shared.clients.using(self.identity) as client, on_behalf_of(self.origin):
            yield client

    def admitted(self, size_bytes: int) -> AdmittedCall:
        """Count a request as in flight during an ``async with`` block, or raise Busy."""
        return AdmittedCall(self, size_bytes)

    async def table(self, timeout: float | None) -> RoutingTable:
        table = self._shared.table()
        if table is None:
            with self._shared.clients.using(self.identity) as client:
                table = await client.caller.table("the call", timeout)
        return table

    def leader_route(self, group: int) -> Route | None:
        """Return the route with the last term, revision and commit index that the leader of `group`
        has reported to this user, or None if this node is the leader.
        """
        replica = self._manager.replicas.get(group)
        if replica is not None and replica.is_leader:
            return None
        return self.client().caller.dispatcher.route(group)

    async def query(
        self, group: int, query: wire.Query, timeout: float, timeout_max: float = 0.0
    ) -> wire.Result:
        """Run `query` in `group`, and return its result or raise a KvorumError. A large delete
        extends `timeout` up to `timeout_max`.
        """
        client = self.client()
        now = self._shared.loop.time()
        if self.origin:
            query.origin = self.origin
        route = client.caller.dispatcher.route(group, any_replica=query.consistency == STALE)
        request = ClusterRequest(client, now + timeout_max)
        decoder = WHOLE_RESULT[query.WhichOneof("query")]
        request.call = call = QueryCall(route, query, decoder, request, now + timeout, timeout)
        if not client.reads.serve(call, now):
            client.caller.submit(call)
        await request
        return request.take()

    async def command(
        self,
        group: int,
        batch: wire.CommandBatch,
        timeout: float,
        is_idempotent: bool = False,
        timeout_max: float = 0.0,
    ) -> wire.Result:
        """Apply the only command of `batch` in `group`, and return its result or raise a
        KvorumError. Unless `is_idempotent` is set, a session deduplicates retries.
        """
        client = self.client()
        now = self._shared.loop.time()
        command = batch.submissions[0]
        if self.origin:
            command.origin = self.origin
        route = client.caller.dispatcher.route(group)
        arm = command.WhichOneof("command")
        request = ClusterRequest(client, now + timeout_max)
        call = CommandCall(route, batch, WHOLE_RESULT[arm], request, now + timeout, timeout)
        call.deadline_max = request.deadline_max
        if is_idempotent:
            call.urgent = arm == "lease_keep_alive"
            call.encode_alone(repeatable=True)
        request.call = call
        client.caller.submit(call)
        await request
        return request.take()

    async def read_txn(
        self, group: int, batch: wire.CommandBatch, timeout: float, timeout_max: float = 0.0
    ) -> wire.Result:
        """Run the read-only txn in `batch` as a query."""
        return await self.query(
            group, wire.Query(txn=batch.submissions[0].txn), timeout, timeout_max
        )

    # --- Streams ---

    async def send_pages(
        self,
        pages: AsyncIterator[Any],
        source: PageSource,
        sink: Sink,
        post: Callable[[list[wire.Item]], None],
    ) -> None:
        """Pass each page to `post`. A page is read only when `sink` has capacity for it, so that a
        waiting call holds no page in memory. The pages must be decoded with `WIRE_RANGE`.
        """
        own_slots, node_slots = self.limits.page_slots(self.connection, source)
        while True:
            await sink.wait_for_capacity(PAGE_BYTES)
            async with own_slots, node_slots:
                if sink.can_send(PAGE_BYTES):
                    page = await anext(pages, None)
                    if page is None:
                        return
                    post(page)
                    page.clear()  # the suspended scan still refers to the list

    def count_watches(self, count: int = 1) -> Hold:
        """Count `count` watches during a ``with`` block. Raise Busy above a limit."""
        return self.limits.watches.hold(self.connection, self.limited_user(), count)

    def count_scan(self) -> Hold:
        """Count a scan during a ``with`` block. Raise Busy above a limit."""
        return self.limits.scans.hold(self.connection, self.limited_user())

    def limited_user(self) -> Identity | None:
        """Return the identity for per-user limits, or None for an administrator or without auth."""
        identity = self.identity
        if identity is None or self._shared.guard.is_administrator(identity):
            return None
        return identity

    def has_current_replica(self, group: int) -> bool:
        return has_current_replica(self._manager, group)

    def subscribe(
        self,
        wanted: WatchCreate,
        starts: Mapping[int, int],
        encoder: EventEncoder,
        subscriber: Subscriber,
        on_progress: Callable[[], None] | None = None,
    ) -> Subscription:
        """Return a subscription to `wanted`, to be started with ``attach``. Use it only inside
        :meth:`embedded`, which keeps the client for its relays open.
        """
        wanted.origin = self.origin
        return Subscription(
            subscriber,
            wanted,
            starts,
            encoder=encoder,
            watches=self._shared.node.watches,
            remote=self.remote,
            identity=self.identity,
            caller=self.client().caller,
            on_progress=on_progress,
        )


class AdmittedCall:
    def __init__(self, backend: Backend, size_bytes: int) -> None:
        self._backend = backend
        self._size_bytes = size_bytes

    async def __aenter__(self) -> None:
        backend = self._backend
        await backend.limits.start_call(backend.connection, self._size_bytes, DEFAULT_SECONDS)

    async def __aexit__(self, *_: object) -> None:
        self._backend.limits.end_call(self._backend.connection)
