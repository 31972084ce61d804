"""Streams over gRPC behave as those over TCP: what arrives, how they end, and why."""

import contextlib
from collections.abc import AsyncIterator

import grpc
import grpc.aio
import pytest

from kvorum import AsyncClient, InvalidRequest
from kvorum_proto.wire.grpc_stream import dial
from kvorum_proto.wire.stream import StreamBroken
from tests.kit.cluster import NOBODY, free_ports
from tests.unit.proto.test_stream import ECHO, echo


@contextlib.asynccontextmanager
async def serving() -> AsyncIterator[str]:
    """A gRPC server with the method ECHO; where."""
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


async def test_frames_come_back_and_the_stream_ends_well() -> None:
    async with serving() as address:
        stream = await dial(address, ECHO)
        for frame in (b"", b"a", b"b" * 300_000):
            await stream.write(frame)
            assert await stream.read() == frame
        await stream.leave()
        with pytest.raises(StreamBroken):
            await stream.write(b"too late")


async def test_the_other_side_says_why_it_ends_a_stream() -> None:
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


async def test_a_server_that_goes_has_not_said_anything() -> None:
    async with serving() as address:
        stream = await dial(address, ECHO)
        await stream.write(b"a")
        assert await stream.read() == b"a"
    with pytest.raises(StreamBroken) as broken:
        await stream.read()
    assert broken.value.status == ""
    await stream.close()


async def test_nobody_answers() -> None:
    with pytest.raises(StreamBroken, match="no connection by gRPC"):
        await dial(NOBODY, ECHO)


def test_a_transport_that_does_not_exist_is_refused() -> None:
    with pytest.raises(InvalidRequest, match="must be one of 'frames', 'grpc'"):
        AsyncClient(NOBODY, transport="http")  # type: ignore[arg-type]
