"""Tests for how request handlers identify their caller, and for closing the listener."""

import asyncio
import socket

import grpc
import grpc.aio
import pytest

from kvorum_proto.wire.stream import dial
from kvorum_server.transport.context import ServicerContext
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, free_ports
from tests.unit.server.transport.listener_setup import listening, new_listener

METHOD = "Test/Who"


@pytest.mark.uvloop
async def test_handler_identifies_caller_over_grpc_and_frames() -> None:
    async def echo_caller(call: ServicerContext) -> None:
        await call.read()
        await call.write(f"{call.caller.address} {call.caller.token}".encode())

    async with listening({METHOD: echo_caller}) as address:
        async with grpc.aio.insecure_channel(address) as channel:
            metadata = (("authorization", "Bearer abc"),)
            call = channel.stream_stream(f"/kvorum.v1.{METHOD}")(metadata=metadata)
            await call.write(b"?")
            by_grpc = await call.read()
        stream = await dial(address, METHOD, token="abc")
        await stream.write(b"?")
        by_frames = await stream.read()
        host, own_port = stream._transport.get_extra_info("sockname")
        await stream.close()
    assert by_frames == f"{host}:{own_port} abc".encode()
    assert by_grpc.startswith(b"127.0.0.1:")
    assert by_grpc.endswith(b" abc")
    assert by_grpc not in (by_frames, f"{address} abc".encode())


async def test_close_does_not_wait_for_just_closed_connection() -> None:
    """A connection has just closed, but its callbacks have not run, so the listener still lists it.
    `close` must let those callbacks run, or it would loop forever.
    """

    class Gone:
        def __init__(self) -> None:
            self.lost: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        async def close(self) -> None:
            await asyncio.shield(self.lost)

    listener = new_listener({}, [])
    await listener.start(f"127.0.0.1:{free_ports(1)[0]}")
    end = Gone()
    listener.keep(end)
    end.lost.set_result(None)
    await listener.close()
    assert not listener._ends


@pytest.mark.uvloop
@pytest.mark.parametrize("iterations", range(8))
async def test_close_ends_a_connection_at_any_stage_of_opening(iterations: int) -> None:
    async def wait(call: ServicerContext) -> None:
        await asyncio.Event().wait()

    failures: list[BaseException] = []
    listener, port = new_listener({METHOD: wait}, failures), free_ports(1)[0]
    await listener.start(f"127.0.0.1:{port}")
    with socket.create_connection(("127.0.0.1", port)) as client:
        client.sendall(f"kvorum/1 {METHOD}\n".encode() + bytes(4))
        for _ in range(iterations):
            await asyncio.sleep(0)
        async with asyncio.timeout(WAIT_TIMEOUT_SECONDS):
            await listener.close()
    assert not listener._connections
    assert not failures
