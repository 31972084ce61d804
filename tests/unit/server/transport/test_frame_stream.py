"""Items queued while a frame is being written are sent together."""

import asyncio

import pytest

from kvorum_proto.wire.stream import StreamBroken
from kvorum_server.transport.frame_stream import QueuedStream
from kvorum_server.transport.stream_tasks import drive
from tests.unit.client.client_calls_setup import Context

pytestmark = pytest.mark.interpreted


class NumberStream(QueuedStream[int]):
    """A stream whose frames contain a greeting followed by all queued numbers."""

    def __init__(self) -> None:
        super().__init__()
        self.received: list[bytes] = []

    def receive(self, data: bytes) -> None:
        self.received.append(data)

    def frames(self) -> list[bytes]:
        return [b"hello" + bytes(self.take())]


async def yield_to_loop() -> None:
    for _ in range(5):
        await asyncio.sleep(0)


async def test_queued_items_become_one_frame() -> None:
    stream, context = NumberStream(), Context(b"a", b"b", leaves=False)
    task = asyncio.create_task(drive(stream, context, lambda error: None))
    stream.put(1, 10)
    await yield_to_loop()
    context.takes_replies.clear()
    stream.put(2, 10)
    await yield_to_loop()
    for number in (3, 4):
        stream.put(number, 10)
    assert stream.waiting_bytes == 20
    stream.close()
    stream.put(5, 10)
    context.takes_replies.set()
    assert await task == []
    assert stream.waiting_bytes == 0
    assert context.written == [b"hello\x01", b"hello\x02", b"hello\x03\x04"]
    assert stream.received == [b"a", b"b"]


async def test_repeated_write_requests_produce_one_frame() -> None:
    stream, context = NumberStream(), Context(leaves=False)
    task = asyncio.create_task(drive(stream, context, lambda error: None))
    await yield_to_loop()
    for _ in range(3):
        stream.request_write()
    await yield_to_loop()
    stream.close()
    stream.request_write()
    await task
    assert context.written == [b"hello"]


async def test_stream_end_is_reported_with_its_error() -> None:
    stream, context = NumberStream(), Context(leaves=False)
    context.fails_to_write = True
    reported: list[BaseException | None] = []
    stream.put(1, 10)
    errors = await drive(stream, context, reported.append)
    assert reported == errors
    assert [type(error) for error in errors] == [StreamBroken]


async def test_half_closed_peer_receives_queued_items() -> None:
    stream, context = NumberStream(), Context(b"a")
    stream.put(1, 10)
    assert await drive(stream, context, lambda error: None) == []
    assert context.written == [b"hello\x01"]
