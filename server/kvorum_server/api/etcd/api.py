"""Collects the services of etcd's API, and connects them to the node's gRPC server."""

from collections.abc import Callable, Mapping
from functools import cache, partial

from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.descriptor_pb2 import ServiceDescriptorProto

from kvorum import KvorumError
from kvorum_proto import etcd_pb2 as etcd
from kvorum_proto.cluster_pb2 import StatusResponse
from kvorum_proto.command_pb2 import NOT_LEADER, Error
from kvorum_server.api.backend.backend import Backend, NodeParts
from kvorum_server.api.backend.backends import Backends
from kvorum_server.api.backend.open_streams import Interrupted
from kvorum_server.api.backend.statuses import INVALID_TOKEN, NO_LEADER, STOPPED, Failure
from kvorum_server.api.etcd.auth import AuthService
from kvorum_server.api.etcd.cluster import ClusterService
from kvorum_server.api.etcd.context import Context, EtcdMethod, Exchange
from kvorum_server.api.etcd.election import ElectionService
from kvorum_server.api.etcd.errors import (
    NOT_JOINED,
    STREAM_NEEDS_LOGIN,
    USER_EMPTY,
    EtcdError,
    failure_of,
    failure_of_rejection,
)
from kvorum_server.api.etcd.keyspace import Keyspace
from kvorum_server.api.etcd.kv import KvService
from kvorum_server.api.etcd.leader_monitor import LeaderMonitor
from kvorum_server.api.etcd.lease import LeaseService
from kvorum_server.api.etcd.lock import LockService
from kvorum_server.api.etcd.maintenance import MaintenanceService
from kvorum_server.api.etcd.rejected_watch import reject_watches
from kvorum_server.api.etcd.wait_queues import WaitQueues
from kvorum_server.api.etcd.watch import WatchService
from kvorum_server.api.native.logins import Logins
from kvorum_server.api.native.reclaim_service import ReclaimService
from kvorum_server.transport.call_guard import CallGuard
from kvorum_server.transport.http2.call import STREAMING, UNARY, Call, CallCounts, CallHandler
from kvorum_server.transport.http2.router import Method, OpenCall
from kvorum_server.transport.http2.task_call import TaskCall, Tasks
from kvorum_server.transport.remote_caller import RemoteCaller

PACKAGES = {"Lock": "v3lockpb", "Election": "v3electionpb"}
DEFAULT_PACKAGE = "etcdserverpb"
WATCH = "etcdserverpb.Watch/Watch"


def descriptor_of(name: str) -> MethodDescriptor:
    """Return the schema of the method `name`, such as ``etcdserverpb.KV/Range``."""
    service, _, method = name.rpartition(".")[2].partition("/")
    descriptor: MethodDescriptor = etcd.DESCRIPTOR.services_by_name[service].methods_by_name[method]
    return descriptor


@cache
def streaming_of(name: str) -> tuple[bool, bool]:
    """Return whether the request and the response of the method `name` are streams."""
    descriptor = descriptor_of(name)
    service = ServiceDescriptorProto()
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
        node: NodeParts,
        backends: Backends,
        *,
        guard: CallGuard,
        logins: Logins,
        tasks: Tasks,
        status: Callable[[], StatusResponse],
        reclaims: ReclaimService,
    ) -> None:
        self._node = node
        self._backends = backends
        self.backend = backends.backend
        self._tasks = tasks
        self._keyspace: Keyspace | None = None
        self._leader: LeaderMonitor | None = None
        kv = KvService(node.config, reclaims)
        lease = LeaseService(node.config, backends.randomness)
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
        self._streams = {name for name in self.methods if streaming_of(name)[1]}
        self.call_counts = {name: CallCounts() for name in self.methods}
        self.grpc_methods = {
            f"/{name}": Method(
                partial(self._bind, name),
                STREAMING if streaming_of(name)[0] else UNARY,
                failure_of_rejection,
                self._open_rejected_watch if name == WATCH else None,
                self.call_counts[name],
            )
            for name in self.methods
        }

    def keyspace(self) -> Keyspace:
        """Return the keyspace, or raise EtcdError if this node cannot serve etcd's API."""
        if self._keyspace is None:
            self._keyspace = Keyspace(self._node.manager, self._node.config.etcd_tag)
            self._leader = LeaderMonitor(self._node.manager, self._keyspace.group)
        return self._keyspace

    @property
    def has_leader(self) -> bool:
        """Whether calls that require a leader are accepted."""
        return self._leader is not None and self._leader.has_leader

    @property
    def unflushed_bytes(self) -> int:
        """The size of the rows that are only in memory, which etcd would count as stored."""
        return self._node.engine.data_size().unflushed_bytes

    def check_leader(self, now: float) -> None:
        """End the streams that require a leader, if this node has had none for longer than a
        failover takes. Call this periodically.
        """
        try:
            self.keyspace()  # creates `_leader`
        except EtcdError:
            return
        assert self._leader is not None
        self._leader.update(now)
        if self._leader.is_cut_off:
            self._backends.streams.end_requiring_leader(self._streams)

    def _context(self, name: str, exchange: Exchange, backend: Backend) -> Context:
        """Raise EtcdError if the call requires a leader and this node has none."""
        if self._node.manager.bootstrap is None and self._resumes_stream(name):
            raise EtcdError(NOT_JOINED)
        context = Context(exchange, backend, self.keyspace())
        leader = self._leader
        if not backend.remote.requires_leader or leader is None or leader.has_leader:
            return context
        # The clients of a failed leader resume their streams here during the election.
        if self._resumes_stream(name) and not leader.is_cut_off:
            return context
        raise EtcdError(NO_LEADER)

    def _resumes_stream(self, name: str) -> bool:
        """Return whether etcd's Go client calls the method `name` to resume a stream.

        That client logs in first, and gives up its watches if either call fails with `NO_LEADER`.
        """
        return name in self._streams or name.endswith("/Authenticate")

    async def serve(self, name: str, exchange: Exchange, backend: Backend) -> Failure | None:
        """Serve one authorized call of the method `name` in the current task. Return the error to
        send, or None.
        """
        method = self.methods[name]
        try:
            context = self._context(name, exchange, backend)
            with backend.embedded():
                if method.is_endless:
                    serve = partial(method.serve, context)
                    streams = self._backends.streams
                    await streams.run_endless(name, backend.remote, backend.identity, serve)
                else:
                    await method.serve(context)
        except Interrupted as ending:
            return _interruption(name, backend, ending.error)
        except KvorumError as error:
            return _for_method(name, failure_of(error))
        return None

    async def _serve_in_task(self, name: str, backend: Backend, call: TaskCall) -> None:
        if failure := await self.serve(name, call, backend):
            call.call.finish(failure.status, failure.message)

    async def _serve_stepped(self, name: str, backend: Backend, call: TaskCall) -> None:
        """Like :meth:`_serve_in_task`, but without a task (``transport/http2/stepper.py``)."""
        method = self.methods[name]
        try:
            context = self._context(name, call, backend)
            if method.is_endless:
                end = partial(_interrupt, name, backend, call)
                streams = self._backends.streams
                with streams.hold(name, backend.remote, backend.identity, end, is_endless=True):
                    await method.serve(context)
            else:
                await method.serve(context)
        except KvorumError as error:
            failure = _for_method(name, failure_of(error))
            call.call.finish(failure.status, failure.message)

    def _bind(self, name: str, caller: RemoteCaller) -> OpenCall:
        is_stepped = self.methods[name].is_stepped
        tasks = self._tasks
        serve = self._serve_stepped if is_stepped else self._serve_in_task
        run = partial(serve, name, self.backend(caller))

        def open_call(call: Call) -> CallHandler:
            return TaskCall(call, caller, run, tasks, is_stepped)

        return open_call

    def _open_rejected_watch(
        self, caller: RemoteCaller, call: Call, user_agent: bytes
    ) -> CallHandler:
        return TaskCall(call, caller, partial(self._reject_watch, user_agent), self._tasks)

    async def _reject_watch(self, user_agent: bytes, call: TaskCall) -> None:
        try:
            failure = await reject_watches(call, self.keyspace(), user_agent)
        except EtcdError:
            failure = INVALID_TOKEN
        call.call.finish(failure.status, failure.message)


def _interrupt(name: str, backend: Backend, call: TaskCall, error: Error | None) -> None:
    failure = _interruption(name, backend, error)
    call.interrupt(failure.status, failure.message, ())


def _interruption(name: str, backend: Backend, error: Error | None) -> Failure:
    """Return the failure of a call that lost its authorization, its leader or its node."""
    if error is None:
        return STOPPED
    if error.code == NOT_LEADER:
        return NO_LEADER
    return _for_method(name, failure_of_rejection(error, backend.remote))


def _for_method(name: str, failure: Failure) -> Failure:
    """Return `failure`, but report bad credentials on a request stream as UNAVAILABLE."""
    # etcd never ends a stream whose token is revoked, so its Go client does not expect such an
    # error. That client gives up its watches on any status but UNAVAILABLE. After UNAVAILABLE, it
    # logs in again and resumes them.
    if failure in (INVALID_TOKEN, USER_EMPTY) and streaming_of(name)[0]:
        return STREAM_NEEDS_LOGIN
    return failure
