"""Proxies gRPC connections to the node's private gRPC server.

That server listens on a Unix socket (``socket_directory.py``), so it cannot see the caller's
address. The proxy binds each inner connection to a unique name, and :meth:`GrpcProxy.connection`
maps the name back to the caller.
"""

import asyncio
import itertools
import os
import socket
from typing import cast

from kvorum_server.transport.connection import Connection
from kvorum_server.transport.socket_directory import SocketDirectory

GRPC_SOCKET = "grpc"
"""The name of the gRPC server's socket in the node's socket directory."""
FILES = 3
"""File descriptors per proxied connection: the outer socket and both ends of the inner one."""


class GrpcProxy:
    """All proxied gRPC connections."""

    def __init__(self, sockets: SocketDirectory) -> None:
        self._sockets = sockets
        self._numbers = itertools.count(1)
        self._connections: dict[str, Connection] = {}
        """Keyed by the name of the inner connection."""

    def connection(self, peer: str) -> Connection | None:
        """Return the connection for a call's ``peer()``, or None if it bypassed the proxy."""
        return self._connections.get(peer)

    async def connect(
        self, connection: Connection, caller: "ProxyConnection", first: bytes
    ) -> "ProxyConnection | None":
        """Connect `caller` to the gRPC server and forward `first`, the bytes already received."""
        name = self._sockets.socket(str(next(self._numbers)))
        loop = asyncio.get_running_loop()
        ours = socket.socket(socket.AF_UNIX)
        ours.setblocking(False)
        try:
            ours.bind(name)
            await loop.sock_connect(ours, self._sockets.socket(GRPC_SOCKET))
            os.unlink(name)  # the connection keeps the name
            _, inner = await loop.create_unix_connection(lambda: ProxyConnection(caller), sock=ours)
        except OSError:  # the gRPC server stopped before the listener
            ours.close()
            await caller.close()
            return None
        peer = f"unix:{name}"
        self._connections[peer] = connection
        caller.lost.add_done_callback(lambda _: self._connections.pop(peer))
        if caller.lost.done():
            await inner.close()
        else:
            connection.hold(FILES)
            caller.tie(inner, first)
        return inner


class ProxyConnection(asyncio.Protocol):
    """One end of a proxied connection. Forwards data to the other end, with backpressure.

    The outer end is created first and does not read until it is tied to the inner end.
    """

    def __init__(self, other: "ProxyConnection | None" = None) -> None:
        self._other = other
        self._transport: asyncio.Transport
        self.lost: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport."""
        self._transport = cast(asyncio.Transport, transport)

    def tie(self, inner: "ProxyConnection", first: bytes) -> None:
        """Link this end to `inner`, forward `first`, and resume reading."""
        self._other = inner
        inner._transport.write(first)
        self._transport.resume_reading()

    def data_received(self, data: bytes) -> None:
        """Forward `data` to the other end."""
        assert self._other is not None, "data arrived before the ends were tied"
        self._other._transport.write(data)

    def pause_writing(self) -> None:
        """Pause reading from the other end, because this end is slow."""
        if self._other is not None:
            self._other._transport.pause_reading()

    def resume_writing(self) -> None:
        """Resume reading from the other end."""
        if self._other is not None:
            self._other._transport.resume_reading()

    def connection_lost(self, error: Exception | None) -> None:
        """Close the other end after it has flushed its buffer."""
        if not self.lost.done():
            self.lost.set_result(None)
        if self._other is not None:
            self._other._transport.close()

    async def close(self) -> None:
        """Abort this end, which also closes the other end."""
        self._transport.abort()
        await asyncio.shield(self.lost)
