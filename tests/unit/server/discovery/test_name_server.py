"""The DNS listener: UDP and TCP, limits and shutdown."""

import asyncio
import contextlib
import socket
import struct
from collections.abc import AsyncIterator

import dns.asyncquery
import dns.message
import pytest
import uvloop
from dns.message import Message

from kvorum_server.config.options import Config
from kvorum_server.discovery.answers import DnsResponder
from kvorum_server.discovery.name_server import NameServer
from kvorum_server.discovery.rate_limit import Counts
from kvorum_server.discovery.records import KnownNode, ZoneView
from kvorum_server.transport.listener import PortInUse
from tests.kit.cluster import eventually, free_ports

VIEW = ZoneView((KnownNode("n1", "10.0.0.1", 7400), KnownNode("n2", "10.0.0.2", 7400)), leader="n1")
QUESTION = dns.message.make_query("nodes.kvorum.test", "A")
WIRE = QUESTION.to_wire()
FRAMED = len(WIRE).to_bytes(2, "big") + WIRE


@contextlib.asynccontextmanager
async def name_server(**limits: int) -> AsyncIterator[tuple[NameServer, int]]:
    """Yield a running name server and its port."""
    (port,) = free_ports(1)
    config = Config(dns_listen=f"127.0.0.1:{port}", **limits)  # type: ignore[arg-type]
    server = NameServer(config, lambda: VIEW)
    await server.start()
    try:
        yield server, port
    finally:
        server.close()


def addresses(response: Message) -> set[str]:
    return {str(record) for one in response.answer for record in one}


async def test_udp_and_tcp_return_same_records() -> None:
    async with name_server() as (server, port):
        over_udp = await dns.asyncquery.udp(QUESTION, "127.0.0.1", port=port, timeout=10)
        over_tcp = await dns.asyncquery.tcp(QUESTION, "127.0.0.1", port=port, timeout=10)
        assert addresses(over_udp) == addresses(over_tcp) == {"10.0.0.1", "10.0.0.2"}
        assert server.counts == Counts(answered=2)


@pytest.mark.parametrize(
    ("config", "zones"),
    [
        (Config(), {"kvorum.internal", "kvorum.test"}),
        (Config(dns_zone="kvorum.test"), {"kvorum.test"}),
        (Config(dns_zone="example.org"), {"example.org"}),
    ],
)
async def test_legacy_zone_is_served_unless_zone_is_configured(
    config: Config, zones: set[str]
) -> None:
    server = NameServer(config, lambda: VIEW)
    for zone in ("kvorum.internal", "kvorum.test", "example.org"):
        query = dns.message.make_query(f"_kvorum._tcp.{zone}", "SRV")
        wire = server.answer_datagram(query.to_wire(), "127.0.0.1")
        assert wire is not None
        expected = {f"0 1 7400 n{number}.node.{zone}." for number in (1, 2)}
        assert addresses(dns.message.from_wire(wire)) == (expected if zone in zones else set())


async def test_pipelined_queries_are_answered_in_order() -> None:
    async with name_server() as (_, port):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        queries = [dns.message.make_query("leader.kvorum.test", "A") for _ in range(20)]
        wires = [query.to_wire() for query in queries]
        stream = b"".join(len(wire).to_bytes(2, "big") + wire for wire in wires)
        writer.write(stream[:31])
        await writer.drain()
        writer.write(stream[31:])
        for query in queries:
            length = int.from_bytes(await reader.readexactly(2), "big")
            assert query.is_response(dns.message.from_wire(await reader.readexactly(length)))
        writer.close()


@pytest.mark.parametrize("first", [b"\xff\xff", b"\x00\x00", b"\x00\x05hello"])
async def test_non_dns_tcp_connection_is_closed(first: bytes) -> None:
    async with name_server() as (server, port):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(first)
        with contextlib.suppress(ConnectionResetError):
            assert await reader.read() == b""
        writer.close()
        assert server.counts == Counts(malformed=1)


async def test_malformed_datagram_is_counted_and_ignored() -> None:
    async with name_server() as (server, port):
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
            sender.sendto(b"GET / HTTP/1.1", ("127.0.0.1", port))

            async def is_counted() -> bool:
                return server.counts == Counts(malformed=1)

            await eventually(is_counted, "the datagram is counted")
            sender.setblocking(False)
            with pytest.raises(BlockingIOError):
                sender.recv(512)


async def test_error_in_responder_does_not_stop_node(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> bytes:
        raise AssertionError("an unexpected bug")

    async with name_server() as (server, _):
        monkeypatch.setattr(DnsResponder, "answer", fail)
        assert server.answer_datagram(WIRE, "10.0.0.9") is None
        assert server.counts == Counts(malformed=1)


async def test_queries_over_rate_limit_are_redirected_or_dropped() -> None:
    async with name_server(dns_network_answers_max=1) as (server, _):
        answers = [server.answer_datagram(WIRE, "10.0.0.9") for _ in range(9)]
        answers += [server.answer_over_tcp(WIRE, "10.0.0.9") for _ in range(9)]
        assert None in answers
        assert server.counts.limited >= 12, "a second may have ended meanwhile"
        assert server.counts.answered + answers.count(None) == 18


async def test_tcp_connections_are_limited() -> None:
    async with name_server(dns_connections_max=1) as (server, port):
        first_reader, first = await asyncio.open_connection("127.0.0.1", port)
        first.write(FRAMED)
        await first_reader.readexactly(2)
        with contextlib.suppress(ConnectionResetError):
            reader, second = await asyncio.open_connection("127.0.0.1", port)
            second.write(FRAMED)
            assert await reader.read() == b""
        first.close()
        second.close()

        async def is_alone() -> bool:
            return not server.connections

        await eventually(is_alone, "closed connections are removed")


async def test_port_in_use_is_reported() -> None:
    async with name_server() as (_, port):
        other = NameServer(Config(dns_listen=f"127.0.0.1:{port}"), lambda: VIEW)
        with pytest.raises(PortInUse, match=f"cannot answer DNS on 127.0.0.1:{port}: .* in use"):
            await other.start()


async def test_dns_is_disabled_by_default() -> None:
    server = NameServer(Config(), lambda: VIEW)
    await server.start()
    assert server._datagrams is None
    server.close()


def test_connection_reset_before_accept_is_not_an_error() -> None:
    async def scenario() -> None:
        errors: list[dict[str, object]] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, error: errors.append(error))
        async with name_server() as (server, port):
            for _ in range(8):  # no connection is accepted until this coroutine awaits
                gone = socket.create_connection(("127.0.0.1", port))
                gone.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                gone.close()
            _, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.close()

            async def is_alone() -> bool:
                return not server.connections

            await eventually(is_alone, "closed connections are removed")
        assert errors == []

    uvloop.run(asyncio.wait_for(scenario(), 30))
