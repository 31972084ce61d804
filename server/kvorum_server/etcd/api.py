"""Collects the services of etcd's API, and connects them to the node's gRPC server."""

from collections.abc import Callable, Mapping
from functools import partial

from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.descriptor_pb2 import ServiceDescriptorProto

from kvorum import KvorumError
from kvorum_proto import etcd_pb2 as etcd
from kvorum_proto.cluster_pb2 import StatusResponse
from kvorum_server.clients.logins import Logins
from kvorum_server.clients.reclaim_service import ReclaimService
from kvorum_server.etcd.auth import AuthService
from kvorum_server.etcd.cluster import ClusterService
from kvorum_server.etcd.context import Context, EtcdMethod, Exchange
from kvorum_server.etcd.direct_calls import Binding, RangeCall, WriteCall
from kvorum_server.etcd.election import ElectionService
from kvorum_server.etcd.errors import (
    INVALID_TOKEN,
    STOPPED,
    STREAM_NEEDS_LOGIN,
    USER_EMPTY,
    EtcdError,
    Failure,
    failure_of,
    failure_of_rejection,
)
from kvorum_server.etcd.keyspace import Keyspace
from kvorum_server.etcd.kv import KvService
from kvorum_server.etcd.lease import LeaseService
from kvorum_server.etcd.lock import LockService
from kvorum_server.etcd.maintenance import MaintenanceService
from kvorum_server.etcd.wait_queues import WaitQueues
from kvorum_server.etcd.watch import WatchService
from kvorum_server.gateway.direct_calls import Requester
from kvorum_server.gateway.gateway import Gateway, LocalNode
from kvorum_server.gateway.open_streams import Interrupted
from kvorum_server.gateway.origin import on_behalf_of
from kvorum_server.transport.call_guard import CallGuard
from kvorum_server.transport.http2.call import STREAMING, UNARY, Call, CallHandler
from kvorum_server.transport.http2.router import Method, OpenCall
from kvorum_server.transport.http2.task_call import TaskCall, Tasks
from kvorum_server.transport.remote_caller import RemoteCaller

PACKAGES = {"Lock": "v3lockpb", "Election": "v3electionpb"}
DEFAULT_PACKAGE = "etcdserverpb"

DIRECT_CALLS: Mapping[str, Callable[[Binding, Call], CallHandler]] = {
    "etcdserverpb.KV/Range": RangeCall,
    "etcdserverpb.KV/Put": partial(WriteCall, False),
    "etcdserverpb.KV/Txn": partial(WriteCall, True),
}


def descriptor_of(name: str) -> MethodDescriptor:
    """Return the schema of the method `name`, such as ``etcdserverpb.KV/Range``."""
    service, _, method = name.rpartition(".")[2].partition("/")
    descriptor: MethodDescriptor = etcd.DESCRIPTOR.services_by_name[service].methods_by_name[method]
    return descriptor


def streaming_of(name: str) -> tuple[bool, bool]:
    """Return whether the request and the response of the method `name` are streams."""
    descriptor, service = descriptor_of(name), ServiceDescriptorProto()
    descriptor.containing_service.CopyToProto(service)
    method = service.method[descriptor.index]
    return method.client_streaming, method.server_streaming


class EtcdApi:
    """Serves etcd's API on one node.

    The ``methods`` attribute maps names such as ``etcdserverpb.KV/Range`` to their implementations.
    ``grpc_methods`` offers the methods to the gRPC server, keyed by request path.
    """

    def __init__(
        self,
        node: LocalNode,
        gateway: Gateway,
        *,
        guard: CallGuard,
        logins: Logins,
        tasks: Tasks,
        status: Callable[[], StatusResponse],
        reclaims: ReclaimService,
    ) -> None:
        self._node = node
        self._gateway = gateway
        self._tasks = tasks
        self._keyspace: Keyspace | None = None
        kv, lease = KvService(node.config, reclaims), LeaseService(node.config)
        queues = WaitQueues(node, kv, lease)
        services: dict[str, Mapping[str, EtcdMethod]] = {
            "KV": kv.methods,
            "Watch": WatchService(node).methods,
            "Lease": lease.methods,
            "Lock": LockService(kv, queues).methods,
            "Election": ElectionService(kv, queues).methods,
            "Cluster": ClusterService(node, guard).methods,
            "Auth": AuthService(node.manager, logins, guard).methods,
            "Maintenance": MaintenanceService(node, status, reclaims).methods,
        }
        self.methods = {
            f"{PACKAGES.get(service, DEFAULT_PACKAGE)}.{service}/{name}": method
            for service, methods in services.items()
            for name, method in methods.items()
        }
        self.grpc_methods = {
            f"/{name}": Method(
                partial(self._bind, name),
                STREAMING if streaming_of(name)[0] else UNARY,
                failure_of_rejection,
            )
            for name in self.methods
        }

    def keyspace(self) -> Keyspace:
        """Return the ``Keyspace``, which maps etcd's keys to kvorum's stored keys. Raise EtcdError
        if this node cannot serve etcd's API.
        """
        if self._keyspace is None:
            self._keyspace = Keyspace(self._node.manager, self._node.config.etcd_tag)
        return self._keyspace

    async def serve(
        self, name: str, exchange: Exchange, requester: Requester | None = None
    ) -> Failure | None:
        """Serve one call of the etcd API method `name`. The client must already be authorized to
        call that method.

        Return None if the call succeeded, and otherwise the error to send.
        """
        method, requester = (
            self.methods[name],
            requester or self._gateway.requester(exchange.caller),
        )
        try:
            keyspace = self.keyspace()
            with (
                requester.clients.using(requester.identity) as client,
                on_behalf_of(requester.origin),
            ):
                context = Context(exchange, requester, client, keyspace)
                if not method.is_endless:
                    await method.serve(context)
                    return None
                failure = await self._serve_endless(name, method, context)
        except KvorumError as error:
            failure = failure_of(error)
        # etcd's Go client gives up its watches on any status but UNAVAILABLE, because etcd does
        # not end a stream whose token has expired. The client logs in again when it resumes.
        if failure in (INVALID_TOKEN, USER_EMPTY) and streaming_of(name)[0]:
            return STREAM_NEEDS_LOGIN
        return failure

    async def _serve_endless(
        self, name: str, method: EtcdMethod, context: Context
    ) -> Failure | None:
        """Run the handler of a gRPC call that may last indefinitely, such as a watch.

        Return None if the handler finishes. If the node stops or the client's credentials become
        invalid, cancel the handler and return the error for the client.
        """
        caller, identity = context.exchange.caller, context.requester.identity
        try:
            serve = partial(method.serve, context)
            await self._gateway.streams.run_endless(name, caller, identity, serve)
        except Interrupted as ending:
            return STOPPED if ending.error is None else failure_of_rejection(ending.error, caller)
        return None

    def _bind(self, name: str, caller: RemoteCaller) -> OpenCall:
        requester = self._gateway.requester(caller)

        async def run(call: TaskCall) -> None:
            if failure := await self.serve(name, call, requester):
                await call.abort(*failure)

        def open_task(call: Call) -> CallHandler:
            return TaskCall(call, caller, run, self._tasks)

        if name not in DIRECT_CALLS:
            return open_task
        try:
            return partial(DIRECT_CALLS[name], Binding(requester, self.keyspace(), open_task))
        except EtcdError:  # the task reports it
            return open_task
