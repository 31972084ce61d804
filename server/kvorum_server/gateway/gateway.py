"""Serves callers that do not know about leaders, partitions or sessions.

Such callers connect to any node, through a load balancer, from a browser, or from a language
without a client library. The node routes and retries their requests with the regular client
library.

Requests for the node's own replicas stay inside the process. Requests for another node are sent
over one stream per user account.
"""

import contextlib
import dataclasses
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Protocol

from kvorum import AsyncClient, ClientClosed, KvorumError
from kvorum._io.channel import Dialled
from kvorum_proto.command_pb2 import Error, ErrorCode
from kvorum_proto.net.certificate_names import Names
from kvorum_proto.wire.stream import StreamBroken
from kvorum_server.auth.tokens import Identity
from kvorum_server.clients.client_streams import ClientStreams
from kvorum_server.clients.request_streams import RequestStreams
from kvorum_server.clients.watch_streams import WatchStreams
from kvorum_server.config import Config
from kvorum_server.events import Event
from kvorum_server.gateway.direct_calls import GetCall, Requester, WriteCall
from kvorum_server.gateway.limits import Limits
from kvorum_server.gateway.local_requests import LocalRequests
from kvorum_server.gateway.local_stream import LocalStream
from kvorum_server.gateway.node_client import NodeClient
from kvorum_server.gateway.open_streams import OpenStreams
from kvorum_server.gateway.origin import ORIGIN_LEVEL, format_origin, on_behalf_of
from kvorum_server.gateway.requests import WRITE_METHODS
from kvorum_server.gateway.statuses import grpc_failure_of
from kvorum_server.gateway.store import LEASE_METHODS, Serve, Streams, serve_lease_call
from kvorum_server.gateway.user_clients import UserClients
from kvorum_server.initial_cluster import is_wildcard, split_address
from kvorum_server.multigroup.replica_manager import ReplicaManager
from kvorum_server.transport.call_guard import CallGuard, status_of
from kvorum_server.transport.http2.call import Call, CallHandler
from kvorum_server.transport.http2.router import Method, OpenCall
from kvorum_server.transport.http2.task_call import TaskCall, Tasks
from kvorum_server.transport.remote_caller import RemoteCaller
from kvorum_server.transport.status import ERROR_KEY

SERVICE = "/kvorum.v1.Store/"
SESSION = "KV/Session"
WATCH = "KV/Watch"


class LocalNode(Protocol):
    """The interface through which the gRPC key-value API (``kvorum.v1.Store``) uses the node in
    this process. ``NodeCore`` implements it.
    """

    config: Config
    manager: ReplicaManager
    clients: ClientStreams
    sessions: RequestStreams
    watches: WatchStreams

    def post(self, event: Event, /) -> None:
        """Queue `event` for the node to process in its next batch of events."""
        ...


class DialNode(Protocol):
    """A function that opens a stream to the node at `address` and calls the RPC `method` there.

    See ``NodeDialler.open`` for details.
    """

    def __call__(self, address: str, method: str, *, token: str) -> Awaitable[Dialled]: ...


class Gateway:
    """Serves the ``kvorum.v1.Store`` gRPC API on one node, for programs that do not use the client
    library. ``methods`` maps each gRPC path to its method.
    """

    def __init__(
        self,
        node: LocalNode,
        *,
        guard: CallGuard,
        dial: DialNode,
        tasks: Tasks,
        randomness: random.Random | None = None,
    ) -> None:
        self._node = node
        self._address = reachable(node.config.listen)
        self._guard = guard
        self._dial_node = dial
        self._tasks = tasks
        self._randomness = randomness or random.SystemRandom()
        self._clients = UserClients(self._create_client)
        has_tls = bool(node.config.tls_certificate)
        names = Names(node=node.config.name if has_tls else "")
        self._own_caller = RemoteCaller(self._address, has_tls, names)
        """This node's own address and TLS identity. They identify the sender of the in-process
        requests that this node makes to itself.
        """
        self._local = LocalRequests(node.manager, node.clients, node.sessions, self._own_caller)
        self._limits = Limits(node.config)
        self.streams = OpenStreams(guard)
        node.watches.revalidate_subscribers = self.streams.check_credentials
        streams = Streams(node.watches, node.manager, node.config)
        handlers: dict[str, Callable[..., CallHandler]] = {
            "Get": GetCall,
            **{name: partial(WriteCall, method) for name, method in WRITE_METHODS.items()},
        }
        served: dict[str, Serve] = {
            "Scan": partial(self._serve_stream, "Scan", streams.scan),
            "Watch": partial(self._serve_stream, "Watch", streams.watch),
            **{name: partial(serve_lease_call, name) for name in LEASE_METHODS},
        }
        self.methods = {
            **{SERVICE + name: Method(partial(self._bind, one)) for name, one in handlers.items()},
            **{
                SERVICE + name: Method(partial(self._bind_task, one))
                for name, one in served.items()
            },
        }

    @contextlib.asynccontextmanager
    async def client(self, caller: RemoteCaller) -> AsyncIterator[AsyncClient]:
        """Yield an ``AsyncClient`` that sends requests with the permissions of the remote user
        `caller`. All calls of that user share the client.

        If the node is stopping, entering the ``async with`` block may raise ClientClosed. So may
        requests made inside the block.
        """
        identity = self._guard.identity(caller)
        with self._clients.using(identity) as client, on_behalf_of(self._origin(caller)):
            yield client

    @contextlib.asynccontextmanager
    async def watching_client(self, caller: RemoteCaller) -> AsyncIterator[AsyncClient]:
        """Yield a temporary ``AsyncClient`` that watches keys on behalf of the remote user
        `caller`, with that user's permissions. The client is closed when the ``async with`` block
        ends.

        For all requests other than watches, use :meth:`client`.
        """
        # The shared client of `client()` is not used here. Its watches are the fallback for an
        # unusable local replica, so it never opens a watch stream to this node.
        client = self._create_client(self._guard.identity(caller), local_methods=(SESSION, WATCH))
        try:
            with on_behalf_of(self._origin(caller)):
                yield client
        finally:
            await client.close()

    def begin_shutdown(self) -> None:
        """End all watches, because they would never finish. Callers resume on another node."""
        self.streams.begin_shutdown()

    async def close(self) -> None:
        """End all ``kvorum.v1.Store`` calls, and close the internal clients that served them."""
        self.streams.close()
        self._local.close()
        await self._clients.close()

    # --- Clients ---

    def _create_client(
        self, identity: Identity | None, local_methods: tuple[str, ...] = (SESSION,)
    ) -> NodeClient:
        async def dial(address: str, method: str) -> Dialled:
            # The token is issued for each connection, because the signing key may have changed.
            token = self._guard.token(client.user)
            if address in (self._address, self._node.clients.hello().address):
                if method in local_methods:
                    return self._open_local_stream(method, token)
                if method == WATCH:
                    raise StreamBroken(
                        "this node has no usable replica of the watched partition at the moment; "
                        "start the watch on another node"
                    )
            return await self._dial_node(address, method, token=token)

        client = NodeClient(self._address, dial, identity, self._randomness)
        return client

    def _open_local_stream(self, method: str, token: str) -> LocalStream:
        caller = dataclasses.replace(self._own_caller, token=token)
        if error := self._guard.authorize(method, caller):
            raise StreamBroken(error.message)
        streams = self._node.sessions if method == SESSION else self._node.watches
        return LocalStream(streams.open(caller))

    def _origin(self, caller: RemoteCaller) -> str:
        return format_origin(caller) if self._level() >= ORIGIN_LEVEL else ""

    def _level(self) -> int:
        return self._node.manager.directory.level

    # --- Calls ---

    def requester(self, caller: RemoteCaller) -> Requester:
        """Return the context for serving an authorized client's calls. The context holds the user's
        identity and the node's shared resources, such as its request limits.
        """
        # A command's origin is stored in the log, so it is omitted where nothing can use it.
        may_be_audited = self._own_caller.is_encrypted or bool(self._node.config.audit_log)
        return Requester(
            caller.address,
            self._guard.identity(caller),
            self._origin(caller) if may_be_audited else "",
            clients=self._clients,
            local=self._local,
            limits=self._limits,
            tasks=self._tasks,
            level=self._level,
            recheck=lambda method: self._guard.authorize(method, caller, True),
        )

    def _bind(self, handler: Callable[..., CallHandler], caller: RemoteCaller) -> OpenCall:
        return partial(handler, self.requester(caller))

    def _bind_task(self, serve: Serve, caller: RemoteCaller) -> OpenCall:
        run = partial(self._run, serve, self.requester(caller))

        def open_call(call: Call) -> CallHandler:
            return TaskCall(call, caller, run, self._tasks)

        return open_call

    async def _run(self, serve: Serve, requester: Requester, context: TaskCall) -> None:
        message = await context.read()
        assert message is not None, "a unary request has a message"
        try:
            with self._clients.using(requester.identity) as client, on_behalf_of(requester.origin):
                await serve(requester, client, message, context)
        except KvorumError as error:
            await context.abort(*grpc_failure_of(error))

    async def _serve_stream(
        self,
        method: str,
        serve: Serve,
        requester: Requester,
        client: NodeClient,
        message: bytes,
        context: TaskCall,
    ) -> None:
        """Run the handler `serve` for a streaming gRPC call. Interrupt the call if the caller's
        credentials become invalid.
        """

        def interrupt(error: Error | None) -> None:
            if error is None:
                context.interrupt(*grpc_failure_of(ClientClosed()))
            else:
                code = (ERROR_KEY, ErrorCode.Name(error.code))
                context.interrupt(status_of(error), error.message, [code])

        caller, identity, is_endless = context.caller, requester.identity, method == "Watch"
        with self.streams.hold(
            f"Store/{method}", caller, identity, interrupt, is_endless=is_endless
        ):
            await serve(requester, client, message, context)


def reachable(listen: str) -> str:
    """Return the address at which a node that listens on `listen` can connect to itself. A wildcard
    host is replaced by the loopback address.

    >>> reachable("0.0.0.0:7400"), reachable("[::]:7400"), reachable("10.0.0.1:7400")
    ('127.0.0.1:7400', '[::1]:7400', '10.0.0.1:7400')
    """
    if not is_wildcard(listen):
        return listen
    host, port = split_address(listen)
    return f"[::1]:{port}" if ":" in host else f"127.0.0.1:{port}"
