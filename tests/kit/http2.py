"""An HTTP/2 client that sends any frame, valid or not, and records the responses."""

import asyncio
import contextlib
import ssl
import struct
from collections.abc import AsyncIterator, Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import cast

from hpack import Decoder, Encoder

from tests.kit.cluster import WAIT_TIMEOUT_SECONDS

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, _, RST_STREAM, SETTINGS, _, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = range(10)
END_STREAM = ACK = 0x1
END_HEADERS = 0x4
NO_ERROR, PROTOCOL_ERROR, INTERNAL_ERROR = 0x0, 0x1, 0x2
REFUSED_STREAM, CANCEL, ENHANCE_YOUR_CALM = 0x7, 0x8, 0xB
INITIAL_WINDOW_SIZE = 0x4

DEFAULT_WINDOW = 65_535
WINDOW_MAX = (1 << 31) - 1
FRAME_BYTES = 16 << 10
FRAME_HEAD = struct.Struct(">BHBBI")

Fields = Iterable[tuple[str, str]]


def frame(kind: int, flags: int, stream_id: int, payload: bytes = b"") -> bytes:
    """Return one frame."""
    return FRAME_HEAD.pack(*divmod(len(payload), 1 << 16), kind, flags, stream_id) + payload


def message(payload: bytes, *, compressed: bool = False) -> bytes:
    """Return `payload` with the prefix of a gRPC message."""
    return struct.pack(">BI", compressed, len(payload)) + payload


def request_headers(path: str, extra_headers: Fields = ()) -> list[tuple[str, str]]:
    """Return the headers of a gRPC call, updated with `extra_headers`. "" removes a header."""
    fields = {":method": "POST", ":scheme": "http", ":path": path, ":authority": "node"}
    fields |= {"content-type": "application/grpc", "te": "trailers", **dict(extra_headers)}
    return [(name, value) for name, value in fields.items() if value]


@dataclass
class Response:
    """Everything that the server has sent on one stream."""

    stream_id: int
    header_blocks: list[dict[str, str]] = field(default_factory=list)
    body: bytearray = field(default_factory=bytearray)
    is_ended: bool = False
    reset_code: int | None = None
    returned_window: int = 0

    @property
    def is_over(self) -> bool:
        return self.is_ended or self.reset_code is not None

    @property
    def headers(self) -> dict[str, str]:
        """The response's headers and trailers, merged into one dict."""
        return {name: value for block in self.header_blocks for name, value in block.items()}

    @property
    def status(self) -> int | None:
        """The gRPC status, if the call has ended with one."""
        status = self.headers.get("grpc-status")
        return None if status is None else int(status)

    @property
    def error(self) -> tuple[int | None, str | None]:
        """The gRPC status and the error code."""
        return self.status, self.headers.get("kvorum-error")

    @property
    def messages(self) -> list[bytes]:
        """The complete gRPC messages in the body."""
        found, start = [], 0
        while (end := start + 5 + int.from_bytes(self.body[start + 1 : start + 5])) <= len(
            self.body
        ):
            found.append(bytes(self.body[start + 5 : end]))
            start = end
        return found


class RawClient:
    """Collects frames in ``output``. It never opens the server's windows automatically."""

    def __init__(self, *, window: int = WINDOW_MAX, connection_window: int = WINDOW_MAX) -> None:
        self.output = bytearray(PREFACE)
        self.responses: dict[int, Response] = {}
        self.answers_pings = True
        self.pings: list[bytes] = []
        self.ping_acks = 0
        self.goaways: list[tuple[int, int]] = []
        """The last stream id and the error code of each GOAWAY."""
        self.send_window = DEFAULT_WINDOW
        """The bytes that the server still accepts on the connection."""
        self._encoder, self._decoder = Encoder(), Decoder()
        self._input = bytearray()
        self.set_window(window)
        if connection_window > DEFAULT_WINDOW:
            self.grant(0, connection_window - DEFAULT_WINDOW)

    def take_output(self) -> bytes:
        """Return and forget the bytes to send."""
        data, self.output = bytes(self.output), bytearray()
        return data

    def start(self, path: str, extra_headers: Fields = (), *, end: bool = False) -> Response:
        """Send the headers of a request."""
        response = self.add_response()
        self.headers(response.stream_id, request_headers(path, extra_headers), end=end)
        return response

    def add_response(self) -> Response:
        """Register and return an empty `Response` for the next unused stream id."""
        stream_id = 2 * len(self.responses) + 1
        response = self.responses[stream_id] = Response(stream_id)
        return response

    def call(self, path: str, payload: bytes = b"", extra_headers: Fields = ()) -> Response:
        """Send a complete request with one message."""
        response = self.start(path, extra_headers)
        self.send(response, message(payload), end=True)
        return response

    def headers(self, stream_id: int, fields: Fields, *, end: bool = False) -> None:
        """Send a header block, with CONTINUATION frames if it is large."""
        block = self._encoder.encode(list(fields), huffman=False)
        for start in range(0, len(block), FRAME_BYTES):
            kind, flags = (CONTINUATION, 0) if start else (HEADERS, END_STREAM * end)
            flags |= END_HEADERS * (start + FRAME_BYTES >= len(block))
            self.output += frame(kind, flags, stream_id, block[start : start + FRAME_BYTES])

    def send(self, response: Response, data: bytes, *, end: bool = False) -> None:
        """Send a part of a request body, regardless of flow control."""
        self.send_window -= len(data)
        for start in range(0, max(len(data), 1), FRAME_BYTES):
            flags = END_STREAM * (end and start + FRAME_BYTES >= len(data))
            self.output += frame(DATA, flags, response.stream_id, data[start : start + FRAME_BYTES])

    def reset(self, response: Response) -> None:
        """Cancel a call."""
        self.output += frame(RST_STREAM, 0, response.stream_id, CANCEL.to_bytes(4))

    def ping(self) -> None:
        """Send a PING."""
        self.output += frame(PING, 0, 0, bytes(8))

    def grant(self, stream_id: int, size: int) -> None:
        """Let the server send `size` more bytes on a stream, or on the connection (0)."""
        self.output += frame(WINDOW_UPDATE, 0, stream_id, size.to_bytes(4))

    def set_window(self, size: int) -> None:
        """Change the initial window of all streams."""
        self.output += frame(SETTINGS, 0, 0, struct.pack(">HI", INITIAL_WINDOW_SIZE, size))

    def receive(self, data: bytes) -> None:
        """Process bytes from the server."""
        buffer, start = self._input, 0
        buffer += data
        while start + FRAME_HEAD.size <= len(buffer):
            high, low, kind, flags, stream_id = FRAME_HEAD.unpack_from(buffer, start)
            end = start + FRAME_HEAD.size + (high << 16) + low
            if end > len(buffer):
                break
            payload, start = bytes(buffer[start + FRAME_HEAD.size : end]), end
            if stream_id:
                self._stream_frame(self.responses[stream_id], kind, flags, payload)
            else:
                self._connection_frame(kind, flags, payload)
        del buffer[:start]

    def _stream_frame(self, response: Response, kind: int, flags: int, payload: bytes) -> None:
        if kind == DATA:
            response.body += payload
        elif kind == HEADERS:
            fields = self._decoder.decode(payload)
            response.header_blocks.append({str(name): str(value) for name, value in fields})
        elif kind == RST_STREAM:
            response.reset_code = int.from_bytes(payload)
        elif kind == WINDOW_UPDATE:
            response.returned_window += int.from_bytes(payload)
        response.is_ended |= kind in (DATA, HEADERS) and bool(flags & END_STREAM)

    def _connection_frame(self, kind: int, flags: int, payload: bytes) -> None:
        if kind == SETTINGS and not flags & ACK:
            self.output += frame(SETTINGS, ACK, 0)
        elif kind == PING and flags & ACK:
            self.ping_acks += 1
        elif kind == PING:
            self.pings.append(payload)
            if self.answers_pings:
                self.output += frame(PING, ACK, 0, payload)
        elif kind == GOAWAY:
            self.goaways.append((int.from_bytes(payload[:4]), int.from_bytes(payload[4:8])))
        elif kind == WINDOW_UPDATE:
            self.send_window += int.from_bytes(payload)


class SocketClient(RawClient, asyncio.Protocol):
    """A raw client on a TCP connection."""

    def __init__(self, *, window: int, connection_window: int) -> None:
        super().__init__(window=window, connection_window=connection_window)
        self.transport: asyncio.Transport
        self.is_lost = False
        self._changed = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self.receive(data)
        self.flush()
        self._changed.set()

    def resume_writing(self) -> None:
        self._changed.set()

    def connection_lost(self, error: Exception | None) -> None:
        self.is_lost = True
        self._changed.set()

    def flush(self) -> None:
        """Write the collected frames."""
        data = self.take_output()
        if data and not self.transport.is_closing():
            self.transport.write(data)

    async def wait_until(self, condition: Callable[[], object]) -> None:
        """Write the collected frames, and wait until `condition` holds or the server closes."""
        self.flush()
        while not (condition() or self.is_lost):
            self._changed.clear()
            async with asyncio.timeout(WAIT_TIMEOUT_SECONDS):
                await self._changed.wait()

    async def wait_for_each(self, condition: Callable[[Response], object]) -> None:
        """Wait until `condition` has held for each response."""
        for response in list(self.responses.values()):
            await self.wait_until(partial(condition, response))

    async def wait_for_all(self) -> None:
        """Wait until all calls have ended."""
        await self.wait_for_each(lambda response: response.is_over)

    async def round_trip(self) -> None:
        """Wait until the server has processed all frames so far."""
        acks = self.ping_acks
        self.ping()
        await self.wait_until(lambda: self.ping_acks > acks)


@contextlib.asynccontextmanager
async def connected(
    address: str, *, window: int = WINDOW_MAX, connection_window: int = WINDOW_MAX, ca: str = ""
) -> AsyncIterator[SocketClient]:
    """Yield a client that has exchanged its settings with the node at `address`.

    With `ca`, connect with TLS.
    """
    context = ssl.create_default_context(cafile=ca) if ca else None
    if context:
        context.set_alpn_protocols(["h2"])
    host, _, port = address.rpartition(":")
    client = SocketClient(window=window, connection_window=connection_window)
    await asyncio.get_running_loop().create_connection(lambda: client, host, int(port), ssl=context)
    try:
        await client.round_trip()
        yield client
    finally:
        client.transport.abort()
        await client.wait_until(lambda: False)
