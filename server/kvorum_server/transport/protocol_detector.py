"""Finds out by its first words what somebody speaks who has connected.

Our own programs begin with ``kvorum/1`` and the method that they want, and speak in frames
(``kvorum_proto/wire/stream.py``). Browsers, probes and Prometheus begin with a method of HTTP/1.1.
Who begins otherwise speaks HTTP/2, and so gRPC.
"""

import asyncio
from dataclasses import dataclass
from typing import Protocol, cast

from kvorum_proto.wire.stream import ANSWER, END, HEAD, MESSAGE_BYTES_MAX
from kvorum_server.transport.connection import (
    FIRST_REQUEST_SECONDS,
    FIRST_WORDS_SECONDS,
    Connection,
)

PREFIX = b"kvorum/"
HTTP_METHODS = (b"GET ", b"HEAD ", b"POST ", b"PUT ", b"DELETE ", b"OPTIONS ", b"PATCH ")
"""How a connection of HTTP/1.1 begins; one of HTTP/2 begins with ``PRI ``."""
TLS_HANDSHAKE = b"\x16"
OPENING_BYTES_MAX = 300
"""A method, and a token of 200 letters."""
BYTES_PER_SECOND_MIN = 256 << 10
"""Of a large first frame."""


@dataclass(frozen=True, slots=True)
class Opening:
    """What the first line of a stream says."""

    method: str
    token: str = ""

    @classmethod
    def parse(cls, line: bytes) -> "Opening":
        """Of a line without its end.

        >>> Opening.parse(b"kvorum/1 KV/Session abc")
        Opening(method='KV/Session', token='abc')
        """
        _, method, token, *_ = [*line.decode("ascii", "replace").split(" "), "", ""]
        return cls(method, token)


class Routes(Protocol):
    """Who goes on with a connection once it is clear what is spoken."""

    def has(self, method: str) -> bool:
        """Whether there is a stream of this name."""
        ...

    def serve_frames(
        self, connection: Connection, transport: asyncio.Transport, opening: Opening, rest: bytes
    ) -> None:
        """The first frame is whole, or will be refused."""
        ...

    def serve_http(
        self, connection: Connection, transport: asyncio.Transport, first: bytes
    ) -> None:
        """Somebody speaks HTTP/1.1."""
        ...

    def serve_grpc(
        self, connection: Connection, transport: asyncio.Transport, first: bytes
    ) -> None:
        """Somebody speaks HTTP/2."""
        ...


class ProtocolDetector(asyncio.Protocol):
    """Somebody who has not yet said what it wants."""

    def __init__(self, connection: Connection, routes: Routes) -> None:
        self._connection = connection
        self._routes = routes
        self._first = bytearray()
        self._opening: Opening | None = None
        self._frame_bytes: int | None = None
        """Of the payload of the first frame."""
        self._transport: asyncio.Transport
        self.lost: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Done when the connection is gone, or somebody else goes on with it."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """The connection stands."""
        self._transport = cast(asyncio.Transport, transport)
        self._connection.reached(self._transport)

    def data_received(self, data: bytes) -> None:
        """Its first words."""
        first = self._first
        first += data
        if self._opening is None:
            if not first.startswith(PREFIX[: len(first)]):
                self._lead_on()
                return
            end = first.find(b"\n")
            if end > OPENING_BYTES_MAX or (end < 0 and len(first) > OPENING_BYTES_MAX):
                self._transport.abort()
                return
            if end < 0:
                return
            self._opening = Opening.parse(bytes(first[:end]))
            del first[: end + 1]
            self._transport.write(ANSWER)
        self._connection.buffered(len(first))
        if self._is_due(self._opening):
            self._go_on()
            self._routes.serve_frames(
                self._connection, self._transport, self._opening, bytes(first)
            )

    def _is_due(self, opening: Opening) -> bool:
        """Whether a handler can begin, or has to refuse who calls."""
        first = self._first
        if not self._routes.has(opening.method) or self._connection.flaw(opening.method):
            return True
        if self._frame_bytes is None:
            if len(first) < HEAD.size:
                return False
            self._frame_bytes = HEAD.unpack_from(first)[0] & ~END
            seconds = min(self._frame_bytes, MESSAGE_BYTES_MAX) / BYTES_PER_SECOND_MIN
            self._connection.allow(FIRST_WORDS_SECONDS + seconds)
        is_whole = len(first) >= HEAD.size + self._frame_bytes
        return is_whole or self._frame_bytes > MESSAGE_BYTES_MAX

    def _lead_on(self) -> None:
        """It speaks HTTP, of which version its first four letters say at the latest."""
        first = bytes(self._first)
        if first.startswith(TLS_HANDSHAKE):
            self._transport.write(ANSWER)  # which no client of TLS takes for an answer
            self._transport.close()
        elif first.startswith(HTTP_METHODS):
            self._go_on()
            self._connection.allow(FIRST_REQUEST_SECONDS)
            self._routes.serve_http(self._connection, self._transport, first)
        elif not any(method.startswith(first) for method in HTTP_METHODS):
            self._go_on()
            self._connection.allow(FIRST_REQUEST_SECONDS)
            self._routes.serve_grpc(self._connection, self._transport, first)

    def _go_on(self) -> None:
        if not self.lost.done():
            self.lost.set_result(None)

    def connection_lost(self, error: Exception | None) -> None:
        """It has left without a word."""
        self._connection.ended()
        self._go_on()

    async def close(self) -> None:
        """The node is closing."""
        self._transport.abort()
        await asyncio.shield(self.lost)
