"""Frame streams over TCP or TLS, between clients and nodes and between nodes.

::

    dialled  = "kvorum/1 " method [" " token] "\\n"  frame*  [end]
    accepted = "kvorum/1\\n"                         frame*  [end]
    frame    = length (4)  payload (length)
    end      = length (4) with its highest bit set  reason (length)

The connecting side sends ``dialled``, and the other side ``accepted``. Sizes are in bytes, integers
are big-endian, and a payload is a protobuf message of this package. A side that has finished
sending writes an end marker. Its reason is empty on success, and otherwise a gRPC status name, a
space and a one-line message. A connection that closes without an end marker is broken.

A side that receives an unacceptable frame ends the stream with the reason, so that both sides can
report it. To disconnect, a side half-closes the connection; over TLS, which cannot be half-closed,
it sends a second end marker. ``grpc_stream.py`` carries the same frames over gRPC.
"""

import asyncio
import contextlib
import errno
import socket
import ssl
import struct
from collections import deque
from collections.abc import Callable
from typing import Any, cast

from aiohappyeyeballs import start_connection

from kvorum_proto.net.certificate_names import Names, names_in
from kvorum_proto.net.endpoints import is_literal
from kvorum_proto.net.timeouts import stepped_timeout
from kvorum_proto.net.tls import ANY_NODE, TLS_NOT_SUPPORTED, TLS_REQUIRED, Tls, reason_of
from kvorum_proto.runtime.threads import getaddrinfo

MESSAGE_BYTES_MAX = 8 << 20
"""The maximum size of a frame to or from a client."""
CONNECT_SECONDS_MAX = 2.0
TLS_SECONDS_MAX = 15.0
"""The timeout of a TLS handshake, which may wait behind those of all other clients."""
NEXT_ADDRESS_SECONDS = 0.25
"""The Happy Eyeballs delay before the next address of a host is tried in parallel."""
RECEIVE_BYTES = 96 << 10
"""The buffer size of one ``recv``. With asyncio's default of 256 KiB, glibc would map and unmap the
buffer for every message.
"""
UNREAD_BYTES_MAX = 1 << 20
UNSENT_BYTES_MAX = 1 << 20
LEAVE_SECONDS_MAX = 1.0
"""How long a graceful close waits for the peer to receive the last data and disconnect."""

ANSWER = b"kvorum/1\n"
"""The first line of the accepting side. ``OPENING`` is that of the connecting side."""
OPENING = b"kvorum/1 %s\n"
HEAD = struct.Struct(">I")
HEAD_BYTES = HEAD.size
END = 1 << 31
"""The bit of a frame's length (``HEAD``) that marks the end of the stream."""

TLS_RECORDS = (b"\x15\x03", b"\x16\x03")
"""The first bytes of a TLS alert and of a TLS handshake."""


ROUND_TRIP = struct.Struct("=68xI")
"""The position of the smoothed round-trip time, in microseconds, in Linux's ``tcp_info``."""

KEEPALIVE = {"TCP_KEEPIDLE": 5, "TCP_KEEPALIVE": 5, "TCP_KEEPINTVL": 1, "TCP_KEEPCNT": 3}
"""TCP keepalive settings: idle seconds (TCP_KEEPALIVE on macOS), probe interval and probe count."""
UNACKNOWLEDGED_MS_MAX = 4_000
"""How long sent data may remain unacknowledged before the connection is dropped (TCP_USER_TIMEOUT).

On Linux, the timeout also applies to unanswered TCP keepalive probes, and overrides TCP_KEEPCNT.
"""
SLOW_READER_MS_MAX = 60_000
"""The same timeout for a node's connections from clients, which may read slowly or pause."""


class StreamBroken(Exception):
    """A stream failed or could not be opened. The message is a short phrase for use in a longer
    error message.

    `status` is the name of the gRPC status, if the peer sent one.
    """

    def __init__(self, reason: str, status: str = "") -> None:
        super().__init__(reason)
        self.status = status


class TlsNotSupported(StreamBroken):
    """The peer responded, but not with TLS."""


class Stream(asyncio.Protocol):
    """One end of a stream.

    On the connecting side, `preamble` is the line that the peer must send before its first frame.
    One task may read while another writes. Writes block only when more than UNSENT_BYTES_MAX are
    buffered, and reading from the socket pauses above UNREAD_BYTES_MAX. The kernel detects a dead
    machine through keepalive probes and unacknowledged data. A paused process must be detected by
    the caller's timeouts.
    """

    def __init__(
        self,
        *,
        frame_bytes_max: int = MESSAGE_BYTES_MAX,
        preamble: bytes = b"",
        unacknowledged_ms_max: int = UNACKNOWLEDGED_MS_MAX,
    ) -> None:
        loop = asyncio.get_running_loop()
        self._loop = loop
        self._frame_bytes_max = frame_bytes_max
        self._preamble = preamble
        self._unacknowledged_ms_max = unacknowledged_ms_max
        self._transport: asyncio.Transport
        self._received = bytearray()
        """The bytes that are not parsed yet."""
        self._awaited_bytes = 0
        """The size that ``_received`` must reach to hold the next frame, as far as it is known."""
        self._frames: deque[bytes] = deque()
        self._unread_bytes = 0
        self._is_paused = False
        self._reader: asyncio.Future[None] | None = None
        self._callback: Callable[[bytes], None] | None = None
        """The callback for incoming frames. If None, they are queued for ``read``."""
        self._failure: BaseException | None = None
        """The exception that the callback has raised, if any."""
        self._writer: asyncio.Future[None] | None = None
        self.is_full = False
        self._broken: tuple[str, str] | None = None
        """The reason and status of the stream's failure."""
        self._has_ended = False
        """Whether the peer has sent its end marker."""
        self._is_over = False
        """Whether this side has sent its end marker."""
        self._is_discarding = False
        """Whether incoming frames are dropped because the stream is closing or has failed."""
        self._discard_bytes = 0
        """The remaining bytes of the payload that is being discarded."""
        self.lost: asyncio.Future[None] = loop.create_future()
        """Completed when the connection is closed."""

    def peer(self) -> str:
        return address_of(self._transport)

    @property
    def names(self) -> Names:
        """The node name or user name in the peer's certificate; empty without TLS."""
        return names_in(self._transport.get_extra_info("peercert"))

    def round_trip_seconds(self) -> float | None:
        return round_trip_seconds(self._transport)

    # --- Reading and writing ---

    async def read(self) -> bytes | None:
        """Return the next frame, or None if the peer has ended the stream normally. Raise
        StreamBroken if the stream has failed. See also ``deliver_to``.
        """
        while not self._frames:
            if self._failure is not None:
                raise self._failure
            if self._broken is not None:
                raise StreamBroken(*self._broken)
            if self._has_ended:
                return None
            self._reader = self._loop.create_future()
            await self._reader
        return self._pop_frame()

    def _pop_frame(self) -> bytes:
        frame = self._frames.popleft()
        self._unread_bytes -= len(frame)
        if self._is_paused and self._unread_bytes <= UNREAD_BYTES_MAX // 2:
            self._is_paused = False
            self._transport.resume_reading()
        return frame

    def deliver_to(self, callback: Callable[[bytes], None] | None) -> None:
        """Pass each frame to `callback` as soon as it arrives. Pass None to remove the callback.

        While a callback is set, ``read`` returns no frames and waits for the end of the stream. If
        `callback` raises an exception, delivery stops and ``read`` raises that exception.
        """
        self._callback = callback
        while self._frames and self._callback is not None:
            self._handle_frame(self._pop_frame())

    def _handle_frame(self, frame: bytes) -> None:
        if self._failure is not None:
            return
        if self._callback is None:
            self._frames.append(frame)
            self._unread_bytes += len(frame)
            _wake(self._reader)
            if self._unread_bytes > UNREAD_BYTES_MAX and not self._is_paused:
                self._is_paused = True
                self._transport.pause_reading()
            return
        try:
            self._callback(frame)
        except BaseException as error:  # noqa: BLE001 - re-raised by read
            self._failure = error
            _wake(self._reader)

    async def write(self, frame: bytes) -> None:
        """Send a frame, waiting under backpressure. Raise StreamBroken if the stream is closed."""
        self.post(frame)
        while self.is_full:
            self._writer = self._loop.create_future()
            await self._writer

    def post(self, frame: bytes) -> None:
        """Like ``write``, but without waiting. Check ``is_full`` to avoid unbounded buffering."""
        if self.lost.done() or self._is_over:
            raise StreamBroken(*(self._broken or ("the stream is closed", "")))
        self._transport.write(HEAD.pack(len(frame)) + frame)

    def end(self, status: str = "", reason: str = "") -> None:
        """Send the end marker, with a gRPC `status` and a `reason` after an error. Idempotent."""
        if self._is_over or self.lost.done():
            return
        self._is_over = True
        text = f"{status} {reason}".strip().encode()
        self._transport.write(HEAD.pack(END | len(text)) + text)

    async def leave(self, status: str = "", reason: str = "") -> None:
        """End the stream, wait briefly for the peer to disconnect, and close the connection."""
        self.end(status, reason)
        self._is_discarding = True
        if not self._transport.is_closing():
            if self._is_paused:
                self._transport.resume_reading()  # to notice the peer's disconnect
            if self._transport.can_write_eof():
                with contextlib.suppress(OSError):  # the peer has already disconnected
                    self._transport.write_eof()
            else:
                self._transport.write(HEAD.pack(END))  # TLS cannot be half-closed
        await asyncio.wait((self.lost,), timeout=LEAVE_SECONDS_MAX)
        await self.close()

    async def close(self) -> None:
        """Close the connection and discard data in flight. Idempotent."""
        self._transport.abort()
        await asyncio.shield(self.lost)

    def abandon(self) -> None:
        """Close the transport of a failed connection attempt, if the attempt has created one."""
        if hasattr(self, "_transport"):
            self._transport.abort()

    # --- asyncio.Protocol callbacks ---

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=UNSENT_BYTES_MAX)
        if hasattr(transport, "max_size"):  # only asyncio's plain TCP transport
            transport.max_size = RECEIVE_BYTES
        _keep_alive(transport.get_extra_info("socket"), self._unacknowledged_ms_max)

    def data_received(self, data: bytes) -> None:
        # Most reads return whole frames, which are parsed without the buffer.
        if self._received or self._preamble or self._is_discarding:
            data = self._buffer(data)
        else:
            data = bytes(data)  # the event loop of Windows passes a bytearray
        begin = 0
        size = len(data)
        while size - begin >= HEAD_BYTES and not self._has_ended:
            (head,) = HEAD.unpack_from(data, begin)
            length = head & ~END
            if length > self._frame_bytes_max:
                self._reject(
                    f"a frame has {length:,} bytes; the limit is {self._frame_bytes_max:,}"
                )
                self._received += data[begin:]
                return
            end = begin + HEAD_BYTES + length
            if size < end:
                self._awaited_bytes = end - begin
                break
            if head & END:
                self._handle_end(data[begin + HEAD_BYTES : end])
            else:
                self._handle_frame(data[begin + HEAD_BYTES : end])
            begin = end
        if begin < size:
            self._received += data[begin:]
            if self._has_ended:
                self._hang_up()  # the data is a second end marker

    def _buffer(self, data: bytes) -> bytes:
        """Add `data` to the buffer. Remove and return the buffer's content if it can be parsed."""
        self._received += data
        if self._preamble and not self._consume_preamble():
            return b""
        if self._is_discarding:
            self._discard_received()
            return b""
        if len(self._received) < self._awaited_bytes:
            return b""
        self._awaited_bytes = 0
        content = bytes(self._received)
        self._received.clear()
        return content

    def _discard_received(self) -> None:
        """Discard received frames, but parse their headers to notice the end of the stream."""
        received = self._received
        while True:
            passed = min(self._discard_bytes, len(received))
            del received[:passed]
            self._discard_bytes -= passed
            if len(received) < HEAD.size:
                return
            if self._has_ended:
                self._hang_up()  # the data is a second end marker
                return
            (head,) = HEAD.unpack_from(received)
            del received[: HEAD.size]
            self._has_ended = bool(head & END)
            self._discard_bytes = head & ~END

    def _hang_up(self) -> None:
        self._received.clear()
        if not self._transport.is_closing():
            self._transport.close()

    def _consume_preamble(self) -> bool:
        """Consume the preamble, and return whether all of it has arrived. Abort if it is wrong."""
        preamble = self._preamble
        received = self._received
        if received.startswith(TLS_RECORDS):
            self._break(TLS_REQUIRED)
        elif not preamble.startswith(received[: len(preamble)]):
            self._break("the server is not a kvorum node")
        elif len(received) >= len(preamble):
            self._preamble = b""
            del received[: len(preamble)]
        return not self._preamble

    def _handle_end(self, text: bytes) -> None:
        self._has_ended = True
        status, _, reason = text.decode("utf-8", "replace").partition(" ")
        if status:
            self._broken = reason, status
        _wake(self._reader)

    def _reject(self, reason: str) -> None:
        """Fail the stream with `reason` on both sides, and discard all further input."""
        if self._broken is None:
            self._broken = reason, ""
        self.end("RESOURCE_EXHAUSTED", reason)
        self._is_discarding = True
        _wake(self._reader)

    def _break(self, reason: str) -> None:
        if self._broken is None:
            self._broken = reason, ""
        self._transport.abort()

    def pause_writing(self) -> None:
        self.is_full = True

    def resume_writing(self) -> None:
        self.is_full = False
        _wake(self._writer)

    def connection_lost(self, error: Exception | None) -> None:
        if self._broken is None and not self._has_ended:
            if isinstance(error, ssl.SSLError):
                reason = reason_of(error)
            else:
                reason = "connection reset" if error else "connection closed"
            self._broken = reason, ""
        self.is_full = False
        _wake(self._reader)
        _wake(self._writer)
        if not self.lost.done():
            self.lost.set_result(None)


def address_of(transport: asyncio.BaseTransport) -> str:
    """Return the peer's ``host:port``, or "" if it is unknown."""
    name = transport.get_extra_info("peername")
    return written(name) if name else ""


def written(name: tuple[Any, ...]) -> str:
    """Format a socket address as ``host:port``.

    >>> written(("10.0.0.7", 7400)), written(("::1", 7400, 0, 0))
    ('10.0.0.7:7400', '[::1]:7400')
    """
    host, port = name[:2]
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def round_trip_seconds(transport: asyncio.BaseTransport) -> float | None:
    """Return the kernel's estimate of the TCP round-trip time, or None if it is unavailable."""
    connection = transport.get_extra_info("socket")
    if connection is None or transport.is_closing() or not hasattr(socket, "TCP_INFO"):
        return None
    try:
        known = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, ROUND_TRIP.size)
    except OSError:  # the connection has just closed
        return None
    return float(ROUND_TRIP.unpack(known)[0]) / 1_000_000


def _wake(waiting: asyncio.Future[None] | None) -> None:
    if waiting is not None and not waiting.done():
        waiting.set_result(None)


async def dial(
    address: str,
    method: str,
    *,
    frame_bytes_max: int = MESSAGE_BYTES_MAX,
    tls: Tls | None = None,
    server_name: str = "",
    token: str = "",
    on_connect: Callable[[], None] = lambda: None,
) -> Stream:
    """Open a stream to `address` (``host:port``) for an RPC method such as ``KV/Session``.

    The caller must close the stream. `token` authenticates the caller. Raise StreamBroken on
    failure, at the latest after CONNECT_SECONDS_MAX plus, with `tls`, TLS_SECONDS_MAX.

    With `tls`, the peer's certificate must match `server_name`, which defaults to the host and may
    be ANY_NODE, and `on_connect` is called between the TCP connection and the TLS handshake.
    """
    stream = Stream(frame_bytes_max=frame_bytes_max, preamble=ANSWER)
    transport = await _connect(address, stream, tls, server_name, on_connect)
    transport.write(OPENING % f"{method} {token}".rstrip().encode())
    return stream


async def names_at(address: str, tls: Tls, server_name: str = "") -> Names:
    """Return the names in the verified certificate of `address`. Raise StreamBroken."""
    transport = await _connect(address, Stream(), tls, server_name)
    names = names_in(transport.get_extra_info("peercert"))
    transport.abort()
    return names


async def accepts_connections(address: str) -> bool:
    try:
        transport = await _connect(address, Stream(), None, "")
    except StreamBroken:
        return False
    transport.abort()
    return True


async def speaks_tls(address: str) -> bool:
    """Return whether `address` completes a TLS handshake, without verifying its certificate."""
    host, _, port = address.rpartition(":")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    try:
        security = {"ssl": context, "server_hostname": host.strip("[]")}
        transport = await _reach(host.strip("[]"), int(port), Stream(), security)
    except OSError:
        return False
    transport.abort()
    return True


async def _connect(
    address: str,
    stream: Stream,
    tls: Tls | None,
    server_name: str,
    on_connect: Callable[[], None] = lambda: None,
) -> asyncio.Transport:
    """Raise StreamBroken if the connection fails or the server's certificate is rejected."""
    host, _, port = address.rpartition(":")
    host = host.strip("[]")
    security: dict[str, Any] = {}
    if tls is not None:
        is_any = server_name == ANY_NODE
        has_name = bool(server_name) and not is_any
        security = {
            "ssl": tls.client_of_any_host() if is_any else tls.client(),
            "server_hostname": server_name if has_name else host,
            "ssl_shutdown_timeout": LEAVE_SECONDS_MAX,
        }
    try:
        transport = await _reach(host, int(port), stream, security, on_connect)
    except OSError as error:
        clause = _clause(error)
        if clause == TLS_NOT_SUPPORTED:
            raise TlsNotSupported(clause) from None
        raise StreamBroken(clause) from None
    if server_name == ANY_NODE and not names_in(transport.get_extra_info("peercert")).node:
        transport.abort()
        raise StreamBroken(
            "the server's certificate is not a node certificate: it has no DNS name of the form "
            "NAME.node.kvorum.internal; give that server a certificate from 'kvorum cert node NAME'"
        )
    return transport


async def _reach(
    host: str,
    port: int,
    stream: Stream,
    security: dict[str, Any],
    on_connect: Callable[[], None] = lambda: None,
) -> asyncio.Transport:
    """Connect to the first address of `host` that responds. Raise OSError if none does.

    `security` holds the TLS arguments of ``create_connection``, and is empty without TLS.
    """
    loop = asyncio.get_running_loop()
    async with stepped_timeout(CONNECT_SECONDS_MAX):
        if not is_literal(host):
            found = await getaddrinfo(host, port, socket.SOCK_STREAM)
        elif security:
            # This does not block, because `host` is an IP address.
            found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        else:
            transport, _ = await loop.create_connection(lambda: stream, host, port)
            return transport
        delay = NEXT_ADDRESS_SECONDS if len(found) > 1 else None
        connection = await start_connection(found, happy_eyeballs_delay=delay)
    on_connect()
    # TLS_SECONDS_MAX is long, to allow for a busy node. Enable keepalive before the handshake, so
    # that the kernel detects a dead machine sooner.
    _keep_alive(connection, UNACKNOWLEDGED_MS_MAX)
    if not isinstance(loop, asyncio.BaseEventLoop):  # uvloop
        connection = _UvloopSocket(fileno=connection.detach())
    async with stepped_timeout(TLS_SECONDS_MAX):
        try:
            transport, _ = await loop.create_connection(lambda: stream, sock=connection, **security)
        except asyncio.CancelledError:
            # At the end of the handshake, uvloop may close the socket but not the TLS transport,
            # which would write to that socket and log an error.
            stream.abandon()
            raise
    return transport


class _UvloopSocket(socket.socket):
    """A socket that only uvloop closes.

    After an early reset, uvloop closes the descriptor but leaves it in the socket object. The usual
    finalizer would then close whichever file has reused that number.
    """

    def __del__(self) -> None:
        self.detach()


def _keep_alive(connection: socket.socket, unacknowledged_ms_max: int) -> None:
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in {**KEEPALIVE, "TCP_USER_TIMEOUT": unacknowledged_ms_max}.items():
        if hasattr(socket, name):
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def _clause(error: OSError) -> str:
    """Return the message of the StreamBroken for a connection error.

    >>> _clause(ConnectionRefusedError(errno.ECONNREFUSED, "Connect call failed ..."))
    'connection refused'
    """
    if isinstance(error, ssl.SSLError):
        return reason_of(error)
    if isinstance(error, TimeoutError):
        return "connection timed out: the node did not answer in time"
    if isinstance(error, socket.gaierror):
        return "unknown host name"
    known = {
        errno.ECONNREFUSED: "connection refused",
        errno.ECONNRESET: "connection reset",
        errno.EHOSTUNREACH: "no route to host",
        errno.ENETUNREACH: "no route to host",
    }
    for number, clause in known.items():
        # The combined error for several addresses may have their numbers only in its message.
        if error.errno == number or f"[Errno {number}]" in str(error):
            return clause
    return " ".join(str(error).split())[:200] or "connection closed"
