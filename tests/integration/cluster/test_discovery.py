"""Client discovery through DNS, with a test DNS server and real nodes.

``test_dns`` covers nodes that act as DNS servers themselves.
"""

import asyncio
from collections.abc import Iterator
from typing import Literal

import pytest
from dns.asyncresolver import Resolver

from kvorum import AsyncClient, KvorumError, Unavailable
from kvorum._io.environment import resolve_name
from kvorum_proto.net.endpoints import Answer, DnsName, Record
from kvorum_proto.net.lookup import look_up
from tests.integration.support.dns_server import SERVICE, DnsServer
from tests.kit.cluster import UNREACHABLE, Cluster, eventually
from tests.kit.shell import Shell


@pytest.fixture
def names() -> Iterator[DnsServer]:
    """Run a DNS server without records."""
    with DnsServer() as server:
        yield server


async def lookup(names: DnsServer, kind: Literal["dns", "srv"], name: str, port: int = 0) -> Answer:
    """Resolve `name` with the SDK's resolver."""
    return await look_up(DnsName(kind, name, port, names.address))


# --- Lookups ---


async def test_host_lookup_returns_all_addresses(names: DnsServer) -> None:
    names.rows["kvorum.test", "A"] = ["10.0.0.1", "10.0.0.2"]
    names.rows["kvorum.test", "AAAA"] = ["fd00::1"]
    names.ttl = 7
    answer = await lookup(names, "dns", "kvorum.test", 7400)
    assert {record.address for record in answer.records} == {
        "10.0.0.1:7400",
        "10.0.0.2:7400",
        "[fd00::1]:7400",
    }
    assert answer.ttl == 7


async def test_srv_lookup_returns_ports_priorities_and_weights(names: DnsServer) -> None:
    names.rows[SERVICE, "SRV"] = [
        "10 3 7400 a.kvorum.test.",
        "20 0 7401 b.kvorum.test.",
        "10 1 7402 elsewhere.test.",
    ]
    names.rows["a.kvorum.test", "A"] = ["10.0.0.1"]
    names.rows["b.kvorum.test", "AAAA"] = ["fd00::2"]
    answer = await lookup(names, "srv", SERVICE)
    assert set(answer.records) == {
        Record("10.0.0.1:7400", 10, 3, "a.kvorum.test"),
        Record("[fd00::2]:7401", 20, 0, "b.kvorum.test"),
        Record("elsewhere.test:7402", 10, 1, "elsewhere.test"),
    }, "an unknown host is left to the system resolver"
    assert answer.ttl == 1


@pytest.mark.parametrize(
    ("kind", "name", "error_text"),
    [
        ("srv", "nowhere.test", "does not exist"),
        ("dns", "nowhere.test", "does not exist"),
        ("srv", "host.test", "has no SRV records"),
        ("dns", "text.test", "has no address"),
        ("srv", "closed.test", "has no SRV record that names a host"),
    ],
)
async def test_failed_lookup_reports_the_reason(
    names: DnsServer, kind: Literal["dns", "srv"], name: str, error_text: str
) -> None:
    names.rows["host.test", "A"] = ["10.0.0.1"]
    names.rows["text.test", "TXT"] = ['"no address"']
    names.rows["closed.test", "SRV"] = ["0 0 0 ."]
    assert await lookup(names, kind, name, 7400) == Answer(error_text=error_text)


async def test_unreachable_name_server_is_reported() -> None:
    answer = await look_up(DnsName("srv", SERVICE, 0, UNREACHABLE))
    assert answer.error_text.startswith("cannot be looked up: ")
    assert "\n" not in answer.error_text


async def test_lookup_falls_back_to_the_system_resolver(
    names: DnsServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    def use_test_server(resolver: Resolver, _: object) -> None:
        resolver.nameservers, resolver.port = ["127.0.0.1"], names.port

    monkeypatch.setattr(Resolver, "read_resolv_conf", use_test_server)
    answer = await resolve_name(DnsName("dns", "localhost", 7400))
    assert names.asked["localhost", "A"]
    assert "127.0.0.1:7400" in {record.address for record in answer.records}


# --- Clusters found by name ---


@pytest.mark.slow
async def test_client_follows_dns_changes_and_survives_dns_failures(
    cluster: Cluster, names: DnsServer
) -> None:
    first, second, _ = [node.address for node in cluster.nodes]

    names.name_nodes(first)
    endpoint = f"srv://{names.address}/{SERVICE}"
    async with AsyncClient(endpoint, timeout=30.0) as kv:
        await kv.put("k", "v")
        directory = kv._caller.dispatcher.directory
        names.rows[SERVICE, "SRV"] = []

        async def has_empty_answer() -> bool:
            await kv.get("k")  # starts the lookup, but does not wait for it
            return directory.names.describe() == [f"{endpoint} has no SRV records"]

        await eventually(has_empty_answer, "DNS is queried after the TTL has expired")
        assert list(directory.names.priorities()) == [first], "an empty answer is ignored"
        names.name_nodes(second)

        async def has_moved() -> bool:
            await kv.get("k")
            return list(directory.names.priorities()) == [second]

        await eventually(has_moved, "the client uses the new answer")
        names.__exit__()
        try:
            for _ in range(3):
                assert second in await kv.endpoints(), "the last answer is kept while DNS is down"
                await kv.get("k")
        finally:
            names.__enter__()


async def test_client_waits_for_a_name_to_appear(cluster: Cluster, names: DnsServer) -> None:
    async with AsyncClient(f"srv://{names.address}/{SERVICE}", timeout=30.0) as kv:
        pending = asyncio.ensure_future(kv.put("k", "v"))

        async def was_queried() -> bool:
            return names.asked[SERVICE, "SRV"] > 0

        await eventually(was_queried, "DNS is queried")
        names.name_nodes(*(node.address for node in cluster.nodes))
        await pending


async def test_nonexistent_name_gives_a_one_line_error(names: DnsServer) -> None:
    endpoint = f"srv://{names.address}/{SERVICE}"
    async with AsyncClient(endpoint, timeout=0.5) as kv:
        with pytest.raises(Unavailable) as caught:
            await kv.get("k")
    assert isinstance(caught.value, KvorumError)
    assert str(caught.value) == (
        f"no endpoint could serve get within 0.5 s: {endpoint} does not exist"
    )


def test_the_command_line_finds_a_cluster_by_name(
    cluster: Cluster, names: DnsServer, capsysbinary: pytest.CaptureFixture[bytes]
) -> None:
    names.name_nodes(cluster.nodes[0].address)
    kvorum = Shell(f"srv://{names.address}/{SERVICE}", capsysbinary)
    kvorum("put", "greeting", "hello")
    asyncio.run(cluster.caught_up())  # any replica may serve the stale read
    assert kvorum("get", "greeting", "--stale", "60", "--balancing", "least_loaded") == "hello\n"
    nodes = kvorum.json("status")["nodes"]
    assert isinstance(nodes, list)
    assert len(nodes) == len(cluster.nodes)
    unresolvable = Shell(f"srv://{names.address}/nowhere.test", capsysbinary)
    for subcommand in (("status",), ("get", "greeting")):
        line = unresolvable(*subcommand, "--timeout", "0.5", code=4)
        assert f"srv://{names.address}/nowhere.test does not exist" in line
