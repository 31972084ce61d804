"""Tests that gRPC streams deliver frames and report errors in the same way as TCP streams."""

import contextlib

import pytest

from kvorum import AsyncClient, InvalidRequest
from kvorum_proto.wire.grpc_stream import dial
from kvorum_proto.wire.stream import StreamBroken
from tests.kit.cluster import UNREACHABLE
from tests.unit.proto.echo_service import ECHO, echo
from tests.unit.server.transport.listener_setup import listening


def serving() -> contextlib.AbstractAsyncContextManager[str]:
    """Serve the `ECHO` method and yield the address."""
    return listening({ECHO: echo})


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
    with pytest.raises(StreamBroken, match="cannot establish a gRPC connection"):
        await dial(UNREACHABLE, ECHO)


def test_unknown_transport_is_rejected() -> None:
    with pytest.raises(InvalidRequest, match="must be one of 'frames', 'grpc'"):
        AsyncClient(UNREACHABLE, transport="http")  # type: ignore[arg-type]
