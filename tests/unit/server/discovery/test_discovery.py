"""Cluster discovery through SRV records, and the nodes that a node publishes."""

import asyncio

import pytest

from kvorum_server.config.errors import ConfigError
from kvorum_server.config.initial_cluster import InitialCluster, discovery_name
from kvorum_server.config.options import Config
from kvorum_server.discovery.members import view_of
from kvorum_server.discovery.name_server import NameServer
from kvorum_server.discovery.records import KnownNode, ZoneView
from kvorum_server.discovery.search import (
    DiscoveryIncomplete,
    Found,
    belongs_to_cluster,
    find_cluster,
    find_nodes,
    join_or_bootstrap,
)
from kvorum_server.events import PeerConnected, PeerDisconnected, Stopping
from kvorum_server.transport.node_tls import NodeDialler
from tests.kit.cluster import UNREACHABLE, free_ports
from tests.unit.server.multigroup.manager_setup import Machine, trio

RECORDS = {"n2": "10.0.0.2:7400", "n1": "10.0.0.1:7400", "n3": "10.0.0.3:7400"}
PORT = int(UNREACHABLE.rpartition(":")[2])
CONFIG = Config(name="n1", discovery_srv="_kvorum._tcp.example.org")


# --- Interpreting the records ---


def test_new_nodes_bootstrap_in_name_order() -> None:
    text = "n1=10.0.0.1:7400,n2=10.0.0.2:7400,n3=10.0.0.3:7400"
    assert join_or_bootstrap(CONFIG, RECORDS, []) == Found(InitialCluster.parse(text))


def test_node_joins_running_cluster_regardless_of_records() -> None:
    members = ("10.0.0.1:7400", "10.0.0.2:7400")
    for name in ("n1", "n4"):
        config = Config(name=name, discovery_srv="_kvorum._tcp.example.org")
        assert join_or_bootstrap(config, RECORDS, members) == Found(members=members)


@pytest.mark.parametrize(
    ("name", "records", "reason"),
    [
        ("n1", {}, "returned no nodes; none of them .* needs exactly 3 nodes"),
        ("n1", {"n1": "a:1"}, "returned n1; none of them .* needs exactly 3 nodes"),
        ("n1", RECORDS | {"n4": "a:1"}, "returned n1, n2, n3, n4; none of them belongs"),
        ("n7", RECORDS, "returned n1, n2, n3, but not n7"),
        ("n1", dict.fromkeys(RECORDS, "a:1"), "which cannot form a cluster: the address 'a:1'"),
    ],
)
def test_incomplete_records_do_not_bootstrap(
    name: str, records: dict[str, str], reason: str
) -> None:
    config = Config(name=name, discovery_srv="_kvorum._tcp.example.org")
    with pytest.raises(DiscoveryIncomplete, match=reason):
        join_or_bootstrap(config, records, [])


def test_invalid_discovery_name_is_rejected() -> None:
    for text in ("dns:///kvorum.test:7400", "127.0.0.1:7400", "a b", "srv:///"):
        with pytest.raises(ConfigError):
            discovery_name(text)


# --- Lookups ---


class Log:
    """A logger that records its events."""

    def __init__(self) -> None:
        self.lines: list[tuple[str, dict[str, str | float]]] = []

    def info(self, event: str, /, **details: str | float) -> None:
        self.lines.append((event, details))

    warning = error = info


@pytest.mark.slow
async def test_node_waiting_for_dns_logs_each_reason_once() -> None:
    """First DNS is down, then it has no records, then too few, then all."""
    (port,) = free_ports(1)
    server_address = f"127.0.0.1:{port}"
    nodes = [KnownNode(f"n{number}", f"127.0.0.{number}", PORT) for number in (1, 2, 3)]
    present: list[KnownNode] = []

    log = Log()
    source = f"srv://{server_address}/_kvorum._tcp.kvorum.test"
    config = Config(name="n2", discovery_srv=source)
    task = asyncio.create_task(find_cluster(config, log, NodeDialler()))

    async def logged(reason: str) -> None:
        while not any(reason in str(details.get("reason")) for _, details in log.lines):
            await asyncio.sleep(0.01)

    await logged("no DNS server responds")
    server = NameServer(Config(dns_listen=server_address), lambda: ZoneView(tuple(present)))
    await server.start()
    await logged("has no SRV records")
    present.append(nodes[0])
    await logged("returned n1; none of them belongs to a running cluster")
    present[:] = nodes
    found = await task
    server.close()
    text = ",".join(f"n{number}=127.0.0.{number}:{PORT}" for number in (1, 2, 3))
    assert found == Found(InitialCluster.parse(text))
    assert [event for event, _ in log.lines] == ["waiting for DNS"] * 3 + ["nodes found"]


async def test_unresolved_targets_stay_host_names() -> None:
    (port,) = free_ports(1)
    view = ZoneView((KnownNode("n1", "kvorum-0.example.org", 7400), KnownNode("n2", "::1", 7401)))
    server = NameServer(Config(dns_listen=f"127.0.0.1:{port}"), lambda: view)
    await server.start()
    found = await find_nodes(f"srv://127.0.0.1:{port}/_kvorum._tcp.kvorum.test")
    assert found == {"kvorum-0": "kvorum-0.example.org:7400", "n2": "[::1]:7401"}
    with pytest.raises(DiscoveryIncomplete, match="does not exist"):
        await find_nodes(f"srv://127.0.0.1:{port}/_other._tcp.kvorum.test")
    with pytest.raises(
        DiscoveryIncomplete, match="cannot be looked up: the DNS server returned REFUSED"
    ):
        await find_nodes(f"srv://127.0.0.1:{port}/_kvorum._tcp.example.org")
    server.close()


async def test_closed_port_is_not_a_member() -> None:
    (port,) = free_ports(1)
    assert not await belongs_to_cluster(f"127.0.0.1:{port}", NodeDialler())


# --- Published nodes ---


def healthy(machine: Machine) -> list[str] | None:
    view = view_of(machine.manager)
    return None if view is None else [node.name for node in view.nodes if node.is_healthy]


def test_node_publishes_connected_peers() -> None:
    cluster = trio()
    for machine in cluster.machines:
        view = view_of(machine.manager)
        assert view is not None
        assert view.nodes[0] == KnownNode("n1", "n1", 7400)
        assert (healthy(machine), view.leader) == (["n1", "n2", "n3"], "n1")
    third = cluster.machines[2]
    third.turn(PeerDisconnected(11))
    assert healthy(third) == ["n2", "n3"]
    third.turn(PeerConnected(11))
    assert healthy(third) == ["n1", "n2", "n3"]


def test_isolated_node_has_no_view() -> None:
    machine = trio().machines[2]
    machine.turn(PeerDisconnected(11), PeerDisconnected(22))
    assert view_of(machine.manager) is None


def test_stopping_draining_and_leaving_nodes_are_not_published() -> None:
    cluster = trio()
    machine = cluster.machines[1]
    machine.turn(Stopping())
    assert healthy(machine) == ["n1", "n3"]
    catalog = cluster.machines[2].manager.directory.catalog
    assert catalog is not None
    catalog.roster.members[11].draining = True
    catalog.roster.members[22].leaving_since = 5
    assert healthy(cluster.machines[2]) == ["n3"]


def test_a_node_without_a_cluster_has_no_view() -> None:
    assert view_of(Machine(11).manager) is None
