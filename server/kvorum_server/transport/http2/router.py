"""Selects the handler of each call on a connection, and authorizes the caller."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from kvorum_proto.command_pb2 import UNAUTHENTICATED, Error, ErrorCode
from kvorum_proto.text.shorten import shorten
from kvorum_server.transport.call_guard import Authorize, NoLogin, requirement_of, status_of
from kvorum_server.transport.connection import Connection
from kvorum_server.transport.http2.call import PLAIN, UNARY, Call, CallCounts, CallHandler
from kvorum_server.transport.http2.engine import HEADER_BYTES_MAX
from kvorum_server.transport.http2.messages import BadRequest, parse_timeout
from kvorum_server.transport.remote_caller import RemoteCaller, token_in
from kvorum_server.transport.status import ERROR_KEY, Status

type HeaderFields = tuple[tuple[bytes, bytes], ...]
type OpenCall = Callable[[Call], CallHandler]
type CallKey = tuple[bytes, bytes, bool]
"""A call's path and credentials, and whether it requires a leader."""

PACKAGE: Final = "kvorum.v1."
"""The prefix of kvorum's gRPC methods, which the names in ``call_guard`` omit."""
CONTENT_TYPES: Final = (b"application/grpc", b"application/grpc+proto")

AUTHORIZATIONS_MAX: Final = 256
"""The number of decisions that one connection caches. A full cache is cleared."""
CREDENTIALS_BYTES_MAX: Final = 1024
"""Longer credentials are truncated before they are cached. No valid token is that long."""
CALL_OVERHEAD_BYTES: Final = 16 << 10
"""The estimated memory of a non-gRPC request or a public gRPC call. Counting this memory against
the ``RequestBudget`` caps the number of such calls.
"""


@dataclass(frozen=True, slots=True)
class Method:
    """A gRPC method. ``bind(caller)(call)`` returns the handler of one call.

    ``explain``, if set, converts an authorization error to a status and message, such as etcd's.
    """

    bind: Callable[[RemoteCaller], OpenCall]
    kind: int = UNARY
    """How the request is delivered (see the constants in ``call.py``)."""
    explain: Callable[[Error, RemoteCaller], tuple[Status, str]] | None = None
    open_invalid_token: Callable[[RemoteCaller, Call, bytes], CallHandler] | None = None
    """Creates the handler that rejects a call with an invalid token, if a status is not enough. The
    last argument is the call's user agent.
    """
    counts: CallCounts | None = None
    """The metrics of this method, or None if its calls are not counted."""


@dataclass(frozen=True, slots=True)
class Authorization:
    """A cached decision that a client may call a method. ``open_call`` creates each handler. The
    other fields are copied to each ``Call``, which describes them.
    """

    open_call: OpenCall
    kind: int
    pinned_bytes: int
    recheck: Callable[[Call], None]
    counts: CallCounts | None


class Rejection:
    """The handler of a rejected gRPC call. It sends the error status only after the first request
    message has arrived.

    Some clients lose a status that arrives while they are still writing that message.
    """

    def __init__(self, call: Call, error: Error, ending: tuple[Status, str] | None) -> None:
        self._call = call
        self._code = ErrorCode.Name(error.code)
        self._ending = (status_of(error), error.message) if ending is None else ending

    def received(self, message: bytes) -> None:
        self.half_closed()

    def half_closed(self) -> None:
        self._call.finish(self._ending[0], self._ending[1], [(ERROR_KEY, self._code)])

    def writable(self) -> None:
        """Do nothing, because a rejected call sends no response messages."""

    def cancelled(self) -> None:
        """Do nothing, because a rejected call has no work to cancel."""


class Router:
    """The routes and cached authorizations of one connection.

    ``methods`` is keyed by path. ``open_plain`` returns the handler of a request that is not gRPC.
    """

    def __init__(
        self,
        connection: Connection,
        methods: Mapping[bytes, Method],
        authorize: Authorize,
        open_plain: Callable[[Call, HeaderFields], CallHandler],
    ) -> None:
        self._connection = connection
        self._methods = methods
        self._authorize = authorize
        self._open_plain = open_plain
        self._authorizations: dict[CallKey, Authorization] = {}
        self._accounts_version: object = None

    def set_accounts_version(self, version: object) -> None:
        if version != self._accounts_version:
            self._accounts_version = version
            self.clear_cache()

    def clear_cache(self) -> None:
        self._authorizations.clear()

    def route(self, call: Call, fields: HeaderFields) -> None:
        headers = dict(fields)
        path = headers.get(b":path", b"")
        content_type = headers.get(b"content-type", b"")
        size = 0
        for name, value in fields:
            size += len(name) + len(value)
        if size > HEADER_BYTES_MAX:
            _reject_headers(call, size, _is_grpc(content_type))
            return
        if not _is_grpc(content_type):
            self._route_plain(call, path, fields)
            return
        if headers[b":method"] != b"POST":
            call.finish_with([(b":status", b"405"), (b"allow", b"POST")])
            return
        # etcd's clients send their token without a scheme, under either name.
        credentials = headers.get(b"authorization") or headers.get(b"token", b"")
        key = (path, credentials[:CREDENTIALS_BYTES_MAX], headers.get(b"hasleader") == b"true")
        authorization = self._authorizations.get(key)
        if authorization is None:
            authorization = self._admit(call, key, headers.get(b"user-agent", b""))
        if authorization is None:
            return
        call.start_counting(authorization.counts)
        timeout = headers.get(b"grpc-timeout")
        if timeout is not None:
            call.deadline = call.received_at + parse_timeout(timeout)
        call.encoding = headers.get(b"grpc-encoding", b"")
        call.kind = authorization.kind
        call.pinned_bytes = authorization.pinned_bytes
        call.handler = authorization.open_call(call)
        call.recheck = authorization.recheck
        if call.pinned_bytes:
            call.account()

    def _route_plain(self, call: Call, path: bytes, fields: HeaderFields) -> None:
        if path in self._methods:  # a gRPC method, but with another content type
            call.finish_with([(b":status", b"415")])
            return
        call.kind = PLAIN
        call.pinned_bytes = CALL_OVERHEAD_BYTES + sum(len(value) for _, value in fields)
        call.handler = self._open_plain(call, fields)
        call.account()

    def _admit(self, call: Call, key: CallKey, user_agent: bytes) -> Authorization | None:
        """Return the authorization of `call`, or reject the call and return None."""
        raw_path, credentials, requires_leader = key
        path = raw_path.decode("latin-1")
        method = self._methods.get(raw_path)
        if method is None:
            call.finish(Status.UNIMPLEMENTED, f"this node has no method {shorten(path)!r}")
            return None
        name = path[1:].removeprefix(PACKAGE)
        connection = self._connection
        caller = connection.calls(token_in(credentials.decode("latin-1")))
        if requires_leader:
            caller = replace(caller, requires_leader=True)
        reason = connection.check_tls(name)
        if reason:
            error: Error | None = Error(code=UNAUTHENTICATED, message=reason)
        else:
            error = self._authorize(name, caller)
        if error is not None:
            ending = None
            if not reason and method.explain is not None:
                ending = method.explain(error, caller)
            call.kind = method.kind
            call.handler = Rejection(call, error, ending)
            call.is_rejected = True
            call.start_counting(method.counts)
            is_invalid_token = error.code == UNAUTHENTICATED and bool(caller.token) and not reason
            if is_invalid_token and method.open_invalid_token is not None:
                call.handler = method.open_invalid_token(caller, call, user_agent)
                call.pin(CALL_OVERHEAD_BYTES)
            return None
        connection.served(name)
        required = requirement_of(name)
        pinned_bytes = CALL_OVERHEAD_BYTES if required is NoLogin.PUBLIC else 0
        recheck = partial(self._recheck, method, name, caller, self._accounts_version)
        authorization = Authorization(
            method.bind(caller), method.kind, pinned_bytes, recheck, method.counts
        )
        # A string is a capability. That decision is not cached, because `authorize` must audit each
        # use of some capabilities.
        if not isinstance(required, str):
            if len(self._authorizations) >= AUTHORIZATIONS_MAX:
                self._authorizations.clear()
            self._authorizations[key] = authorization
        return authorization

    def _recheck(
        self, method: Method, name: str, caller: RemoteCaller, version: object, call: Call
    ) -> None:
        """End `call` if `caller` has lost its access since the accounts had `version`."""
        # The last argument of `_authorize` is `is_recheck`.
        error = None if version == self._accounts_version else self._authorize(name, caller, True)
        if error is not None:
            ending = None if method.explain is None else method.explain(error, caller)
            Rejection(call, error, ending).half_closed()  # sends the error immediately


def _reject_headers(call: Call, size: int, is_grpc: bool) -> None:
    reason = f"the URL and headers have {size} bytes; send at most {HEADER_BYTES_MAX}"
    if is_grpc:
        call.fail(BadRequest(Status.RESOURCE_EXHAUSTED, reason, "LIMIT_EXCEEDED"))
    else:
        call.send_headers([(b":status", b"431"), (b"content-type", b"text/plain")])
        call.send_body(f"{reason}\n".encode())
        call.finish_with([])


def _is_grpc(content_type: bytes) -> bool:
    return content_type in CONTENT_TYPES or content_type.partition(b";")[0] in CONTENT_TYPES
