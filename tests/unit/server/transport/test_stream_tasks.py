"""Tests that outgoing frames stay in a stream's send queue while the client is not reading."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest

from kvorum_proto.net.tls import Tls
from kvorum_proto.wire import grpc_stream
from kvorum_server.transport.context import ServicerContext
from kvorum_server.transport.frame_stream import QueuedStream
from kvorum_server.transport.node_tls import DIALS
from kvorum_server.transport.stream_tasks import drive
from tests.kit.certificates import Authority
from tests.unit.server.transport.listener_setup import listening

FRAME = bytes(256 << 10)
FRAMES = 400


class OneFramePerItem(QueuedStream[bytes]):
    def receive(self, data: bytes) -> None:
        """Ignore the client's frames."""

    def frames(self) -> list[bytes]:
        return self.take()


@pytest.mark.interpreted
@pytest.mark.parametrize("dial", DIALS.values(), ids=DIALS)
@pytest.mark.parametrize("has_tls", [False, True], ids=["plaintext", "TLS"])
async def test_single_frames_stay_queued_while_the_client_does_not_read(
    dial: Callable, has_tls: bool, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """The server queues frames one at a time. They must not pile up in the transport's buffer,
    because only frames in the queue count toward the client's memory limit.
    """
    # grpcio would otherwise enlarge its window, and buffer frames, depending on the timing.
    options = (*grpc_stream.OPTIONS, ("grpc.http2.bdp_probe", 0))
    monkeypatch.setattr(grpc_stream, "OPTIONS", options)
    stream, has_started = OneFramePerItem(), asyncio.Event()

    async def serve(context: ServicerContext) -> None:
        has_started.set()
        await drive(stream, context, lambda _: None)

    tls = Tls(Authority(tmp_path).node("n1")) if has_tls else None
    async with listening({"Test/Flood": serve}, tls=tls) as address:
        client = await dial(address, "Test/Flood", tls=tls)
        await client.write(b"start")
        await has_started.wait()
        for _ in range(FRAMES):
            stream.put(FRAME, len(FRAME))
            for _ in range(5):
                await asyncio.sleep(0)
        assert stream.waiting_bytes > FRAMES * len(FRAME) // 2
        assert all([await client.read() == FRAME for _ in range(FRAMES)])
        await client.close()
