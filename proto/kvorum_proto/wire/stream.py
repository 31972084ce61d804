"""Streams of frames over TCP or TLS: how our programs speak with nodes, and nodes with each other.

::

    dialled  = "kvorum/1 " method [" " token] "\\n"  frame*  [end]
    accepted = "kvorum/1\\n"                         frame*  [end]
    frame    = length (4)  payload (length)
    end      = length (4) with its highest bit set  reason (length)

Integers are big-endian; a payload is a message of this package. Who has nothing more to say sends
an *end*: without a reason when all is well, else the name of a gRPC status, a space, and one line
for people. A connection that closes without an end has broken. Who gets a frame that it cannot take
ends the stream with the reason, so that both sides can say it. Who leaves shuts down its half of
the connection; TLS knows no halves, and a second end stands for that. ``docs/develop/design.md``
says why there is gRPC beside it.
"""

import asyncio
import contextlib
import errno
import socket
import ssl
import struct
from collections import deque
from collections.abc import Callable
from typing import Any, TypeVar, cast

from kvorum_proto.net.certificate_names import Names, names_in
from kvorum_proto.net.endpoints import is_literal
from kvorum_proto.net.tls import ANY_NODE, SPEAKS_NO_TLS, WANTS_TLS, Tls, reason_of

MESSAGE_BYTES_MAX = 8 << 20
"""Of a frame that a client sends or gets."""
CONNECT_SECONDS_MAX = 2.0
NEXT_ADDRESS_SECONDS = 0.25
"""A host with several addresses: when the next one is tried beside those that have not answered."""
UNREAD_BYTES_MAX = 1 << 20
UNSENT_BYTES_MAX = 1 << 20
LEAVE_SECONDS_MAX = 1.0
"""How long the other side may take to hear why a stream has ended."""

ANSWER = b"kvorum/1\n"
OPENING = b"kvorum/1 %s\n"
HEAD = struct.Struct(">I")
END = 1 << 31

WRONG_PASSWORD = "no user of this name has this password"
"""The reason with which every node would end that login."""

TLS_RECORDS = (b"\x15\x03", b"\x16\x03")
"""How an alert begins, and a handshake."""

AnyProtocol = TypeVar("AnyProtocol", bound=asyncio.BaseProtocol)

ROUND_TRIP = struct.Struct("=68xI")
"""Where Linux has the smoothed round trip in its ``tcp_info``, in microseconds."""

KEEPALIVE = {"TCP_KEEPIDLE": 5, "TCP_KEEPINTVL": 1, "TCP_KEEPCNT": 3}
"""When a silent connection is probed, and how often before a machine is taken for gone."""
UNTAKEN_MS_MAX, SLOW_READER_MS_MAX = 4_000, 60_000
"""A machine is gone that has taken nothing for so long. Linux also ends a silent connection by this
limit, whatever the number of probes. Only clients that were served have the longer one: they may
read slowly, or not at all for a while."""


class StreamBroken(Exception):
    """A stream ended or could not be opened; the text says why, in one clause.

    ``status`` is the name of a gRPC status when the other side has said why.
    """

    def __init__(self, reason: str, status: str = "") -> None:
        super().__init__(reason)
        self.status = status


class SpeaksNoTls(StreamBroken):
    """The other side has answered, and not with TLS."""


class Stream(asyncio.Protocol):
    """One end of a stream. ``answer`` is what a dialled one has to begin with.

    One task may read and another one write at the same time. Nobody waits for the network as long
    as no more than UNSENT_BYTES_MAX are on their way out; what comes in waits in the kernel when
    UNREAD_BYTES_MAX are here and not read. The kernel notices a machine that is gone, by probes on
    a silent connection and by what it does not take on a busy one; a process that stands still is
    for whoever waits for its answer to notice.
    """

    def __init__(
        self,
        *,
        frame_bytes_max: int = MESSAGE_BYTES_MAX,
        answer: bytes = b"",
        untaken_ms_max: int = UNTAKEN_MS_MAX,
    ) -> None:
        loop = asyncio.get_running_loop()
        self._loop = loop
        self._frame_bytes_max = frame_bytes_max
        self._answer = answer
        self._untaken_ms_max = untaken_ms_max
        self._transport: asyncio.Transport
        self._received = bytearray()
        self._frames: deque[bytes] = deque()
        self._unread_bytes = 0
        self._is_paused = False
        self._reader: asyncio.Future[None] | None = None
        self._take: Callable[[bytes], None] | None = None
        """Who gets frames as they come; nobody: they wait to be read."""
        self._failure: BaseException | None = None
        """What taking one has raised."""
        self._writer: asyncio.Future[None] | None = None
        self.is_full = False
        """Whether the other side is slow to take what was written."""
        self._broken: tuple[str, str] | None = None
        """Why nothing more will come, and the status that came with it."""
        self._has_ended = False
        """The other side has said that it has nothing more to say."""
        self._is_over = False
        """We have said so."""
        self._is_deaf = False
        """What comes is let go."""
        self._unheard_bytes = 0
        """Of the payload that is let go, how much is still to come."""
        self.lost: asyncio.Future[None] = loop.create_future()
        """Done when the connection is gone."""

    def peer(self) -> str:
        """The address of the other side."""
        return address_of(self._transport)

    @property
    def names(self) -> Names:
        """Whom the certificate of the other side names; nobody without TLS."""
        return names_in(self._transport.get_extra_info("peercert"))

    def round_trip_seconds(self) -> float | None:
        """See the function; None where the system does not tell."""
        return round_trip_seconds(self._transport)

    # --- For those who speak ---

    async def read(self) -> bytes | None:
        """The next frame; None when the other side has nothing more to say and all is well.

        Raises StreamBroken, and what ``deliver_to`` says.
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
        return self._take_out()

    def _take_out(self) -> bytes:
        """The oldest frame; more may come when most of them are taken."""
        frame = self._frames.popleft()
        self._unread_bytes -= len(frame)
        if self._is_paused and self._unread_bytes <= UNREAD_BYTES_MAX // 2:
            self._is_paused = False
            self._transport.resume_reading()
        return frame

    def deliver_to(self, take: Callable[[bytes], None] | None) -> None:
        """Hands frames to ``take`` from here on, within the loop pass in which they arrive; None:
        to nobody any more. What it raises, the next ``read`` raises, and no frame comes after that;
        until then ``read`` waits for the end of the stream.
        """
        self._take = take
        if self._frames:
            self._deliver()

    def _deliver(self) -> None:
        while self._frames and self._take is not None and self._failure is None:
            frame = self._take_out()
            try:
                self._take(frame)
            except BaseException as error:  # noqa: BLE001 - for who reads
                self._failure = error
                self._frames.clear()
                _wake(self._reader)

    async def write(self, frame: bytes) -> None:
        """Sends a frame; waits while the other side is slow to take them. Raises StreamBroken."""
        self.post(frame)
        while self.is_full:
            self._writer = self._loop.create_future()
            await self._writer

    def post(self, frame: bytes) -> None:
        """Sends a frame, and leaves it to the caller to stop when it ``is_full``. Raises
        StreamBroken.
        """
        if self.lost.done() or self._is_over:
            raise StreamBroken(*(self._broken or ("the stream is closed", "")))
        self._transport.write(HEAD.pack(len(frame)) + frame)

    def end(self, status: str = "", reason: str = "") -> None:
        """Says that nothing more will be written, and why, if that is no good end; idempotent."""
        if self._is_over or self.lost.done():
            return
        self._is_over = True
        text = f"{status} {reason}".strip().encode()
        self._transport.write(HEAD.pack(END | len(text)) + text)

    async def leave(self, status: str = "", reason: str = "") -> None:
        """Ends the stream and waits until the other side has all that was written, the reason
        included, or takes too long; then drops the connection.
        """
        self.end(status, reason)
        self._is_deaf = True
        if not self._transport.is_closing():
            if self._is_paused:
                self._transport.resume_reading()
            if self._transport.can_write_eof():
                with contextlib.suppress(OSError):  # the other side is gone already
                    self._transport.write_eof()
            else:
                self._transport.write(HEAD.pack(END))
        await asyncio.wait((self.lost,), timeout=LEAVE_SECONDS_MAX)
        await self.close()

    async def close(self) -> None:
        """Drops the connection with all that is under way; idempotent."""
        self._transport.abort()
        await asyncio.shield(self.lost)

    # --- For the event loop ---

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """The connection stands."""
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=UNSENT_BYTES_MAX)
        connection: socket.socket = transport.get_extra_info("socket")
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in {**KEEPALIVE, "TCP_USER_TIMEOUT": self._untaken_ms_max}.items():
            if hasattr(socket, name):
                connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)

    def data_received(self, data: bytes) -> None:
        """Cuts what has come into frames."""
        received = self._received
        received += data
        if self._answer and not self._is_answered():
            return
        if self._is_deaf:
            self._let_go()
            return
        begin = 0
        while len(received) - begin >= HEAD.size and not self._has_ended:
            (head,) = HEAD.unpack_from(received, begin)
            length = head & ~END
            if length > self._frame_bytes_max:
                del received[:begin]
                self._refuse(f"a frame has {length:,} bytes; at most {self._frame_bytes_max:,}")
                return
            end = begin + HEAD.size + length
            if len(received) < end:
                break
            with memoryview(received) as view:
                payload = bytes(view[begin + HEAD.size : end])
            begin = end
            if head & END:
                self._take_end(payload)
            else:
                self._frames.append(payload)
                self._unread_bytes += length
        del received[:begin]
        if self._take is not None:
            self._deliver()
        if begin and (self._take is None or self._has_ended):
            _wake(self._reader)
        if received and self._has_ended:
            self._hang_up()
        if self._unread_bytes > UNREAD_BYTES_MAX and not self._is_paused:
            self._is_paused = True
            self._transport.pause_reading()

    def _let_go(self) -> None:
        """Looks for nothing in what has come but that the other side leaves, too."""
        received = self._received
        while True:
            passed = min(self._unheard_bytes, len(received))
            del received[:passed]
            self._unheard_bytes -= passed
            if len(received) < HEAD.size:
                return
            if self._has_ended:
                self._hang_up()
                return
            (head,) = HEAD.unpack_from(received)
            del received[: HEAD.size]
            self._has_ended = bool(head & END)
            self._unheard_bytes = head & ~END

    def _hang_up(self) -> None:
        """The other side has left."""
        self._received.clear()
        if not self._transport.is_closing():
            self._transport.close()

    def _is_answered(self) -> bool:
        """Whether the other side has begun as a node begins; breaks the stream if it never will."""
        answer, received = self._answer, self._received
        if received.startswith(TLS_RECORDS):
            self._break(WANTS_TLS)
        elif not answer.startswith(received[: len(answer)]):
            self._break("what answers is no node of kvorum")
        elif len(received) >= len(answer):
            self._answer = b""
            del received[: len(answer)]
        return not self._answer

    def _take_end(self, text: bytes) -> None:
        self._has_ended = True
        status, _, reason = text.decode("utf-8", "replace").partition(" ")
        if status:
            self._broken = reason, status

    def _refuse(self, reason: str) -> None:
        """Nothing more can be read here; the other side is told why, and the reader, who leaves."""
        self._broken = self._broken or (reason, "")
        self.end("RESOURCE_EXHAUSTED", reason)
        self._is_deaf = True
        _wake(self._reader)

    def _break(self, reason: str) -> None:
        self._broken = self._broken or (reason, "")
        self._transport.abort()

    def pause_writing(self) -> None:
        """Too much waits for the other side."""
        self.is_full = True

    def resume_writing(self) -> None:
        """It has taken most of it."""
        self.is_full = False
        _wake(self._writer)

    def connection_lost(self, error: Exception | None) -> None:
        """The connection is gone, whoever has ended it."""
        if self._broken is None and not self._has_ended:
            reason = "connection reset" if error else "connection closed"
            self._broken = reason_of(error) if isinstance(error, ssl.SSLError) else reason, ""
        self.is_full = False
        _wake(self._reader)
        _wake(self._writer)
        if not self.lost.done():
            self.lost.set_result(None)


def address_of(transport: asyncio.BaseTransport) -> str:
    """``host:port`` of the other side of a connection; empty when it was never there."""
    name = transport.get_extra_info("peername")
    return written(name) if name else ""


def written(name: tuple[Any, ...]) -> str:
    """An address of a socket as ``host:port``.

    >>> written(("10.0.0.7", 7400)), written(("::1", 7400, 0, 0))
    ('10.0.0.7:7400', '[::1]:7400')
    """
    host, port = name[:2]
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def round_trip_seconds(transport: asyncio.BaseTransport) -> float | None:
    """Until the other machine has acknowledged what it gets, by the kernel's own estimate."""
    connection = transport.get_extra_info("socket")
    if connection is None or transport.is_closing() or not hasattr(socket, "TCP_INFO"):
        return None
    try:
        known = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, ROUND_TRIP.size)
    except OSError:  # it has just ended
        return None
    return float(ROUND_TRIP.unpack(known)[0]) / 1_000_000


def _wake(waiting: "asyncio.Future[None] | None") -> None:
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
) -> Stream:
    """Opens a stream to ``host:port`` for a method such as ``KV/Session``. Close it.

    With ``tls`` the certificate of the other side has to be for ``server_name``, or for the host if
    there is none; see also ANY_NODE. ``token`` says who asks. Raises StreamBroken, at the latest
    after CONNECT_SECONDS_MAX.
    """
    transport, stream = await _connect(
        address,
        lambda: Stream(frame_bytes_max=frame_bytes_max, answer=ANSWER),
        tls,
        server_name,
    )
    transport.write(OPENING % f"{method} {token}".rstrip().encode())
    return stream


async def names_at(address: str, tls: Tls, server_name: str = "") -> Names:
    """Whom the certificate at an address names, if ``dial`` would take it. Raises StreamBroken."""
    transport, _ = await _connect(address, asyncio.Protocol, tls, server_name)
    names = names_in(transport.get_extra_info("peercert"))
    transport.abort()
    return names


async def speaks_tls(address: str) -> bool:
    """Whether whoever is at an address agrees on TLS, whatever its certificate."""
    host, _, port = address.rpartition(":")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    try:
        security = {"ssl": context, "server_hostname": host.strip("[]")}
        transport, _ = await _reach(host.strip("[]"), int(port), asyncio.Protocol, security)
    except OSError:
        return False
    transport.abort()
    return True


async def _connect(
    address: str, make: Callable[[], AnyProtocol], tls: Tls | None, server_name: str
) -> tuple[asyncio.Transport, AnyProtocol]:
    """A connection to ``host:port``, on which TLS is agreed, if wanted. Raises StreamBroken."""
    host, _, port = address.rpartition(":")
    host = host.strip("[]")
    security: dict[str, Any] = {}
    if tls is not None:
        is_any = server_name == ANY_NODE
        security = {
            "ssl": tls.client_of_any_host() if is_any else tls.client(),
            "server_hostname": host if is_any else server_name or host,
            "ssl_shutdown_timeout": LEAVE_SECONDS_MAX,
        }
    try:
        async with asyncio.timeout(CONNECT_SECONDS_MAX):
            transport, protocol = await _reach(host, int(port), make, security)
    except OSError as error:
        clause = _clause(error)
        raise (SpeaksNoTls if clause == SPEAKS_NO_TLS else StreamBroken)(clause) from None
    if server_name == ANY_NODE and not names_in(transport.get_extra_info("peercert")).node:
        transport.abort()
        raise StreamBroken("the certificate is not that of a node")
    return transport, protocol


async def _reach(
    host: str, port: int, make: Callable[[], AnyProtocol], security: dict[str, Any]
) -> tuple[asyncio.Transport, AnyProtocol]:
    """A connection to a host: to whichever of its addresses answers first. Raises OSError."""
    loop = asyncio.get_running_loop()
    if is_literal(host):
        return await loop.create_connection(make, host, port, **security)
    from aiohappyeyeballs import start_connection

    found = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    connection = await start_connection(found, happy_eyeballs_delay=NEXT_ADDRESS_SECONDS)
    return await loop.create_connection(make, sock=connection, **security)


def _clause(error: OSError) -> str:
    """What the system reports, in the words of people.

    >>> _clause(ConnectionRefusedError(errno.ECONNREFUSED, "Connect call failed ..."))
    'connection refused'
    """
    if isinstance(error, ssl.SSLError):
        return reason_of(error)
    if isinstance(error, TimeoutError):
        return "did not answer in time"
    if isinstance(error, socket.gaierror):
        return "unknown host name"
    known = {
        errno.ECONNREFUSED: "connection refused",
        errno.ECONNRESET: "connection reset",
        errno.EHOSTUNREACH: "no route to host",
        errno.ENETUNREACH: "no route to host",
    }
    for number, clause in known.items():
        if error.errno == number or f"[Errno {number}]" in str(error):
            return clause
    return " ".join(str(error).split())[:200] or "connection closed"
