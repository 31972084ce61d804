"""Connects who speaks gRPC with the gRPC server of this node, which nobody else can reach.

It listens on a socket of this process (``socket_directory.py``) and sees a connection of this
process, not the one of the caller. Each is therefore bound to a name of its own, from which
:meth:`GrpcProxy.connection` tells who it is.
"""

import asyncio
import itertools
import os
import socket
from typing import cast

from kvorum_server.transport.connection import Connection
from kvorum_server.transport.socket_directory import SocketDirectory

GRPC_SOCKET = "grpc"
"""Where the gRPC server listens, in the node's directory of sockets."""
FILES = 3
"""That a proxied connection takes: its own, and both ends of the inner one."""


class GrpcProxy:
    """All connections of callers by gRPC."""

    def __init__(self, sockets: SocketDirectory) -> None:
        self._sockets = sockets
        self._numbers = itertools.count(1)
        self._connections: dict[str, Connection] = {}
        """By the names of the inner connections."""

    def connection(self, peer: str) -> Connection | None:
        """Over what a call has come, from what it says of its ``peer()``; None: not through this
        proxy.
        """
        return self._connections.get(peer)

    async def connect(
        self, connection: Connection, caller: "ProxyConnection", first: bytes
    ) -> "ProxyConnection | None":
        """Ties a caller, who has said something already, to a connection of the gRPC server."""
        name = self._sockets.socket(str(next(self._numbers)))
        loop = asyncio.get_running_loop()
        ours = socket.socket(socket.AF_UNIX)
        ours.setblocking(False)
        try:
            ours.bind(name)
            await loop.sock_connect(ours, self._sockets.socket(GRPC_SOCKET))
            os.unlink(name)  # the connection keeps it
            _, inner = await loop.create_unix_connection(lambda: ProxyConnection(caller), sock=ours)
        except OSError:  # the gRPC server has ended before the listener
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
    """One end of a proxied connection: passes on what comes, no faster than the other end takes it.

    The outer end stands first, and reads nothing before the inner one is tied to it.
    """

    def __init__(self, other: "ProxyConnection | None" = None) -> None:
        self._other = other
        self._transport: asyncio.Transport
        self.lost: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """This end stands."""
        self._transport = cast(asyncio.Transport, transport)

    def tie(self, inner: "ProxyConnection", first: bytes) -> None:
        """Both ends stand: passes on what the caller has said so far, and lets it go on."""
        self._other = inner
        inner._transport.write(first)
        self._transport.resume_reading()

    def data_received(self, data: bytes) -> None:
        """Passes it on."""
        assert self._other is not None, "an end that is not tied reads nothing"
        self._other._transport.write(data)

    def pause_writing(self) -> None:
        """This side is slow: the other one has to wait."""
        if self._other is not None:
            self._other._transport.pause_reading()

    def resume_writing(self) -> None:
        """It has caught up."""
        if self._other is not None:
            self._other._transport.resume_reading()

    def connection_lost(self, error: Exception | None) -> None:
        """One side has hung up; the other one still gets what is on its way."""
        if not self.lost.done():
            self.lost.set_result(None)
        if self._other is not None:
            self._other._transport.close()

    async def close(self) -> None:
        """Drops this end, and so the other one."""
        self._transport.abort()
        await asyncio.shield(self.lost)
