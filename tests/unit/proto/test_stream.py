"""Tests for frame streams over real sockets: delivery, errors and backpressure."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from itertools import pairwise

import pytest
import uvloop
from hypothesis import given
from hypothesis import strategies as st

from kvorum_proto.wire.stream import (
    ANSWER,
    END,
    HEAD,
    MESSAGE_BYTES_MAX,
    UNREAD_BYTES_MAX,
    UNSENT_BYTES_MAX,
    Stream,
    StreamBroken,
    dial,
)
from kvorum_server.transport import connection
from kvorum_server.transport.context import ServicerContext
from kvorum_server.transport.frame_stream import QueuedStream
from kvorum_server.transport.stream_tasks import drive
from tests.unit.proto.echo_service import ECHO, echo
from tests.unit.server.transport.listener_setup import listening

PIECES = 5


def with_stream(scenario: Callable[[Stream], Awaitable[None]]) -> None:
    """Run `scenario` with the client end of a stream to an `echo` server."""

    async def run() -> None:
        async with listening({ECHO: echo}) as address:
            stream = await dial(address, ECHO)
            try:
                await scenario(stream)
            finally:
                await stream.close()

    uvloop.run(run())


def test_round_trip_time_after_close_is_none() -> None:
    async def scenario(stream: Stream) -> None:
        await stream.write(b"a")
        await stream.read()
        assert stream.round_trip_seconds()
        await stream.close()
        assert stream.round_trip_seconds() is None

    with_stream(scenario)


def test_frames_arrive_whole_and_in_order() -> None:
    async def scenario(stream: Stream) -> None:
        frames = [b"", b"a", b"b" * 300_000, b"", b"c" * MESSAGE_BYTES_MAX]
        for frame in frames:
            await stream.write(frame)
            assert await stream.read() == frame
        for frame in frames[:-1]:
            await stream.write(frame)
        assert [await stream.read() for _ in frames[:-1]] == frames[:-1]

    with_stream(scenario)


@given(st.lists(st.binary(max_size=20), max_size=8), st.sets(st.integers(1, 200)), st.booleans())
async def test_frames_are_reassembled_from_any_fragmentation(
    frames: list[bytes], cuts: set[int], has_callback: bool
) -> None:
    stream = Stream(preamble=ANSWER)
    received: list[bytes] = []
    if has_callback:
        stream.deliver_to(received.append)
    data = ANSWER + b"".join(HEAD.pack(len(frame)) + frame for frame in frames) + HEAD.pack(END)
    for begin, end in pairwise([0, *sorted(cuts), len(data) + 200]):
        stream.data_received(bytearray(data[begin:end]))  # as on Windows
    while (frame := await stream.read()) is not None:
        received.append(frame)
    assert received == frames
    assert all(type(frame) is bytes for frame in received)


def test_end_closes_both_directions_cleanly() -> None:
    async def scenario(stream: Stream) -> None:
        await stream.write(b"the last word")
        stream.end()
        stream.end()
        assert await stream.read() == b"the last word"
        assert await stream.read() is None
        with pytest.raises(StreamBroken, match="closed"):
            await stream.write(b"one more thing")

    with_stream(scenario)


def test_abort_reports_status_and_reason() -> None:
    async def scenario(stream: Stream) -> None:
        await stream.write(b"refuse")
        with pytest.raises(StreamBroken, match="not for you") as refused:
            await stream.read()
        assert refused.value.status == "PERMISSION_DENIED"

    with_stream(scenario)


def test_oversized_frame_breaks_stream_with_reason_on_both_sides() -> None:
    received: list[str] = []

    async def uppercase(context: ServicerContext) -> None:
        """Send an oversized frame on request, and record why the stream broke."""
        try:
            if await context.read() == b"shout":
                await context.write(b"x" * (MESSAGE_BYTES_MAX + 1))
            await context.read()
        except StreamBroken as broken:
            received.append(str(broken))

    async def run() -> None:
        async with listening({ECHO: uppercase}) as address:
            for frame in (b"shout", b"x" * (MESSAGE_BYTES_MAX + 1)):
                stream = await dial(address, ECHO)
                await stream.write(frame)
                with pytest.raises(StreamBroken, match="a frame has 8,388,609 bytes; the limit is"):
                    await stream.read()
                await stream.leave()

    uvloop.run(run())
    assert received == ["a frame has 8,388,609 bytes; the limit is 8,388,608"] * 2


async def test_dial_falls_back_to_second_address() -> None:
    """The first address has a full listen backlog, so connection attempts to it hang."""

    loop = asyncio.get_running_loop()
    async with listening({ECHO: echo}) as address:
        port = int(address.rpartition(":")[2])
        with socket.socket() as dead, contextlib.ExitStack() as waiting:
            dead.bind(("127.0.0.2", port))
            dead.listen(0)
            for _ in range(2):
                one = waiting.enter_context(socket.socket())
                one.setblocking(False)
                one.connect_ex(("127.0.0.2", port))

            async def look_up(host: str, port: int, **_: object) -> list[object]:
                assert host == "both.example"
                kind = socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, ""
                return [(*kind, (f"127.0.0.{last}", port)) for last in (2, 1)]

            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(loop, "getaddrinfo", look_up)
                stream = await dial(f"both.example:{port}", ECHO)
            await stream.write(b"hello")
            assert await stream.read() == b"hello"
            await stream.close()


def test_unknown_method_returns_unimplemented() -> None:
    async def run() -> None:
        async with listening({}) as address:
            stream = await dial(address, "KV/Sing")
            with pytest.raises(StreamBroken, match="not implement the method 'KV/Sing'") as refused:
                await stream.read()
            assert refused.value.status == "UNIMPLEMENTED"
            await stream.close()

    uvloop.run(run())


@contextlib.asynccontextmanager
async def foreign_server(preamble: bytes) -> AsyncIterator[str]:
    """Run a non-kvorum server that sends `preamble`, and yield its address."""

    async def greet(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(preamble)
        await writer.drain()
        writer.close()
        await writer.wait_closed()

    server = await asyncio.start_server(greet, "127.0.0.1", 0)
    async with server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"


@pytest.mark.parametrize("data", [b"HTTP/1.1 400 Bad Request\r\n", b"\x00\x00\x18\x04\x00"])
def test_non_kvorum_server_is_detected(data: bytes) -> None:
    async def run() -> None:
        async with foreign_server(data) as address:
            stream = await dial(address, ECHO)
            with pytest.raises(StreamBroken, match="the server is not a kvorum node"):
                await stream.read()
            await stream.close()

    uvloop.run(run())


def test_stalled_reader_blocks_writer_without_data_loss() -> None:
    """Buffers on both sides stay bounded, and the writer waits to send the rest."""
    frame = b"x" * 100_000

    async def scenario(stream: Stream) -> None:
        written = 0

        async def write() -> None:
            nonlocal written
            for _ in range(300):
                await stream.write(frame)
                written += len(frame)

        writing = asyncio.create_task(write())
        seen = -1
        while written > seen:
            seen = written
            await asyncio.wait([writing], timeout=0.2)
        assert UNSENT_BYTES_MAX < written < 300 * len(frame)
        assert stream._unread_bytes <= UNREAD_BYTES_MAX + len(frame) * 4
        for _ in range(300):
            assert await stream.read() == frame
        await writing

    with_stream(scenario)


@pytest.mark.parametrize("data", [b"", b"kvorum/1 ", b"kvorum/1 " + b"x" * 100])
def test_connection_with_incomplete_preamble_is_closed(
    data: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "HANDSHAKE_SECONDS", 0.05)

    async def run() -> None:
        async with listening({ECHO: echo}) as address:
            host, port = address.split(":")
            reader, writer = await asyncio.open_connection(host, int(port))
            writer.write(data)
            assert await reader.read() == b""
            writer.close()

    uvloop.run(run())


def test_preamble_timeout_does_not_apply_to_slow_handler(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(connection, "HANDSHAKE_SECONDS", 0.05)

    async def slow_handler(context: ServicerContext) -> None:
        await context.read()
        late = asyncio.get_running_loop().create_future()
        asyncio.get_running_loop().call_later(0.1, late.set_result, None)
        await late
        await context.write(b"done")

    async def run() -> None:
        async with listening({ECHO: slow_handler}) as address:
            stream = await dial(address, ECHO)
            await stream.write(b"?")
            assert await stream.read() == b"done"
            await stream.close()

    uvloop.run(run())


def test_deliver_to_stops_when_callback_raises() -> None:
    async def scenario(stream: Stream) -> None:
        taken: list[bytes] = []

        def take(frame: bytes) -> None:
            if frame == b"bad":
                raise ValueError("not this one")
            taken.append(frame)

        for frame in (b"a", b"b"):
            await stream.write(frame)
        assert await stream.read() == b"a"
        stream.deliver_to(take)
        for frame in (b"c", b"bad", b"d"):
            await stream.write(frame)
        with pytest.raises(ValueError, match="not this one"):
            await stream.read()
        assert taken == [b"b", b"c"]

    with_stream(scenario)


def test_read_works_after_callback_is_removed() -> None:
    async def scenario(stream: Stream) -> None:
        taken: list[bytes] = []
        stream.deliver_to(taken.append)
        stream.deliver_to(None)
        await stream.write(b"a")
        assert await stream.read() == b"a"
        assert taken == []

    with_stream(scenario)


class Flood(QueuedStream[bytes]):
    """A stream that sends each queued byte string as one frame, and records the frames received."""

    def __init__(self) -> None:
        super().__init__()
        self.received: list[bytes] = []

    def receive(self, data: bytes) -> None:
        self.received.append(data)
        if len(self.received) == 2 * PIECES:
            self.close()

    def frames(self) -> Iterator[bytes]:
        yield from self.take()


@pytest.mark.interpreted
def test_driven_stream_with_slow_reader_loses_no_frames() -> None:
    """The test queues more data than the send buffer holds, so `drive` must pause and resume."""

    async def scenario(stream: Stream) -> None:
        flood = Flood()
        driving = asyncio.create_task(drive(flood, stream, lambda _: None))
        await asyncio.sleep(0)
        pieces = [bytes([number]) * UNSENT_BYTES_MAX for number in range(2 * PIECES)]
        for piece in pieces[:PIECES]:
            flood.put(piece, len(piece))
        await asyncio.sleep(0)
        for piece in pieces[PIECES:]:
            flood.put(piece, len(piece))
        assert await driving == []
        assert flood.received == pieces

    with_stream(scenario)
