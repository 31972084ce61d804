"""The listener with many simultaneous TLS handshakes, and with unused connections."""

import asyncio
import contextlib
import socket
import ssl
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from kvorum_proto.net.tls import Tls
from kvorum_proto.wire import stream
from kvorum_server.config.initial_cluster import split_address
from kvorum_server.transport import connection, protocol_detector
from kvorum_server.transport.handshake_queue import STARTS_PER_ITERATION
from tests.kit.certificates import Authority
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS
from tests.unit.server.transport.listener_setup import listening

pytestmark = pytest.mark.uvloop
linux_only = pytest.mark.skipif(sys.platform != "linux", reason="needs POLLRDHUP and 127.0.0.2")

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])
PING = bytes([0, 0, 8, 6, 0, 0, 0, 0, 0]) + b"any data"


class Handshakes(contextlib.ExitStack):
    """Starts handshakes that never finish, and records the order in which the node answers."""

    def __init__(self, address: str, tls: Tls) -> None:
        super().__init__()
        self.address, self.tls = address, tls
        self.answered: list[str | None] = []
        tls.server().sni_callback = lambda _, name, __: self.answered.append(name)

    def start(self, name: str, source: str = "127.0.0.1") -> socket.socket:
        context = self.tls.client_of_any_host() if name == "node" else self.tls.client()
        hello = ssl.MemoryBIO()
        with pytest.raises(ssl.SSLWantReadError):
            context.wrap_bio(ssl.MemoryBIO(), hello, server_hostname=name).do_handshake()
        client = socket.create_connection(split_address(self.address), source_address=(source, 0))
        client.sendall(hello.read())
        return self.enter_context(client)

    async def wait_for(self, count: int) -> int:
        """Wait for `count` answers, and return the most that one loop iteration has sent."""
        most = 0
        async with asyncio.timeout(WAIT_TIMEOUT_SECONDS):
            while (before := len(self.answered)) < count:
                await asyncio.sleep(0)
                most = max(most, len(self.answered) - before)
        return most


@contextlib.asynccontextmanager
async def tls_listener(directory: Path) -> AsyncIterator[Handshakes]:
    tls = Tls(Authority(directory).node("n1"))
    async with listening({}, tls=tls) as address:
        with Handshakes(address, tls) as handshakes:
            yield handshakes


async def test_stalled_handshakes_start_gradually_and_block_no_client(tmp_path: Path) -> None:
    async with tls_listener(tmp_path) as handshakes:
        for _ in range(40):
            handshakes.start("stalled")
        assert await handshakes.wait_for(40) <= 2 * STARTS_PER_ITERATION
        assert (await stream.names_at(handshakes.address, handshakes.tls)).node == "n1"


@linux_only
async def test_nodes_other_sources_and_new_clients_are_answered_first(tmp_path: Path) -> None:
    async with tls_listener(tmp_path) as handshakes:
        for name in ["old"] * 4 + ["node", "other"] + ["old"] * 4 + ["new"]:
            handshakes.start(name, "127.0.0.2" if name == "other" else "127.0.0.1")
        await handshakes.wait_for(3)
        assert set(handshakes.answered[:3]) == {"node", "other", "new"}


@linux_only
async def test_handshake_of_disconnected_client_is_skipped(tmp_path: Path) -> None:
    async with tls_listener(tmp_path) as handshakes:
        handshakes.start("waiting")
        for _ in range(5):
            handshakes.start("closed").close()
        await handshakes.wait_for(1)
        assert handshakes.answered == ["waiting"]


async def test_dial_waits_longer_for_tls_than_for_tcp(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream, "CONNECT_SECONDS_MAX", 1.0)
    tls = Tls(Authority(tmp_path).node("n1"))
    with socket.create_server(("127.0.0.1", 0)) as busy:
        names = asyncio.create_task(stream.names_at(stream.written(busy.getsockname()), tls))
        await asyncio.wait([names], timeout=1.1)
        loop = asyncio.get_running_loop()
        async with await loop.create_server(asyncio.Protocol, sock=busy, ssl=tls.server()):
            assert (await names).node == "n1"


async def test_unused_http2_connections_stay_open(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(protocol_detector, "FIRST_REQUEST_SECONDS", 0.01)
    monkeypatch.setattr(connection, "HANDSHAKE_SECONDS", 1.0)
    async with listening({}) as address, contextlib.AsyncExitStack() as stack:
        clients = []
        for first in [PREFACE] * 300 + [b""]:
            reader, writer = await asyncio.open_connection(*split_address(address))
            stack.callback(writer.close)
            writer.write(first)
            clients.append((reader, writer))
        silent, _ = clients.pop()
        assert await silent.read() == b"", "the timeouts of all earlier connections have passed"
        for reader, writer in clients:
            writer.write(PING)
            await reader.readuntil(b"any data")
