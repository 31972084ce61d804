"""The listener of a node: one address, behind which three languages are spoken, over TLS or not.

It accepts connections, agrees on TLS with who begins so, and has each led by its first words
(``protocol_detector.py``) to who answers: streams of frames (``framed_calls.py``) and HTTP/1.1 are
served in this process, gRPC by a server behind it (``grpc_proxy.py``). So every address that is
right for one is right for all, and a handler does not know how it was called: a stream of frames
has what it needs of a gRPC call, and when it aborts, the status reaches the caller in both.

How long somebody may stay without a request, and how many may, is told in ``strangers.py``.
"""

import asyncio
import contextlib
import errno
import resource
import socket
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Protocol

from kvorum_proto.net.tls import Tls
from kvorum_proto.wire.stream import LEAVE_SECONDS_MAX
from kvorum_server.initial_cluster import split_address
from kvorum_server.storage.errors import StorageError
from kvorum_server.transport.call_guard import Refuse
from kvorum_server.transport.connection import FIRST_WORDS_SECONDS, Connection, FollowedProtocol
from kvorum_server.transport.framed_calls import FrameServer, Handler
from kvorum_server.transport.grpc_proxy import GrpcProxy, ProxyConnection
from kvorum_server.transport.protocol_detector import TLS_HANDSHAKE, Opening, ProtocolDetector
from kvorum_server.transport.socket_directory import SocketDirectory
from kvorum_server.transport.tls_policy import TlsPolicy
from kvorum_server.transport.unauthenticated import (
    UnauthenticatedConnections,
    files_for_connections,
)

BACKLOG = 1024
"""Connections that wait in the kernel until they are accepted."""
ACCEPTED_AT_ONCE = 16
"""Before everybody else has a turn: who was accepted can speak before it has to make room."""
ACCEPT_AGAIN_SECONDS = 0.1
"""After a machine had no file or no memory for a connection."""
NO_SUCH_FAMILY = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
"""A host may have addresses of IPv6 where the machine has none."""

HTTP_REFUSAL = (
    "HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain; charset=utf-8\r\n"
    "Content-Length: {length}\r\nConnection: close\r\n\r\n{line}\n"
)


class PortInUse(StorageError):
    """Another process listens on this node's address."""


class End(Protocol):
    """One end of a connection, whoever speaks on it."""

    lost: "asyncio.Future[None]"

    async def close(self) -> None:
        """Drops the connection; returns when it is gone."""
        ...


class Listener:
    """Listens, and leads everybody to whom they want to speak with.

    ``handlers`` are those of the streams, by names such as ``KV/Session``; in ``sockets`` the gRPC
    server listens, as GRPC_SOCKET; ``http`` makes the protocol of a connection of HTTP/1.1.
    """

    def __init__(
        self,
        handlers: Mapping[str, Handler],
        *,
        sockets: SocketDirectory,
        http: Callable[[], asyncio.Protocol],
        frame_bytes_max: int,
        fail: Callable[[BaseException], None],
        tls: Tls | None = None,
        admission: TlsPolicy | None = None,
        refuse: Refuse = lambda method, caller: None,
    ) -> None:
        self._frames = FrameServer(
            handlers, frame_bytes_max=frame_bytes_max, spawn=self._spawn, refuse=refuse
        )
        self._grpc = GrpcProxy(sockets)
        self._http = http
        self._tls = tls
        self._admission = admission or TlsPolicy()
        self._fail = fail
        self._tasks: set[asyncio.Task[None]] = set()
        self._ends: set[End] = set()
        self._connections: set[Connection] = set()
        self._sockets: list[socket.socket] = []
        self._strangers = UnauthenticatedConnections(
            files_max=files_for_connections(resource.getrlimit(resource.RLIMIT_NOFILE)[0])
        )

    async def start(self, address: str) -> None:
        """Takes connections from now on; raises PortInUse when the address cannot be had."""
        host, port = split_address(address)
        try:
            self._sockets = await _listen(host, port)
        except OSError:
            raise PortInUse(
                f"cannot listen on {address}: the port is in use or the host is not of this "
                "machine; choose another --listen"
            ) from None
        for listening in self._sockets:
            self._accept_from(listening)

    def stop_accepting(self) -> None:
        """Takes no more connections; those that stand go on."""
        for listening in self._sockets:
            asyncio.get_running_loop().remove_reader(listening)
            listening.close()
        self._sockets.clear()

    async def close(self) -> None:
        """Takes no more connections and ends those that stand."""
        self.stop_accepting()
        while self._tasks or self._ends:  # who was just connecting may have come in meanwhile
            for task in self._tasks:
                task.cancel()
            if self._tasks:
                await asyncio.wait(self._tasks)
            for end in list(self._ends):
                await end.close()
            await asyncio.sleep(0)  # who has gone is forgotten in the next pass of the loop

    def close_revoked(self) -> None:
        """Abort the connections whose certificates are revoked."""
        for connection in list(self._connections):
            connection.close_if_revoked()

    def keep(self, end: End) -> None:
        """Remembers who is connected until it is not."""
        self._ends.add(end)
        end.lost.add_done_callback(lambda _: self._ends.discard(end))

    def connection(self, peer: str) -> Connection | None:
        """Over what a gRPC call has come, from what it says of its ``peer()``; None: not through
        this listener.
        """
        return self._grpc.connection(peer)

    def _spawn(self, work: Coroutine[None, None, None]) -> "asyncio.Task[None]":
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: "asyncio.Task[None]") -> None:
        """What a handler does not expect is a bug, and a node with a bug does not go on."""
        self._tasks.discard(task)
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self._fail(error)

    # --- Accepting ---

    def _accept_from(self, listening: socket.socket) -> None:
        if listening in self._sockets:
            asyncio.get_running_loop().add_reader(listening, self._accept, listening)

    def _accept(self, listening: socket.socket) -> None:
        for _ in range(ACCEPTED_AT_ONCE):
            try:
                accepted, address = listening.accept()
            except (BlockingIOError, InterruptedError, ConnectionAbortedError):
                return
            except OSError:
                loop = asyncio.get_running_loop()
                loop.remove_reader(listening)
                loop.call_later(ACCEPT_AGAIN_SECONDS, self._accept_from, listening)
                return
            accepted.setblocking(False)
            self._spawn(self._open(accepted, address))

    async def _open(self, accepted: socket.socket, name: tuple[Any, ...]) -> None:
        """Agrees on TLS, if somebody begins so, and has its first words led on."""
        task = asyncio.current_task()
        assert task is not None
        connection = Connection(
            name,
            strangers=self._strangers,
            admission=self._admission,
            drop=task.cancel,
            on_end=self._connections.discard,
        )
        self._connections.add(connection)
        try:
            detector = await self._connect(accepted, connection)
        except OSError:  # it has left, or does not agree on TLS
            connection.ended()
        except asyncio.CancelledError:
            connection.ended()
            raise
        else:
            self.keep(detector)

    async def _connect(self, accepted: socket.socket, connection: Connection) -> ProtocolDetector:
        detector = ProtocolDetector(connection, self)
        loop = asyncio.get_running_loop()
        try:
            is_plain = self._tls is None or await _first_byte(accepted) != TLS_HANDSHAKE
        except BaseException:
            accepted.close()
            raise
        if self._tls is None or is_plain:
            await loop.connect_accepted_socket(lambda: detector, accepted)
        else:
            await loop.connect_accepted_socket(
                lambda: detector,
                accepted,
                ssl=self._tls.server(),
                ssl_handshake_timeout=FIRST_WORDS_SECONDS,
                ssl_shutdown_timeout=LEAVE_SECONDS_MAX,
            )
        return detector

    # --- Who answers ---

    def has(self, method: str) -> bool:
        """See ``Routes``."""
        return method in self._frames.handlers

    def serve_frames(
        self, connection: Connection, transport: asyncio.Transport, opening: Opening, rest: bytes
    ) -> None:
        """See ``Routes``."""
        self._follow(self._frames.serve(connection, transport, opening, rest), connection)

    def serve_http(
        self, connection: Connection, transport: asyncio.Transport, first: bytes
    ) -> None:
        """See ``Routes``. Whoever made its protocol also ends the connection."""
        protocol = FollowedProtocol(self._http())
        protocol.connection = connection
        transport.set_protocol(protocol)
        if not self._sockets:
            transport.abort()
        elif not connection.caller.is_encrypted and (flaw := connection.flaw("/")):
            transport.write(HTTP_REFUSAL.format(length=len(flaw) + 1, line=flaw).encode())
            transport.close()
        else:
            protocol.begin(transport, first)

    def serve_grpc(
        self, connection: Connection, transport: asyncio.Transport, first: bytes
    ) -> None:
        """See ``Routes``."""
        caller = ProxyConnection()
        caller.connection_made(transport)
        self._follow(caller, connection)
        transport.set_protocol(caller)
        transport.pause_reading()
        self._spawn(self._connect_grpc(connection, caller, first))

    async def _connect_grpc(
        self, connection: Connection, caller: ProxyConnection, first: bytes
    ) -> None:
        inner = await self._grpc.connect(connection, caller, first)
        if inner is not None:
            self.keep(inner)

    def _follow(self, end: End, connection: Connection) -> None:
        self.keep(end)
        end.lost.add_done_callback(lambda _: connection.ended())


async def _listen(host: str, port: int) -> list[socket.socket]:
    """Sockets for all addresses of a host. Raises OSError."""
    loop = asyncio.get_running_loop()
    found = await loop.getaddrinfo(
        host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
    )
    sockets: list[socket.socket] = []
    try:
        for family, *_, address in dict.fromkeys(found):
            try:
                listening = socket.create_server(address, family=family, backlog=BACKLOG)
            except OSError as error:
                if error.errno not in NO_SUCH_FAMILY:
                    raise
            else:
                listening.setblocking(False)
                # Whom it accepts has that, too: small frames wait for nobody.
                listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                sockets.append(listening)
        if not sockets:
            raise OSError(errno.EADDRNOTAVAIL, "no address of this host is of this machine")
    except OSError:
        for listening in sockets:
            listening.close()
        raise
    return sockets


async def _first_byte(connection: socket.socket) -> bytes:
    """What somebody begins with, who can still say it to somebody else. Raises OSError."""
    with contextlib.suppress(BlockingIOError):
        return connection.recv(1, socket.MSG_PEEK)
    loop = asyncio.get_running_loop()
    readable = loop.create_future()
    loop.add_reader(connection, _resolve, readable)
    try:
        await readable
    finally:
        loop.remove_reader(connection)
    return connection.recv(1, socket.MSG_PEEK)


def _resolve(waiting: "asyncio.Future[None]") -> None:
    if not waiting.done():
        waiting.set_result(None)
