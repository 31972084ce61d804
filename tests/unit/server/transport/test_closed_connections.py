"""Closed connections are freed without the garbage collector."""

import asyncio
import gc
import weakref
from collections.abc import Iterator

import pytest

from kvorum_proto.wire import grpc_stream, stream
from kvorum_server.transport.context import ServicerContext
from kvorum_server.transport.frame_stream import QueuedStream
from kvorum_server.transport.status import Status
from kvorum_server.transport.stream_tasks import drive
from kvorum_server.transport.waiting import wait_for_any
from tests.kit.cluster import eventually, free_ports
from tests.unit.server.transport.listener_setup import new_listener

METHOD = "Test/Echo"

pytestmark = pytest.mark.uvloop


class Echo(QueuedStream[bytes]):
    def receive(self, data: bytes) -> None:
        self.put(data, len(data))
        if data == b"abort":
            self.close()

    def frames(self) -> list[bytes]:
        return self.take()


async def echo_directly(call: ServicerContext) -> None:
    while isinstance(data := await call.read(), bytes):
        await call.write(data)
        if data == b"abort":
            return


@pytest.fixture(autouse=True)
def no_collection() -> Iterator[None]:
    gc.disable()
    yield
    gc.enable()


@pytest.mark.parametrize("message", [b"stay", b"abort"])
@pytest.mark.parametrize("dial", [stream.dial, grpc_stream.dial], ids=["frames", "grpc"])
@pytest.mark.parametrize("is_queued", [False, pytest.param(True, marks=pytest.mark.interpreted)])
async def test_connection_is_freed_with_its_last_reference(dial, message, is_queued) -> None:
    async def serve(call: ServicerContext) -> None:
        if is_queued:
            echo = Echo()
            echoes.add(echo)
            await drive(echo, call, lambda _: None)
        else:
            await echo_directly(call)
        await call.abort(Status.UNAVAILABLE, "connect again")

    async def is_tracked() -> bool:
        return held <= set(listener.unfreed)

    async def is_freed() -> bool:
        return not listener.unfreed and not echoes

    failures, echoes, held = [], weakref.WeakSet(), set()
    listener = new_listener({METHOD: serve}, failures)
    address = f"127.0.0.1:{free_ports(1)[0]}"
    await listener.start(address)
    try:
        client = await dial(address, METHOD)
        await client.write(b"first")
        assert await client.read() == b"first"
        held.update(listener._connections, (e for e in listener._ends if not e.lost.done()))
        assert len(held) == 2
        await client.write(message)
        assert await client.read() == message
        if message == b"abort":
            with pytest.raises(stream.StreamBroken):
                await client.read()
        if dial is grpc_stream.dial:  # grpcio keeps its socket until the call object is freed
            next(iter(listener._connections)).drop()
        await client.close()
        await eventually(is_tracked, "the closed connection is reported as unfreed")
        held.clear()
        await eventually(is_freed, "the closed connection is freed")
    finally:
        await listener.close()
    assert not failures


async def test_pending_future_does_not_keep_the_task_that_has_waited_for_it() -> None:
    pending = asyncio.get_running_loop().create_future()
    task = asyncio.create_task(wait_for_any(pending, timeout=0))
    await task
    reference = weakref.ref(task)
    del task
    await asyncio.sleep(0)
    assert (reference(), pending.done()) == (None, False)
