"""Registers the node's services with the frame listener and the gRPC server.

One address serves frames, gRPC and HTTP/1.1 (``transport/listener.py``). gRPC passes messages
through as bytes, so each is parsed once, by its handler. The standard health and reflection
services support load balancers and ``grpcurl``. Reflection omits the internal peer service.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Protocol, TypeAlias

import grpc
import grpc.aio
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from grpc_health.v1._async import HealthServicer
from grpc_reflection.v1alpha import reflection

from kvorum_proto import auth_pb2, cluster_pb2, kv_pb2, store_pb2
from kvorum_proto.net.certificate_names import parse_san_patterns
from kvorum_proto.net.tls import Tls
from kvorum_server.clients.backup_service import BackupService
from kvorum_server.clients.client_calls import ClientCalls
from kvorum_server.clients.cluster_calls import ClusterCalls
from kvorum_server.clients.logins import Logins
from kvorum_server.config import Config
from kvorum_server.peers.peer_connections import EXCHANGE, PeerConnections
from kvorum_server.peers.peer_frames import PEER_MESSAGE_BYTES_MAX
from kvorum_server.transport.call_guard import Refuse
from kvorum_server.transport.context import GrpcContext, ServicerContext
from kvorum_server.transport.framed_calls import Handler
from kvorum_server.transport.grpc_calls import CallerInterceptor
from kvorum_server.transport.grpc_proxy import GRPC_SOCKET
from kvorum_server.transport.listener import Listener, PortInUse
from kvorum_server.transport.remote_caller import RemoteCaller
from kvorum_server.transport.socket_directory import SocketDirectory
from kvorum_server.transport.tls_policy import PlainHosts, TlsPolicy

SERVER_OPTIONS = (
    ("grpc.so_reuseport", 0),
    ("grpc.max_receive_message_length", PEER_MESSAGE_BYTES_MAX),
    ("grpc.max_send_message_length", PEER_MESSAGE_BYTES_MAX),
    # Clients ping every few seconds, which gRPC's defaults would treat as abuse.
    ("grpc.http2.min_ping_interval_without_data_ms", 500),
    ("grpc.http2.max_ping_strikes", 0),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    # With the default limits, gRPC cancels a burst of calls before we can return a useful error.
    ("grpc.server.max_pending_requests", 16_384),
    ("grpc.server.max_pending_requests_hard_limit", 32_768),
)

SERVICES = tuple(
    service.full_name
    for file in (store_pb2, kv_pb2, cluster_pb2, auth_pb2)
    for service in file.DESCRIPTOR.services_by_name.values()
)

Answering: TypeAlias = Callable[[bytes, ServicerContext], Awaitable[bytes]]
Streaming: TypeAlias = Callable[[bytes, ServicerContext], Awaitable[None]]


class HttpSide(Protocol):
    """The HTTP/1.1 server."""

    def protocol(self) -> asyncio.Protocol:
        """Return the protocol for a new connection."""
        ...

    async def close(self) -> None:
        """Close all connections."""
        ...


class GrpcOnly(Protocol):
    """The handlers of ``kvorum.v1.Store`` by method, which are available only over gRPC."""

    answers: dict[str, Callable[[bytes, GrpcContext], Awaitable[bytes]]]
    downloads: dict[str, Callable[[bytes, GrpcContext], Awaitable[None]]]


class Server:
    """Serves all protocols from :meth:`start` until :meth:`stop`."""

    def __init__(
        self,
        config: Config,
        clients: ClientCalls,
        cluster: ClusterCalls,
        peers: PeerConnections,
        backups: BackupService,
        http: HttpSide,
        store: GrpcOnly,
        fail: Callable[[BaseException], None],
        logins: Logins,
        refuse: Refuse,
        tls: Tls | None = None,
        plain_hosts: PlainHosts | None = None,
        is_revoked: Callable[[str], bool] = lambda _: False,
        rejected: Callable[[RemoteCaller, str, str], object] = lambda caller, method, reason: None,
    ) -> None:
        self._config = config
        self._http = http
        self._fail = fail
        self._streams: dict[str, Handler] = {
            "KV/Session": clients.session,
            "KV/Watch": clients.watch,
        }
        self._answers: dict[str, Answering] = {
            "KV/Execute": clients.execute,
            "Cluster/Status": cluster.status,
            "Cluster/TransferLeadership": cluster.transfer,
            "Cluster/CompareStates": cluster.compare,
            "Auth/Login": logins.login,
            "Auth/WhoAmI": logins.who_am_i,
        }
        self._downloads: dict[str, Streaming] = {"Cluster/Backup": backups.serve}
        self._store = store
        self._exchange = peers.accept
        self._sockets = SocketDirectory()
        self._listener = self._make_listener(tls, refuse, plain_hosts, is_revoked, rejected)
        self._grpc = grpc.aio.server(
            options=SERVER_OPTIONS,
            interceptors=[CallerInterceptor(self._listener.connection, refuse)],
        )
        self._health = HealthServicer()
        self._is_serving = False
        self._health_changed = asyncio.Event()
        self._health_task: asyncio.Task[None]

    async def start(self) -> None:
        """Start serving. Raise PortInUse if the listen address cannot be bound."""
        self._register_grpc_handlers()
        self._register_standard_services()
        self._grpc.add_insecure_port(f"unix:{self._sockets.socket(GRPC_SOCKET)}")
        await self._publish_health()
        await self._grpc.start()
        try:
            await self._listener.start(self._config.listen)
        except PortInUse:
            await self._grpc.stop(None)
            self._sockets.close()
            raise
        self._health_task = asyncio.create_task(self._publish_health_changes())

    def _make_listener(
        self,
        tls: Tls | None,
        refuse: Refuse,
        plain_hosts: PlainHosts | None,
        is_revoked: Callable[[str], bool],
        rejected: Callable[[RemoteCaller, str, str], object],
    ) -> Listener:
        handlers: dict[str, Handler] = {
            **self._streams,
            **{name: answering(handler) for name, handler in self._answers.items()},
            **{name: streaming(handler) for name, handler in self._downloads.items()},
            EXCHANGE: self._exchange,
        }
        return Listener(
            handlers,
            sockets=self._sockets,
            http=self._http.protocol,
            frame_bytes_max=PEER_MESSAGE_BYTES_MAX,
            fail=self._fail,
            tls=tls,
            refuse=refuse,
            admission=TlsPolicy(
                speaks_tls=tls is not None,
                takes_plain=self._config.tls_plain == "accepted",
                wants_certificate=self._config.tls_client_certificates == "required",
                plain_hosts=plain_hosts,
                user_sans=parse_san_patterns(self._config.tls_user_san),
                is_revoked=is_revoked,
                rejected=rejected,
            ),
        )

    def close_revoked(self) -> None:
        """Abort the accepted connections whose certificates are revoked."""
        self._listener.close_revoked()

    def set_serving(self, is_serving: bool) -> None:
        """Set the status that the health service returns and sends to its watchers."""
        if is_serving != self._is_serving:
            self._is_serving = is_serving
            self._health_changed.set()

    async def stop(self, grace_seconds: float) -> None:
        """Close all connections."""
        self._listener.stop_accepting()
        self._health_task.cancel()
        await self._http.close()
        await self._health.enter_graceful_shutdown()
        await self._grpc.stop(grace_seconds)
        await self._listener.close()
        self._sockets.close()

    def _register_grpc_handlers(self) -> None:
        methods: dict[str, dict[str, grpc.RpcMethodHandler[bytes, bytes]]] = {}
        for handlers, make in (
            (self._streams, grpc.stream_stream_rpc_method_handler),
            ({EXCHANGE: self._exchange}, grpc.stream_stream_rpc_method_handler),
            (self._answers, grpc.unary_unary_rpc_method_handler),
            (self._downloads, grpc.unary_stream_rpc_method_handler),
            (self._store.answers, grpc.unary_unary_rpc_method_handler),
            (self._store.downloads, grpc.unary_stream_rpc_method_handler),
        ):
            for name, handler in handlers.items():
                service, _, method = name.partition("/")
                methods.setdefault(service, {})[method] = make(handler)
        self._grpc.add_generic_rpc_handlers(
            [
                grpc.method_handlers_generic_handler(f"kvorum.v1.{service}", handlers)
                for service, handlers in methods.items()
            ]
        )

    def _register_standard_services(self) -> None:
        """Register the health and reflection services."""
        health_pb2_grpc.add_HealthServicer_to_server(self._health, self._grpc)
        reflection.enable_server_reflection(
            (*SERVICES, health.SERVICE_NAME, reflection.SERVICE_NAME), self._grpc
        )

    async def _publish_health_changes(self) -> None:
        while await self._health_changed.wait():
            self._health_changed.clear()
            await self._publish_health()

    async def _publish_health(self) -> None:
        known = health_pb2.HealthCheckResponse
        status = known.SERVING if self._is_serving else known.NOT_SERVING
        for name in ("", *SERVICES):
            await self._health.set(name, status)


def answering(handler: Answering) -> Handler:
    """Adapt a unary handler to the stream interface."""

    async def handle(_: None, context: ServicerContext) -> None:
        request = await context.read()
        if isinstance(request, bytes):
            await context.write(await handler(request, context))

    return handle


def streaming(handler: Streaming) -> Handler:
    """Adapt a server-streaming handler to the stream interface."""

    async def handle(_: None, context: ServicerContext) -> None:
        request = await context.read()
        if isinstance(request, bytes):
            await handler(request, context)

    return handle
