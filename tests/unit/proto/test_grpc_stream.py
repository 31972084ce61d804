"""Tests that gRPC streams deliver frames and report errors in the same way as TCP streams."""

import contextlib
from collections.abc import AsyncIterator

import grpc
import grpc.aio
import pytest

from kvorum import AsyncClient, InvalidRequest
from kvorum_proto.wire.grpc_stream import dial
from kvorum_proto.wire.stream import StreamBroken
from tests.kit.cluster import UNREACHABLE, free_ports
from tests.unit.proto.test_stream import ECHO, echo


@contextlib.asynccontextmanager
async def serving() -> AsyncIterator[str]:
    """Run a gRPC server with the `ECHO` method and yield its address."""
    server = grpc.aio.server()
    service, _, method = ECHO.partition("/")
    handlers = {method: grpc.stream_stream_rpc_method_handler(echo)}
    server.add_generic_rpc_handlers(
        [grpc.method_handlers_generic_handler(f"kvorum.v1.{service}", handlers)]
    )
    address = f"127.0.0.1:{free_ports(1)[0]}"
    server.add_insecure_port(address)
    await server.start()
    try:
        yield address
    finally:
        await server.stop(None)


async def test_frames_are_echoed_and_stream_closes_cleanly() -> None:
    async with serving() as address:
        stream = await dial(address, ECHO)
        for frame in (b"", b"a", b"b" * 300_000):
            await stream.write(frame)
            assert await stream.read() == frame
        await stream.leave()
        with pytest.raises(StreamBroken):
            await stream.write(b"too late")


async def test_server_abort_reports_status_and_reason() -> None:
    async with serving() as address:
        stream = await dial(address, ECHO)
        await stream.write(b"refuse")
        with pytest.raises(StreamBroken, match="not for you") as broken:
            await stream.read()
        assert broken.value.status == "PERMISSION_DENIED"
        await stream.close()
        unknown = await dial(address, "Test/Unknown")
        with pytest.raises(StreamBroken) as broken:
            await unknown.read()
        assert broken.value.status == "UNIMPLEMENTED"
        await unknown.close()


async def test_server_shutdown_breaks_stream_without_status() -> None:
    async with serving() as address:
        stream = await dial(address, ECHO)
        await stream.write(b"a")
        assert await stream.read() == b"a"
    with pytest.raises(StreamBroken) as broken:
        await stream.read()
    assert broken.value.status == ""
    await stream.close()


async def test_dial_without_listener_raises_stream_broken() -> None:
    with pytest.raises(StreamBroken, match="no connection by gRPC"):
        await dial(UNREACHABLE, ECHO)


def test_unknown_transport_is_rejected() -> None:
    with pytest.raises(InvalidRequest, match="must be one of 'frames', 'grpc'"):
        AsyncClient(UNREACHABLE, transport="http")  # type: ignore[arg-type]
