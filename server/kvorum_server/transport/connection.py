"""The state of an accepted connection, independent of its protocol."""

import asyncio
import dataclasses
from collections.abc import Callable
from typing import Any

from kvorum_proto.net.certificate_names import names_in
from kvorum_proto.wire.stream import written
from kvorum_server.transport.call_guard import NoLogin, requirement_of
from kvorum_server.transport.remote_caller import RemoteCaller
from kvorum_server.transport.tls_policy import TlsPolicy
from kvorum_server.transport.unauthenticated import (
    UnauthenticatedConnection,
    UnauthenticatedConnections,
    network_of,
)

HANDSHAKE_SECONDS = 5.0
"""Timeout for the TLS handshake, and for the first frame of a stream."""
FIRST_REQUEST_SECONDS = 20.0
"""Timeout for the first HTTP/1.1 request."""

CONNECTION_INFO = "kvorum.connection"
"""The key to pass to ``transport.get_extra_info()`` to get the client's :class:`Connection`. Only
the transports of non-gRPC HTTP/2 requests support this key.
"""


class Connection:
    """Tracks an incoming connection: the client's address and credentials, and the deadline for its
    first request.

    `name` is the client's socket address, like ``socket.getpeername()``. `drop` is a callback that
    closes the connection before it is established, for example during the TLS handshake.

    Call :meth:`reached` once the connection is established (after the TLS handshake, if any). Call
    :meth:`ended` when it closes.
    """

    def __init__(
        self,
        name: tuple[Any, ...],
        *,
        unauthenticated: UnauthenticatedConnections,
        tls_policy: TlsPolicy,
        drop: Callable[[], object],
        on_end: Callable[["Connection"], object] = lambda _: None,
    ) -> None:
        # The address is a parameter because it cannot be read from the socket after a disconnect.
        self.caller = RemoteCaller(written(name))
        """The client's address and, after the TLS handshake, the user or node name from the
        client's certificate.
        """
        self.network = network_of(name[0])
        self._entry = UnauthenticatedConnection(self.network, drop)
        self._unauthenticated = unauthenticated
        self._tls_policy = tls_policy
        self._on_end = on_end
        self._is_settled = False
        self._timeout: asyncio.TimerHandle | None = None
        self.allow(HANDSHAKE_SECONDS)
        _drop(unauthenticated.enter(self._entry))

    def start_tls(self) -> None:
        """Record that the TLS handshake starts, and restart the timeout."""
        self.allow(HANDSHAKE_SECONDS)
        _drop(self._unauthenticated.start_tls(self._entry))

    def start_http1(self) -> None:
        """Record that the connection uses HTTP/1.1."""
        _drop(self._unauthenticated.start_http1(self._entry))

    def reached(self, transport: asyncio.Transport) -> None:
        """Record that the connection is established, including the TLS handshake if any."""
        self.caller = dataclasses.replace(
            self.caller,
            is_encrypted=transport.get_extra_info("cipher") is not None,
            names=names_in(transport.get_extra_info("peercert"), self._tls_policy.user_sans),
        )
        self._entry.drop = transport.abort

    def drop(self) -> None:
        """Close this incoming connection immediately, which ends all calls on it."""
        self._entry.drop()

    def close_if_revoked(self) -> None:
        """Abort the connection and all its calls if the client's TLS certificate is revoked."""
        if self._tls_policy.is_revoked(self.caller.names.serial):
            self.drop()

    def check_tls(self, method: str) -> str | None:
        """Check whether the node's TLS requirements allow this connection to call `method`. Return
        None if they do.

        Otherwise write the rejection to the audit log and return the reason.
        """
        reason = self._tls_policy.rejection_reason(self.caller, method)
        if reason is not None:
            self._tls_policy.rejected(self.caller, method, reason)
        return reason

    def calls(self, token: str) -> RemoteCaller:
        """Return a ``RemoteCaller`` that identifies the client of one call on this connection.

        The object holds the client's address, the names in its TLS certificate, and `token`.
        `token` is the authentication token that the client sent with the call, or an empty string.
        """
        return dataclasses.replace(self.caller, token=token) if token else self.caller

    def allow(self, seconds: float) -> None:
        """Start a timer that closes the connection if the client's first request does not arrive
        within `seconds`.
        """
        self.cancel_timeout()
        if not self._is_settled:
            loop = asyncio.get_running_loop()
            self._timeout = loop.call_later(seconds, self.drop)

    def cancel_timeout(self) -> None:
        """Cancel the timer that closes the connection if no request arrives."""
        if self._timeout is not None:
            self._timeout.cancel()

    def buffered(self, size: int) -> None:
        """Record that a total of `size` bytes of this connection's first request are in memory.

        All unauthenticated connections share one memory limit. If that limit is now exceeded, close
        some of them, possibly including this one.
        """
        _drop(self._unauthenticated.buffer(self._entry, size))

    def served(self, method: str) -> None:
        """Record that the server has accepted a call of `method` on this connection, and cancel the
        timeout for the first request. Idempotent.

        Unless `method` is public (it never needs a login), also try to mark the connection as
        authenticated. An overloaded node closes only unauthenticated connections to stay within its
        connection limits.
        """
        self.cancel_timeout()
        self._tls_policy.served(self.caller)
        required = requirement_of(method)
        if required is NoLogin.PUBLIC or self._is_settled:
            return
        # Connections from other nodes are always marked. Client connections are marked only up to a
        # quota of file descriptors. Further clients are served, but may be closed to make space.
        if required is NoLogin.NODE_CERTIFICATE or self._unauthenticated.can_admit(self._entry):
            self._mark_authenticated()

    def _mark_authenticated(self) -> None:
        if not self._is_settled:
            self._is_settled = True
            self._unauthenticated.mark_authenticated(self._entry)
            self.cancel_timeout()

    def ended(self) -> None:
        """Stop tracking this connection, which has closed, and remove it from the node's connection
        limits. Idempotent.
        """
        self._mark_authenticated()
        self._unauthenticated.leave(self._entry)
        self._on_end(self)


class TrackedProtocol(asyncio.Protocol):
    """Wraps an asyncio protocol, and reports the loss of its transport to the ``Connection`` object
    that tracks the client.
    """

    connection: Connection

    def __init__(self, protocol: asyncio.Protocol) -> None:
        self._protocol = protocol
        self._has_started = False
        self.data_received = protocol.data_received  # type: ignore[method-assign]
        self.eof_received = protocol.eof_received  # type: ignore[method-assign]
        self.pause_writing = protocol.pause_writing  # type: ignore[method-assign]
        self.resume_writing = protocol.resume_writing  # type: ignore[method-assign]

    def begin(self, transport: asyncio.Transport, first: bytes = b"") -> None:
        """Connect the wrapped asyncio protocol to `transport`, and pass it `first`, the bytes that
        were already received.
        """
        self._has_started = True
        self._protocol.connection_made(transport)
        self.connection.start_http1()
        if first:
            self._protocol.data_received(first)

    def connection_lost(self, error: Exception | None) -> None:
        """Report the lost connection to the ``Connection`` object that tracks the client, and then
        to the wrapped asyncio protocol.
        """
        self.connection.ended()
        if self._has_started:
            self._protocol.connection_lost(error)


def _drop(evicted: list[UnauthenticatedConnection]) -> None:
    for entry in evicted:
        entry.drop()
