"""etcd's JSON gateway: its API as ``POST /v3/...``, and ``/version`` and ``/health``."""

import contextlib
import dataclasses
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from http import HTTPStatus
from typing import Final

from aiohttp import web

from kvorum import Busy
from kvorum_proto import etcd_pb2 as etcd
from kvorum_server.api.backend.backend import Backend
from kvorum_server.api.backend.statuses import STOPPED
from kvorum_server.api.etcd.api import EtcdApi, descriptor_of, streaming_of
from kvorum_server.api.etcd.context import minor_version
from kvorum_server.api.etcd.errors import (
    EtcdError,
    failure_of,
    failure_of_rejection,
    kvorum_failure,
)
from kvorum_server.api.etcd.json_exchange import (
    JsonExchange,
    Signature,
    error_response,
    json_response,
)
from kvorum_server.api.http.api_calls import ApiCalls
from kvorum_server.api.http.origins import ForbiddenOrigin, check_origin, origin_to_check
from kvorum_server.api.http.requests import connection_of
from kvorum_server.config.options import Config
from kvorum_server.transport.call_guard import CallGuard, NoLogin, requirement_of
from kvorum_server.transport.paced_task import Paced
from kvorum_server.transport.pacing import Lane
from kvorum_server.transport.remote_caller import RemoteCaller, token_in
from kvorum_server.transport.status import Status

PREFIXES: Final = ("/v3/", "/v3beta/")
PATHS: Final[Mapping[str, str]] = {
    "kv/range": "etcdserverpb.KV/Range",
    "kv/put": "etcdserverpb.KV/Put",
    "kv/deleterange": "etcdserverpb.KV/DeleteRange",
    "kv/txn": "etcdserverpb.KV/Txn",
    "kv/compaction": "etcdserverpb.KV/Compact",
    "watch": "etcdserverpb.Watch/Watch",
    "lease/grant": "etcdserverpb.Lease/LeaseGrant",
    "lease/revoke": "etcdserverpb.Lease/LeaseRevoke",
    "lease/keepalive": "etcdserverpb.Lease/LeaseKeepAlive",
    "lease/timetolive": "etcdserverpb.Lease/LeaseTimeToLive",
    "lease/leases": "etcdserverpb.Lease/LeaseLeases",
    "kv/lease/revoke": "etcdserverpb.Lease/LeaseRevoke",
    "kv/lease/timetolive": "etcdserverpb.Lease/LeaseTimeToLive",
    "kv/lease/leases": "etcdserverpb.Lease/LeaseLeases",
    "cluster/member/add": "etcdserverpb.Cluster/MemberAdd",
    "cluster/member/remove": "etcdserverpb.Cluster/MemberRemove",
    "cluster/member/update": "etcdserverpb.Cluster/MemberUpdate",
    "cluster/member/list": "etcdserverpb.Cluster/MemberList",
    "cluster/member/promote": "etcdserverpb.Cluster/MemberPromote",
    "maintenance/alarm": "etcdserverpb.Maintenance/Alarm",
    "maintenance/status": "etcdserverpb.Maintenance/Status",
    "maintenance/defragment": "etcdserverpb.Maintenance/Defragment",
    "maintenance/hash": "etcdserverpb.Maintenance/Hash",
    "maintenance/hashkv": "etcdserverpb.Maintenance/HashKV",
    "maintenance/snapshot": "etcdserverpb.Maintenance/Snapshot",
    "maintenance/transfer-leadership": "etcdserverpb.Maintenance/MoveLeader",
    "maintenance/downgrade": "etcdserverpb.Maintenance/Downgrade",
    "auth/enable": "etcdserverpb.Auth/AuthEnable",
    "auth/disable": "etcdserverpb.Auth/AuthDisable",
    "auth/status": "etcdserverpb.Auth/AuthStatus",
    "auth/authenticate": "etcdserverpb.Auth/Authenticate",
    "auth/user/add": "etcdserverpb.Auth/UserAdd",
    "auth/user/get": "etcdserverpb.Auth/UserGet",
    "auth/user/list": "etcdserverpb.Auth/UserList",
    "auth/user/delete": "etcdserverpb.Auth/UserDelete",
    "auth/user/changepw": "etcdserverpb.Auth/UserChangePassword",
    "auth/user/grant": "etcdserverpb.Auth/UserGrantRole",
    "auth/user/revoke": "etcdserverpb.Auth/UserRevokeRole",
    "auth/role/add": "etcdserverpb.Auth/RoleAdd",
    "auth/role/get": "etcdserverpb.Auth/RoleGet",
    "auth/role/list": "etcdserverpb.Auth/RoleList",
    "auth/role/delete": "etcdserverpb.Auth/RoleDelete",
    "auth/role/grant": "etcdserverpb.Auth/RoleGrantPermission",
    "auth/role/revoke": "etcdserverpb.Auth/RoleRevokePermission",
    "lock/lock": "v3lockpb.Lock/Lock",
    "lock/unlock": "v3lockpb.Lock/Unlock",
    "election/campaign": "v3electionpb.Election/Campaign",
    "election/proclaim": "v3electionpb.Election/Proclaim",
    "election/leader": "v3electionpb.Election/Leader",
    "election/observe": "v3electionpb.Election/Observe",
    "election/resign": "v3electionpb.Election/Resign",
}
KEEP_ALIVE: Final = PATHS["lease/keepalive"]

JSON_OVERHEAD_BYTES: Final = 64 << 10
"""The allowance for field names and whitespace in the size limit of a request."""


class JsonGateway:
    """Serves etcd's API as JSON over HTTP, and authorizes each request.

    `unready_reason` returns the failure that ``/health`` reports, or an empty string. `hosts`
    returns the host names that are allowed in the Host header of a browser's request.
    """

    def __init__(
        self,
        api: EtcdApi,
        config: Config,
        *,
        calls: ApiCalls,
        guard: CallGuard,
        unready_reason: Callable[[], str],
        hosts: Callable[[], Iterable[str]],
    ) -> None:
        self._api = api
        self._config = config
        self._guard = guard
        self._unready_reason = unready_reason
        self._hosts = hosts
        self._calls = calls
        self._lanes = {name: Lane(calls.pacer) for name in api.methods}

    def routes(self) -> list[web.RouteDef]:
        calls = [
            web.post(prefix + path, partial(self._call, name, self._signature(name)))
            for path, name in PATHS.items()
            for prefix in PREFIXES
            if name in self._api.methods
        ]
        return [web.get("/version", self._version), web.get("/health", self._health), *calls]

    def _signature(self, name: str) -> Signature:
        method = descriptor_of(name)
        config = self._config
        has_request_stream, has_response_stream = streaming_of(name)
        # The messages of request streams hold at most two keys.
        content_bytes = 2 * config.key_bytes_max if has_request_stream else config.value_bytes_max
        return Signature(
            getattr(etcd, method.input_type.name),
            getattr(etcd, method.output_type.name),
            has_request_stream,
            has_response_stream,
            request_bytes_max=2 * content_bytes + JSON_OVERHEAD_BYTES,  # base64 expands the content
        )

    async def _version(self, _: web.Request) -> web.Response:
        version = self._config.etcd_api_version
        minor = minor_version(version)
        return json_response({"etcdserver": version, "etcdcluster": minor, "storage": minor})

    async def _health(self, _: web.Request) -> web.Response:
        reason = self._unready_reason()
        try:
            self._api.keyspace()  # raises if this node cannot serve etcd's API
        except EtcdError as error:
            reason = reason or error.failure.message
        status = HTTPStatus.SERVICE_UNAVAILABLE if reason else HTTPStatus.OK
        return json_response({"health": "false" if reason else "true", "reason": reason}, status)

    async def _call(
        self, name: str, signature: Signature, request: web.Request
    ) -> web.StreamResponse:
        status = Status.CANCELLED  # unless the call gets a result
        counts = self._api.call_counts[name]
        counts.started += 1
        try:
            caller = self._authorize(name, request)
            recheck = partial(self._guard.authorize, name, caller, is_recheck=True)
            exchange = JsonExchange(
                request, signature, caller, self._calls.buffers, recheck, counts=counts
            )
            backend = self._api.backend(caller)
            with self._admit(name, backend, request), contextlib.closing(exchange):
                failure = await Paced(self._api.serve(name, exchange, backend), self._lanes[name])
                status = Status.OK if failure is None else failure.status
                return await Paced(exchange.finish(failure), self._lanes[name])
        except (EtcdError, Busy) as error:
            failure = failure_of(error)
            status = failure.status
            return error_response(failure, request, is_stream=signature.has_response_stream)
        finally:
            counts.ended[status.value] += 1

    def _authorize(self, name: str, request: web.Request) -> RemoteCaller:
        """Return the caller of `request`. Raise EtcdError if it may not call the method `name`."""
        connection = connection_of(request)
        headers = request.headers
        if connection is None or self._calls.is_stopping:
            raise EtcdError(STOPPED)
        # Browsers send Origin with every POST. Other clients may use any host name.
        if "Origin" in headers:
            try:
                check_origin(headers.get("Host", ""), origin_to_check(headers), self._hosts())
            except ForbiddenOrigin as forbidden:
                raise EtcdError(kvorum_failure(Status.PERMISSION_DENIED, str(forbidden))) from None
        if reason := connection.check_tls(name):
            raise EtcdError(kvorum_failure(Status.UNAUTHENTICATED, reason))
        # Cookies and Basic authentication are ignored, because browsers add them automatically.
        caller = connection.calls(token_in(headers.get("Authorization", "")))
        if headers.get("Grpc-Metadata-Hasleader") == "true":
            caller = dataclasses.replace(caller, requires_leader=True)
        if error := self._guard.authorize(name, caller):
            raise EtcdError(failure_of_rejection(error, caller))
        connection.served(name)  # cancels the timeout for the first request
        return caller

    def _admit(
        self, name: str, backend: Backend, request: web.Request
    ) -> contextlib.AbstractContextManager[None]:
        """Return a context manager that counts the call, and raises Busy above the limit."""
        if requirement_of(name) is NoLogin.PUBLIC:
            # Callers without credentials must not use up the limits of users.
            return contextlib.nullcontext()
        # Lease renewals do not share the limit of the watches, which could use it up.
        is_waiting = self._api.methods[name].is_endless and name != KEEP_ALIVE
        return self._calls.admit(request, backend, is_waiting=is_waiting)
