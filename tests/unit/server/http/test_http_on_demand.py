"""Connections that arrive before the HTTP server is loaded."""

import asyncio
from typing import cast

import pytest

from kvorum_server.http.on_demand import HttpOnDemand

pytestmark = pytest.mark.uvloop


class Echo(asyncio.Protocol):
    """Responds with its name followed by the received data."""

    def __init__(self, name: bytes) -> None:
        self._name = name
        self._transport: asyncio.WriteTransport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.WriteTransport, transport)

    def data_received(self, data: bytes) -> None:
        self._transport.write(self._name + data)
        self._transport.close()


class Pages:
    """A stand-in for the lazily loaded HTTP server."""

    is_closed = False

    def protocol(self) -> asyncio.Protocol:
        return Echo(b"all ")

    def probes(self) -> asyncio.Protocol:
        return Echo(b"probes ")

    async def close(self) -> None:
        self.is_closed = True


async def test_early_connections_are_served_after_loading() -> None:
    pages, wanted = Pages(), asyncio.Event()
    loads = []

    async def load() -> Pages:
        loads.append("once")
        await wanted.wait()
        return pages

    http = HttpOnDemand(load, fail=lambda error: None)
    server = await asyncio.get_running_loop().create_server(http.protocol, "127.0.0.1", 0)
    address = server.sockets[0].getsockname()
    assert not loads
    callers = [await asyncio.open_connection(*address) for _ in range(2)]
    for _, writer in callers:
        writer.write(b"hello")
    wanted.set()
    assert [await reader.read() for reader, _ in callers] == [b"all hello"] * 2
    reader, late = await asyncio.open_connection(*address)
    late.write(b"again")
    assert await reader.read() == b"all again"
    assert loads == ["once"]
    for writer in (late, *(writer for _, writer in callers)):
        writer.close()
    server.close()
    await http.close()
    assert pages.is_closed


async def test_close_does_not_wait_for_loading() -> None:
    asked = asyncio.Event()

    async def load() -> Pages:
        asked.set()
        await asyncio.Event().wait()
        raise AssertionError("nobody sets it")

    http = HttpOnDemand(load, fail=lambda error: None)
    server = await asyncio.get_running_loop().create_server(http.protocol, "127.0.0.1", 0)
    reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
    writer.write(b"hello")
    await asked.wait()
    await http.close()
    assert await _ended(reader)
    writer.close()
    server.close()


async def _ended(reader: asyncio.StreamReader) -> bool:
    try:
        return await reader.read() == b""
    except ConnectionResetError:
        return True


async def test_load_failure_stops_node() -> None:
    failures: list[BaseException] = []
    failed = asyncio.Event()

    async def load() -> Pages:
        raise ImportError("no aiohttp")

    def fail(error: BaseException) -> None:
        failures.append(error)
        failed.set()

    http = HttpOnDemand(load, fail)
    http.protocol()
    await failed.wait()
    assert str(failures[0]) == "no aiohttp"
    await http.close()
