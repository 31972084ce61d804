"""Detects the protocol of a new connection from its first bytes.

The frame protocol (``kvorum_proto/wire/stream.py``) starts with ``kvorum/1`` and a method name.
HTTP/1.1 starts with a method such as ``GET``. Anything else, except a TLS handshake, is treated as
HTTP/2.
"""

import asyncio
from dataclasses import dataclass
from typing import Protocol, cast

from kvorum_proto.wire.stream import ANSWER, END, HEAD, MESSAGE_BYTES_MAX
from kvorum_server.transport.connection import (
    FIRST_REQUEST_SECONDS,
    HANDSHAKE_SECONDS,
    Connection,
)

PREFIX = b"kvorum/"
HTTP_METHODS = (b"GET ", b"HEAD ", b"POST ", b"PUT ", b"DELETE ", b"OPTIONS ", b"PATCH ")
"""Omits ``PRI ``, with which an HTTP/2 client starts."""
TLS_HANDSHAKE = b"\x16"
OPENING_BYTES_MAX = 300
"""Enough for a method name and a token of 200 characters."""
BYTES_PER_SECOND_MIN = 256 << 10
"""The slowest upload rate that the timeout for the first frame allows for."""


@dataclass(frozen=True, slots=True)
class Opening:
    """The first line that a client sends in the frame protocol."""

    method: str
    token: str = ""

    @classmethod
    def parse(cls, line: bytes) -> Opening:
        """Parse `line`, which has no line terminator.

        >>> Opening.parse(b"kvorum/1 KV/Session abc")
        Opening(method='KV/Session', token='abc')
        """
        fields = line.decode("ascii", "replace").split(" ")
        method = fields[1] if len(fields) > 1 else ""
        token = fields[2] if len(fields) > 2 else ""
        return cls(method, token)


class Routes(Protocol):
    """The servers of the three protocols. `first` holds the bytes that were already received."""

    def has(self, method: str) -> bool:
        """Return whether the frame protocol has a handler for `method`."""
        ...

    def serve_frames(
        self, connection: Connection, transport: asyncio.Transport, opening: Opening, rest: bytes
    ) -> None:
        """Serve a connection that uses the frame protocol.

        `rest` holds the bytes received after `opening`. They include the complete first frame,
        unless the request is already known to be invalid.
        """
        ...

    def serve_http(
        self, connection: Connection, transport: asyncio.Transport, first: bytes
    ) -> None: ...

    def serve_http2(
        self, connection: Connection, transport: asyncio.Transport, first: bytes
    ) -> None: ...


class ProtocolDetector(asyncio.Protocol):
    """The asyncio protocol of a connection until its real protocol is known."""

    def __init__(self, connection: Connection, routes: Routes) -> None:
        self._connection = connection
        self._routes = routes
        self._first = bytearray()
        self._opening: Opening | None = None
        self._frame_bytes: int | None = None
        """The payload size of the first frame."""
        self._transport: asyncio.Transport
        self.lost: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Completes when the connection closes, or when the server of its protocol takes over."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._connection.reached(self._transport)

    def data_received(self, data: bytes) -> None:
        """Buffer bytes until they show the protocol, and then pass the connection to its server."""
        first = self._first
        first += data
        if self._opening is None:
            if not first.startswith(PREFIX[: len(first)]):
                self._route_http()
                return
            end = first.find(b"\n")
            line_bytes = len(first) if end < 0 else end
            if line_bytes > OPENING_BYTES_MAX:
                self._transport.abort()
                return
            if end < 0:
                return
            self._opening = Opening.parse(bytes(first[:end]))
            del first[: end + 1]
            self._transport.write(ANSWER)
        self._connection.buffered(len(first))
        if self._can_dispatch(self._opening):
            self._detach()
            self._routes.serve_frames(
                self._connection, self._transport, self._opening, bytes(first)
            )

    def _can_dispatch(self, opening: Opening) -> bool:
        """Return whether enough bytes have arrived to start or reject the call of `opening`.

        Starting a call requires the complete first frame. A call can be rejected before then if its
        method is unknown, it fails the TLS check, or its frame header announces too large a size.
        """
        first = self._first
        if not self._routes.has(opening.method) or self._connection.violates_tls_policy(
            opening.method
        ):
            return True
        if self._frame_bytes is None:
            if len(first) < HEAD.size:
                return False
            self._frame_bytes = HEAD.unpack_from(first)[0] & ~END
            seconds = min(self._frame_bytes, MESSAGE_BYTES_MAX) / BYTES_PER_SECOND_MIN
            self._connection.allow(HANDSHAKE_SECONDS + seconds)
        is_whole = len(first) >= HEAD.size + self._frame_bytes
        return is_whole or self._frame_bytes > MESSAGE_BYTES_MAX

    def _route_http(self) -> None:
        """Pass the connection to the HTTP/1.1 or HTTP/2 server, once its first bytes show which."""
        first = bytes(self._first)
        if first.startswith(TLS_HANDSHAKE):
            # TLS is off, because the listener would otherwise have performed the handshake.
            self._transport.write(ANSWER)  # a TLS client rejects this as an invalid handshake
            self._transport.close()
        elif first.startswith(HTTP_METHODS):
            self._detach()
            self._connection.allow(FIRST_REQUEST_SECONDS)
            self._routes.serve_http(self._connection, self._transport, first)
        elif not any(method.startswith(first) for method in HTTP_METHODS):
            self._detach()
            self._routes.serve_http2(self._connection, self._transport, first)
        # Otherwise the next bytes may still complete an HTTP/1.1 method.

    def _detach(self) -> None:
        if not self.lost.done():
            self.lost.set_result(None)

    def connection_lost(self, error: Exception | None) -> None:
        self._connection.ended()
        self._detach()

    async def close(self) -> None:
        self._transport.abort()
        await asyncio.shield(self.lost)
