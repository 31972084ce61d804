"""A connection that this node has accepted, whoever serves it in the end."""

import asyncio
import dataclasses
from collections.abc import Callable
from typing import Any

from kvorum_proto.net.certificate_names import names_in
from kvorum_proto.wire.stream import written
from kvorum_server.transport.call_guard import Anybody, taken_by
from kvorum_server.transport.remote_caller import RemoteCaller
from kvorum_server.transport.tls_policy import TlsPolicy
from kvorum_server.transport.unauthenticated import (
    UnauthenticatedConnection,
    UnauthenticatedConnections,
    network_of,
)

FIRST_WORDS_SECONDS = 5.0
"""For a handshake of TLS, and for the first frame of a stream."""
FIRST_REQUEST_SECONDS = 20.0
"""For the first request by HTTP or gRPC."""


class Connection:
    """Who calls over it, and how long it may stay without a request.

    ``name`` is the address of the other end as sockets tell it, who may be gone a moment later.
    ``drop`` ends it before it is :meth:`reached`. Whoever drives it says when it has :meth:`ended`.
    """

    def __init__(
        self,
        name: tuple[Any, ...],
        *,
        strangers: UnauthenticatedConnections,
        admission: TlsPolicy,
        drop: Callable[[], object],
        on_end: Callable[["Connection"], object] = lambda _: None,
    ) -> None:
        self.caller = RemoteCaller(written(name))
        """Whom its certificate names is known once it is :meth:`reached`."""
        self._stranger = UnauthenticatedConnection(network_of(name[0]), drop)
        self._strangers = strangers
        self._admission = admission
        self._on_end = on_end
        self._is_settled = False
        self._timeout: asyncio.TimerHandle | None = None
        self.allow(FIRST_WORDS_SECONDS)
        _drop(strangers.enter(self._stranger))

    def reached(self, transport: asyncio.Transport) -> None:
        """Both sides can speak; TLS is agreed, if it was wanted."""
        self.caller = dataclasses.replace(
            self.caller,
            is_encrypted=transport.get_extra_info("cipher") is not None,
            names=names_in(transport.get_extra_info("peercert"), self._admission.user_sans),
        )
        self._stranger.drop = transport.abort

    def close_if_revoked(self) -> None:
        """Abort the connection, with all its calls, if its certificate is revoked."""
        if self._admission.is_revoked(self.caller.names.serial):
            self._stranger.drop()

    def flaw(self, method: str) -> str:
        """Return why a call is rejected, and record the rejection; empty if it is accepted."""
        flaw = self._admission.flaw(self.caller, method)
        if flaw:
            self._admission.rejected(self.caller, method, flaw)
        return flaw

    def calls(self, token: str) -> RemoteCaller:
        """Who makes a call that has shown this token."""
        return dataclasses.replace(self.caller, token=token) if token else self.caller

    def allow(self, seconds: float) -> None:
        """The first request may take so long from now on."""
        self.heard()
        if not self._is_settled:
            loop = asyncio.get_running_loop()
            self._timeout = loop.call_later(seconds, lambda: self._stranger.drop())

    def heard(self) -> None:
        """Its first request is here, and may take as long as it takes."""
        if self._timeout is not None:
            self._timeout.cancel()

    def buffered(self, size: int) -> None:
        """So much of its first request is in memory."""
        _drop(self._strangers.buffer(self._stranger, size))

    def hold(self, files: int) -> None:
        """It takes so many files of this process."""
        _drop(self._strangers.hold(self._stranger, files))

    def served(self, method: str) -> None:
        """A handler has taken a request of it: it is no stranger any more, if not everybody may
        call that method. Idempotent.
        """
        self.heard()
        self._admission.served(self.caller)
        taken = taken_by(method)
        if taken is Anybody.AT_ALL or self._is_settled:
            return
        # When files run short, further clients are served but can be dropped for a newcomer.
        if taken is Anybody.WITH_NODE_CERTIFICATE or self._strangers.may_settle(self._stranger):
            self._settle()

    def _settle(self) -> None:
        if not self._is_settled:
            self._is_settled = True
            self._strangers.settle(self._stranger)
            self.heard()

    def ended(self) -> None:
        """It is gone. Idempotent."""
        self._settle()
        self._strangers.leave(self._stranger)
        self._on_end(self)


class FollowedProtocol(asyncio.Protocol):
    """Passes on to another protocol what happens, and says when the connection is gone."""

    connection: Connection

    def __init__(self, protocol: asyncio.Protocol) -> None:
        self._protocol = protocol
        self._has_begun = False
        self.data_received = protocol.data_received  # type: ignore[method-assign]
        self.eof_received = protocol.eof_received  # type: ignore[method-assign]
        self.pause_writing = protocol.pause_writing  # type: ignore[method-assign]
        self.resume_writing = protocol.resume_writing  # type: ignore[method-assign]

    def begin(self, transport: asyncio.Transport, first: bytes = b"") -> None:
        """It goes on with a connection on which somebody may have spoken."""
        self._has_begun = True
        self._protocol.connection_made(transport)
        if first:
            self._protocol.data_received(first)

    def connection_lost(self, error: Exception | None) -> None:
        """The connection is gone."""
        self.connection.ended()
        if self._has_begun:
            self._protocol.connection_lost(error)


def _drop(leaving: list[UnauthenticatedConnection]) -> None:
    for stranger in leaving:
        stranger.drop()
