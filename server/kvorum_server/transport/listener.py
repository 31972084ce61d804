"""The node's listener, which serves three protocols on one address, with or without TLS.

The protocols are the frame protocol (``framed_calls.py``), HTTP/1.1, and HTTP/2 with gRPC
(``http2``). The listener accepts a connection, performs the TLS handshake if the client starts one,
and detects the protocol from the first bytes (``protocol_detector.py``). The frame protocol and
gRPC share the same request handlers and status codes.

``connection.py`` and ``unauthenticated.py`` limit the connections that are not authenticated yet.
"""

import asyncio
import contextlib
import errno
import socket
from collections.abc import Callable, Coroutine, Mapping
from functools import partial
from typing import Protocol
from weakref import WeakSet

from kvorum_proto.net.tls import Tls
from kvorum_proto.wire.stream import LEAVE_SECONDS_MAX, TLS_SECONDS_MAX
from kvorum_server.config.initial_cluster import split_address
from kvorum_server.storage.errors import StorageError
from kvorum_server.transport.call_guard import Authorize
from kvorum_server.transport.connection import HANDSHAKE_SECONDS, Connection, TrackedProtocol
from kvorum_server.transport.framed_calls import FrameServer, Handler
from kvorum_server.transport.handshake_queue import HandshakeQueue
from kvorum_server.transport.http2.server import Http2Server
from kvorum_server.transport.protocol_detector import TLS_HANDSHAKE, Opening, ProtocolDetector
from kvorum_server.transport.tls_policy import TlsPolicy
from kvorum_server.transport.unauthenticated import UnauthenticatedConnections

BACKLOG = 4096
"""The length of the kernel's accept queue."""
ACCEPT_BATCH = 16
"""The connections accepted per event loop iteration. A small number lets a client send its first
request before newer unauthenticated connections displace it.
"""
ACCEPT_RETRY_SECONDS = 0.1
"""The delay after ``accept`` failed for lack of file descriptors or memory."""
PEEK_BYTES = 4096
"""Enough for a TLS ClientHello."""
NO_SUCH_FAMILY = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
"""Errors to ignore: a host name may resolve to IPv6 addresses on a machine without IPv6."""

HTTP_BAD_REQUEST = (
    "HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain; charset=utf-8\r\n"
    "Content-Length: {length}\r\nConnection: close\r\n\r\n{line}\n"
)


class PortInUse(StorageError):
    """The node cannot listen on an address, usually because another process does."""


class End(Protocol):
    """The node's end of an open connection of any protocol, which is closed at shutdown."""

    lost: asyncio.Future[None]

    async def close(self) -> None:
        """Close the connection immediately, and wait until it is closed."""
        ...


class Listener:
    """Accepts connections and routes each to the server for its protocol.

    `handlers` serve frames, by method name. `http` creates the protocol of an HTTP/1.1 connection.
    """

    def __init__(
        self,
        handlers: Mapping[str, Handler],
        *,
        http2: Http2Server,
        http: Callable[[], asyncio.Protocol],
        frame_bytes_max: int,
        unauthenticated: UnauthenticatedConnections,
        fail: Callable[[BaseException], None],
        tls: Tls | None = None,
        tls_policy: TlsPolicy | None = None,
        authorize: Authorize = lambda *_: None,
    ) -> None:
        self._frames = FrameServer(
            handlers, frame_bytes_max=frame_bytes_max, spawn=self._spawn, authorize=authorize
        )
        self._http2 = http2
        self._http = http
        self._tls = tls
        self._tls_policy = tls_policy or TlsPolicy()
        self._fail = fail
        self._tasks: set[asyncio.Task[None]] = set()
        self._opening: set[asyncio.Task[None]] = set()
        """The tasks in ``_tasks`` that wait for a first byte or a TLS handshake."""
        self._handshakes = HandshakeQueue()
        self._ends: set[End] = set()
        self._connections: set[Connection] = set()
        self._sockets: list[socket.socket] = []
        self._unauthenticated = unauthenticated
        self.unfreed: WeakSet[object] = WeakSet()
        """The closed connections and protocols that are still in memory. If they accumulate,
        ``node/cycle_collector.py`` runs the garbage collector.
        """

    async def start(self, address: str) -> None:
        """Start accepting connections. Raise PortInUse if `address` cannot be bound."""
        host, port = split_address(address)
        try:
            self._sockets = await _listen(host, port)
        except OSError:
            raise PortInUse(
                f"cannot listen on {address}: the port is in use or the host is not a local "
                "address; choose another --listen"
            ) from None
        for listening in self._sockets:
            self._accept_from(listening)

    def stop_accepting(self) -> None:
        """Stop accepting connections, but keep the established ones."""
        for listening in self._sockets:
            asyncio.get_running_loop().remove_reader(listening)
            listening.close()
        self._sockets.clear()

    async def close(self) -> None:
        self.stop_accepting()
        for connection in list(self._connections):
            connection.drop()
        # Wait for these tasks instead of cancelling them. Cancelling a handshake that has just
        # completed closes its transport without notifying the protocol, whose `close` would hang.
        if self._opening:
            await asyncio.wait(self._opening)
        while self._tasks or self._ends:
            for task in self._tasks:
                task.cancel()
            if self._tasks:
                await asyncio.wait(self._tasks)
            for end in list(self._ends):
                await end.close()
            await asyncio.sleep(0)  # let the callbacks remove the closed connections

    def close_revoked(self) -> None:
        for connection in list(self._connections):
            connection.close_if_revoked()

    def keep(self, end: End) -> None:
        """Make :meth:`close` close `end`, unless `end` is lost earlier."""
        self._ends.add(end)
        end.lost.add_done_callback(lambda _: self._ends.discard(end))

    def _spawn(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[None]) -> None:
        """Forget `task`. An exception in it is a programming error, and stops the node."""
        self._tasks.discard(task)
        self._opening.discard(task)
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self._fail(error)

    # --- Accepting ---

    def _accept_from(self, listening: socket.socket) -> None:
        if listening in self._sockets:  # the socket may have closed during the retry delay
            asyncio.get_running_loop().add_reader(listening, self._accept, listening)

    def _accept(self, listening: socket.socket) -> None:
        for _ in range(ACCEPT_BATCH):
            try:
                accepted, address = listening.accept()
            except BlockingIOError, InterruptedError, ConnectionAbortedError:
                return
            except OSError:
                loop = asyncio.get_running_loop()
                loop.remove_reader(listening)
                loop.call_later(ACCEPT_RETRY_SECONDS, self._accept_from, listening)
                return
            accepted.setblocking(False)
            connection = Connection(
                address,
                unauthenticated=self._unauthenticated,
                tls_policy=self._tls_policy,
                drop=partial(self._shut_down, accepted),
                on_end=self._forget,
            )
            self._connections.add(connection)
            self._opening.add(self._spawn(self._open(accepted, connection)))

    def _shut_down(self, accepted: socket.socket) -> None:
        """Make the pending operations of a socket fail, so that its owner closes it."""
        self._handshakes.remove(accepted)
        with contextlib.suppress(OSError):
            accepted.shutdown(socket.SHUT_RDWR)

    def _forget(self, connection: Connection) -> None:
        if connection in self._connections:
            self._connections.remove(connection)
            self.unfreed.add(connection)

    async def _open(self, accepted: socket.socket, connection: Connection) -> None:
        """Perform the TLS handshake, if the client starts one, and start protocol detection."""
        detector = ProtocolDetector(connection, self)
        try:
            await self._connect(accepted, connection, detector)
        except OSError:  # the client disconnected, or the TLS handshake failed
            connection.ended()
        else:
            self.keep(detector)

    async def _wait_for_tls(self, accepted: socket.socket, connection: Connection) -> bool:
        """Return False if the client does not use TLS, or True when its handshake may start."""
        first = await _peek(accepted)
        if not first.startswith(TLS_HANDSHAKE):
            return False
        connection.allow(TLS_SECONDS_MAX)
        if not await self._handshakes.add(accepted, connection.network, first):
            raise ConnectionAbortedError
        connection.start_tls()
        return True

    async def _connect(
        self, accepted: socket.socket, connection: Connection, detector: ProtocolDetector
    ) -> None:
        loop = asyncio.get_running_loop()
        try:
            is_plain = self._tls is None or not await self._wait_for_tls(accepted, connection)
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
                ssl_handshake_timeout=HANDSHAKE_SECONDS,
                ssl_shutdown_timeout=LEAVE_SECONDS_MAX,
            )

    # --- Routing ---

    def has(self, method: str) -> bool:
        return method in self._frames.handlers

    def serve_frames(
        self, connection: Connection, transport: asyncio.Transport, opening: Opening, rest: bytes
    ) -> None:
        self._follow(self._frames.serve(connection, transport, opening, rest), connection)

    def serve_http(
        self, connection: Connection, transport: asyncio.Transport, first: bytes
    ) -> None:
        """Pass `connection` to the HTTP/1.1 server, unless the connection lacks required TLS."""
        protocol = TrackedProtocol(self._http())
        protocol.connection = connection
        transport.set_protocol(protocol)
        if not self._sockets:  # the node is shutting down
            transport.abort()
        elif not connection.caller.is_encrypted and (reason := connection.check_tls("/")):
            # Over TLS, the policy depends on the path, so the HTTP server checks each request.
            transport.write(HTTP_BAD_REQUEST.format(length=len(reason) + 1, line=reason).encode())
            transport.close()
        else:
            protocol.begin(transport, first)

    def serve_http2(
        self, connection: Connection, transport: asyncio.Transport, first: bytes
    ) -> None:
        self._follow(self._http2.serve(connection, transport, first), connection)

    def _follow(self, end: End, connection: Connection) -> None:
        self.keep(end)
        end.lost.add_done_callback(lambda _: connection.ended())
        end.lost.add_done_callback(lambda _: self.unfreed.add(end))


async def _listen(host: str, port: int) -> list[socket.socket]:
    """Return a listening socket for each local address of `host`, or raise OSError."""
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
                # Accepted sockets inherit this option, so small frames are not delayed.
                listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                sockets.append(listening)
        if not sockets:
            raise OSError(
                errno.EADDRNOTAVAIL,
                f"the host name {host} does not resolve to an address of this machine, so the "
                "node cannot listen on it",
            )
    except OSError:
        for listening in sockets:
            listening.close()
        raise
    return sockets


async def _peek(connection: socket.socket) -> bytes:
    """Wait for the first bytes of `connection`, and return them without consuming them."""
    with contextlib.suppress(BlockingIOError):
        return connection.recv(PEEK_BYTES, socket.MSG_PEEK)
    loop = asyncio.get_running_loop()
    readable = loop.create_future()
    loop.add_reader(connection, _resolve, readable)
    try:
        await readable
    finally:
        loop.remove_reader(connection)
    return connection.recv(PEEK_BYTES, socket.MSG_PEEK)


def _resolve(waiting: asyncio.Future[None]) -> None:
    if not waiting.done():
        waiting.set_result(None)
