"""The state of an accepted connection, independent of its protocol."""

import asyncio
import dataclasses
import select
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
"""Timeout for the first bytes, for the TLS handshake, and for the first frame of a stream. A large
frame gets additional time.
"""
FIRST_REQUEST_SECONDS = 20.0
"""Timeout for the first HTTP/1.1 request."""

CONNECTION_INFO = "kvorum.connection"
"""The key for ``transport.get_extra_info()`` that returns the client's :class:`Connection`. Only
the transports of non-gRPC HTTP/2 requests support it.
"""

HANG_UP_EVENTS = select.POLLERR | select.POLLHUP | getattr(select, "POLLRDHUP", 0)  # Linux only


class Connection:
    """An incoming connection's address, credentials, and deadline for the first request.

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
        on_end: Callable[[Connection], object] = lambda _: None,
    ) -> None:
        # The address is a parameter because it cannot be read from the socket after a disconnect.
        self.caller = RemoteCaller(written(name))
        """The address and, after the TLS handshake, the names in the client's certificate."""
        self.network = network_of(name[0])
        self._entry = UnauthenticatedConnection(self.network, drop)
        self._unauthenticated = unauthenticated
        self._tls_policy = tls_policy
        self._on_end = on_end
        self.is_settled = False
        """Whether the connection is authenticated or closed, and so needs no timeout."""
        self._timeout: asyncio.TimerHandle | None = None
        self.allow(HANDSHAKE_SECONDS)
        _drop(unauthenticated.enter(self._entry))

    def start_tls(self) -> None:
        self.allow(HANDSHAKE_SECONDS)
        _drop(self._unauthenticated.start_tls(self._entry))

    def reached(self, transport: asyncio.Transport) -> None:
        self.caller = dataclasses.replace(
            self.caller,
            is_encrypted=transport.get_extra_info("cipher") is not None,
            names=names_in(transport.get_extra_info("peercert"), self._tls_policy.user_sans),
        )
        self._entry.drop = transport.abort

    def drop(self) -> None:
        self._entry.drop()

    def close_if_revoked(self) -> None:
        if self._tls_policy.is_revoked(self.caller.names.serial):
            self.drop()

    def violates_tls_policy(self, method: str) -> bool:
        """Return whether `check_tls` would reject `method`, without auditing that."""
        return self._tls_policy.rejection_reason(self.caller, method) is not None

    def check_tls(self, method: str) -> str | None:
        """Return and audit the reason why the TLS policy forbids `method`, or return None."""
        reason = self._tls_policy.rejection_reason(self.caller, method)
        if reason is not None:
            self._tls_policy.rejected(self.caller, method, reason)
        return reason

    def calls(self, token: str) -> RemoteCaller:
        """Return the caller of one call, which presents `token` ("" for none)."""
        return dataclasses.replace(self.caller, token=token) if token else self.caller

    def allow(self, seconds: float) -> None:
        """Restart the timeout for the first request, after which the connection is closed."""
        self.cancel_timeout()
        if not self.is_settled:
            loop = asyncio.get_running_loop()
            self._timeout = loop.call_later(seconds, self.drop)

    def cancel_timeout(self) -> None:
        if self._timeout is not None:
            self._timeout.cancel()

    def buffered(self, size: int) -> None:
        """Record that `size` bytes of the first request are in memory.

        This may evict unauthenticated connections, including this one.
        """
        _drop(self._unauthenticated.buffer(self._entry, size))

    def served(self, method: str) -> None:
        """Record an accepted call of `method`, and cancel the timeout of `allow`. Idempotent.

        Unless `method` is public, also try to mark the connection as authenticated, which protects
        the connection from eviction (see ``unauthenticated.py``).
        """
        self.cancel_timeout()
        self._tls_policy.served(self.caller)
        required = requirement_of(method)
        if required is NoLogin.PUBLIC or self.is_settled:
            return
        # Connections from other nodes are always marked. Client connections are marked only up to a
        # quota of file descriptors. Further clients are served, but may be closed to make space.
        if required is NoLogin.NODE_CERTIFICATE or self._unauthenticated.can_admit(self._entry):
            self._mark_authenticated()

    def _mark_authenticated(self) -> None:
        if not self.is_settled:
            self.is_settled = True
            self._unauthenticated.mark_authenticated(self._entry)
            self.cancel_timeout()

    def ended(self) -> None:
        """Stop counting this closed connection against the node's limits. Idempotent."""
        self._mark_authenticated()  # cancels the timeout permanently
        self._unauthenticated.leave(self._entry)
        self._on_end(self)


class TrackedProtocol(asyncio.Protocol):
    """Wraps an HTTP/1.1 protocol, and reports the loss of its transport to ``connection``."""

    connection: Connection

    def __init__(self, protocol: asyncio.Protocol) -> None:
        self._protocol = protocol
        self._has_started = False
        self._head_bytes = 0
        self.eof_received = protocol.eof_received  # type: ignore[method-assign]
        self.pause_writing = protocol.pause_writing  # type: ignore[method-assign]
        self.resume_writing = protocol.resume_writing  # type: ignore[method-assign]

    def begin(self, transport: asyncio.Transport, first: bytes = b"") -> None:
        """Start the wrapped protocol with the bytes that were already received (`first`)."""
        self._has_started = True
        self._protocol.connection_made(transport)
        if first:
            self.data_received(first)

    def data_received(self, data: bytes) -> None:
        if not self.connection.is_settled:
            # The HTTP server buffers headers until they are complete, before any limit of an API.
            self._head_bytes = 0 if b"\r\n\r\n" in data else self._head_bytes + len(data)
            self.connection.buffered(self._head_bytes)
        self._protocol.data_received(data)

    def connection_lost(self, error: Exception | None) -> None:
        self.connection.ended()
        if self._has_started:
            self._protocol.connection_lost(error)


def has_hung_up(transport: asyncio.BaseTransport) -> bool:
    """Return whether the client has closed its connection, even if unread input precedes the end.

    The event loop reports the end only after that input. A node that resumes after a pause would
    by then have started the writes of clients that gave up long ago.
    """
    if transport.is_closing():
        return True
    socket = transport.get_extra_info("socket")
    if socket is None:
        return False
    poll = select.poll()
    poll.register(socket.fileno(), select.POLLIN | HANG_UP_EVENTS)
    return any(events & HANG_UP_EVENTS for _, events in poll.poll(0))


def _drop(evicted: list[UnauthenticatedConnection]) -> None:
    for entry in evicted:
        entry.drop()
