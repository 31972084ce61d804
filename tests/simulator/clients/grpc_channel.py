"""A gRPC client for simulated processes, which sends real HTTP/2 bytes with ``ngh2``.

A call returns its flow-control window only while it is being read, so a slow reader applies
backpressure to the node.
"""

import asyncio
import contextlib
import struct
from collections.abc import Iterator
from functools import partial
from urllib.parse import unquote

import ngh2
from google.protobuf.message import Message

from kvorum_server.transport.status import ERROR_KEY, Status
from tests.simulator.checks.checkers import require
from tests.simulator.clients.process import Process
from tests.simulator.world.transport import SimulatedTransport

PREFIX = struct.Struct(">BI")
STREAM_WINDOWS_BYTES = (40, 200, 65_535)
CONNECTION_WINDOW_BYTES = 1 << 30
REFUSED_STREAM = 0x7

NOT_SENT = "NOT_SENT"
"""The code of a call that was never sent, or that HTTP/2 reports as not processed."""


class CallFailed(Exception):
    """A call did not end with OK. `code` is its ``kvorum-error``, or empty if it has none."""

    def __init__(self, code: str, message: str, status: Status = Status.UNAVAILABLE) -> None:
        super().__init__(f"{code or 'no code'}: {status.name}, {message}")
        self.code, self.message, self.status = code, message, status


class GrpcCall:
    """The client's side of one call."""

    def __init__(self, channel: Channel, stream_id: int) -> None:
        self._channel = channel
        self._stream_id = stream_id
        self._buffer = bytearray()
        self._unacknowledged_bytes = 0
        self._changed = asyncio.Event()
        self._failure: CallFailed | None = None
        self.is_over = False

    def write(self, message: bytes, *, is_last: bool) -> None:
        """Send a request message, unless the call has ended."""
        if not self.is_over:
            self._channel.send(self._stream_id, PREFIX.pack(0, len(message)) + message, is_last)

    async def read(self) -> bytes | None:
        """Return the next message, or None after the status OK. Raise CallFailed."""
        while True:
            if self._unacknowledged_bytes and not self.is_over:
                self._channel.acknowledge(self._unacknowledged_bytes, self._stream_id)
                self._unacknowledged_bytes = 0
            if len(self._buffer) >= PREFIX.size:
                end = PREFIX.size + PREFIX.unpack_from(self._buffer)[1]
                if end <= len(self._buffer):
                    message = bytes(self._buffer[PREFIX.size : end])
                    del self._buffer[:end]
                    return message
            if self._failure is not None:
                raise self._failure
            if self.is_over:
                require(not self._buffer, "a response with the status OK ends within a message")
                return None
            self._changed.clear()
            await self._changed.wait()

    def receive_data(self, data: bytes) -> None:
        """Buffer a part of the response."""
        self._buffer += data
        self._unacknowledged_bytes += len(data)
        self._changed.set()

    def receive_headers(self, headers: dict[bytes, bytes]) -> None:
        """End the call if `headers` has a status."""
        if b"grpc-status" in headers:
            status = Status(int(headers[b"grpc-status"]))
            code = headers.get(ERROR_KEY.encode(), b"").decode()
            message = unquote(headers.get(b"grpc-message", b""))
            self.end(None if status == Status.OK else CallFailed(code, message, status))

    def end(self, failure: CallFailed | None) -> None:
        """Record the result of the call, unless it already has one."""
        if not self.is_over:
            self.is_over, self._failure = True, failure
            self._changed.set()


class Channel(asyncio.Protocol):
    """One connection from `process` to a random node."""

    def __init__(self, process: Process) -> None:
        self._process = process
        generator = process.generator
        self._calls: dict[int, GrpcCall] = {}
        self._is_flush_due = self._is_closed = False
        self.accepts_calls = True
        self.ready = asyncio.Event()
        """Set when the node's SETTINGS have arrived or the connection has failed.

        Calls must wait for this event. The simulated network can deliver the first frame of a
        connection twice, so a call sent in that frame could be executed twice.
        """
        self._engine = ngh2.Connection(
            ngh2.Role.CLIENT, ngh2.Configuration(auto_window_update=False)
        )
        window = generator.choice(STREAM_WINDOWS_BYTES)
        self._engine.initiate_connection({ngh2.Setting.INITIAL_WINDOW_SIZE: window})
        self._engine.set_local_window_size(CONNECTION_WINDOW_BYTES)
        self.node = generator.choice(list(process.nodes.values()))
        open_stream = partial(process.open_stream, self.node, is_http2=True)
        self._transport = SimulatedTransport(process.loop, generator, open_stream)
        self._transport.set_protocol(self)
        self._flush_soon()

    @contextlib.contextmanager
    def call(self, method: str, request: Message, timeout: float | None) -> Iterator[GrpcCall]:
        """Open a call of ``kvorum.v1.Store`` and send its request."""
        with self.open(f"/kvorum.v1.Store/{method}", timeout) as call:
            call.write(request.SerializeToString(deterministic=True), is_last=True)
            yield call

    @contextlib.contextmanager
    def open(self, path: str, timeout: float | None) -> Iterator[GrpcCall]:
        """Start a call, and cancel it at the end of the block.

        `timeout` is sent to the node, but not enforced here.
        """
        if not self.accepts_calls:
            raise CallFailed(NOT_SENT, "the connection is closing")
        headers = [
            (b":method", b"POST"),
            (b":scheme", b"http"),
            (b":authority", b"kvorum"),
            (b":path", path.encode()),
            (b"content-type", b"application/grpc"),
            (b"te", b"trailers"),
        ]
        if timeout is not None:
            headers.append((b"grpc-timeout", b"%dm" % (timeout * 1000)))
        stream_id = self._engine.send_request(headers)
        call = self._calls[stream_id] = GrpcCall(self, stream_id)
        self._flush_soon()
        try:
            yield call
        finally:
            del self._calls[stream_id]
            if not call.is_over:
                self._engine.reset_stream(stream_id)
            self._flush_soon()

    def send(self, stream_id: int, data: bytes, is_last: bool) -> None:
        """Send a part of a request."""
        self._engine.send_data(stream_id, data, end_stream=is_last)
        self._flush_soon()

    def acknowledge(self, size: int, stream_id: int) -> None:
        """Return `size` bytes of a stream's flow-control window to the node."""
        self._engine.acknowledge_received_data(size, stream_id)
        self._flush_soon()

    def retire(self) -> None:
        """Start no more calls, and close the connection when the running ones have ended."""
        self.accepts_calls = False
        self._flush_soon()

    def _flush_soon(self) -> None:
        if not self._is_flush_due:
            self._is_flush_due = True
            self._process.loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._is_flush_due = False
        if not (self.accepts_calls or self._calls):
            self._transport.abort()
        elif not self._is_closed:
            if data := self._engine.data_to_send():
                self._transport.write(data)
            self._handle_events()

    def data_received(self, data: bytes) -> None:
        """Pass the received frames to their calls."""
        self._engine.receive_data(data)
        self._handle_events()
        self._flush_soon()

    def _handle_events(self) -> None:
        for event in self._engine.events():
            match event:
                case ngh2.SettingsReceived():
                    self.ready.set()
                case ngh2.GoAwayReceived(_, error_code):
                    require(not error_code, f"the node reported the HTTP/2 error {error_code}")
                    self.retire()
                case ngh2.ConnectionClosed(error_code):
                    require(not error_code, f"the node caused the HTTP/2 error {error_code}")
                    self.connection_lost(None)
                case ngh2.DataReceived(stream_id, data) if stream_id in self._calls:
                    self._calls[stream_id].receive_data(data)
                case ngh2.ResponseReceived(stream_id, headers) | ngh2.TrailersReceived(
                    stream_id, headers
                ) if stream_id in self._calls:
                    self._calls[stream_id].receive_headers(dict(headers))
                case ngh2.StreamClosed(stream_id, error_code) if stream_id in self._calls:
                    code = NOT_SENT if error_code == REFUSED_STREAM else ""
                    self._calls[stream_id].end(CallFailed(code, f"reset with {error_code}"))

    def connection_lost(self, error: Exception | None) -> None:
        """Fail all calls."""
        self._is_closed = True
        self.retire()
        self.ready.set()
        self._process.close_stream(self._transport.stream)
        for call in self._calls.values():
            call.end(CallFailed("", "the connection is lost"))
