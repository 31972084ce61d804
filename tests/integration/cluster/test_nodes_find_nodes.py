"""Nodes configured with only an SRV name bootstrap or join a cluster, then no longer need DNS."""

import asyncio
import shutil
import signal
from collections.abc import Sequence
from pathlib import Path

from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_server.config.options import Config
from kvorum_server.discovery.name_server import NameServer
from kvorum_server.discovery.records import KnownNode, ZoneView
from kvorum_server.multigroup.membership import REPORT_TICKS
from kvorum_server.types import CATALOG_GROUP
from tests.integration.support.discovery import discovering, wait_for_log_line
from tests.kit.cluster import (
    Cluster,
    Location,
    NodeProcess,
    eventually,
    free_ports,
)


def known(nodes: Sequence[NodeProcess]) -> ZoneView:
    """Return a DNS zone that lists `nodes`."""
    records = [(node.name, *node.address.split(":")) for node in nodes]
    return ZoneView(tuple(KnownNode(name, host, int(port)) for name, host, port in records))


async def test_cluster_bootstraps_once_dns_lists_all_nodes(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    server_address = f"127.0.0.1:{port}"
    cluster = Cluster(tmp_path)
    cluster.nodes = discovering(tmp_path, ("n1", "n2", "n3"), server_address)
    seen = [known(cluster.nodes[:2])]
    server = NameServer(Config(dns_listen=server_address), lambda: seen[0])
    try:
        cluster.start()
        await wait_for_log_line(cluster.nodes[0], "no DNS server responds")
        await server.start()
        await wait_for_log_line(cluster.nodes[0], "returned n1, n2; none of them belongs")
        seen[0] = known(cluster.nodes)
        await cluster.ready()
        server.close()
        for node in cluster.nodes:
            node.kill()
        cluster.start()
        await cluster.ready()
    finally:
        server.close()
        cluster.end()


async def test_node_that_never_started_can_be_replaced_in_dns(tmp_path: Path) -> None:
    """Two nodes wait for a third, and then DNS lists a different third node."""

    (port,) = free_ports(1)
    server_address = f"127.0.0.1:{port}"
    cluster = Cluster(tmp_path)
    first, second, never_started, third = discovering(
        tmp_path, ("n1", "n2", "n3", "n4"), server_address
    )
    cluster.nodes = [first, second]
    seen = [known([first, second, never_started])]
    server = NameServer(Config(dns_listen=server_address), lambda: seen[0])
    try:
        await server.start()
        cluster.start()
        await wait_for_log_line(first, "serving")
        await wait_for_log_line(second, "serving")
        seen[0] = known([first, second, third])
        cluster.nodes.append(third)
        third.start()
        await cluster.ready()
        async with cluster.client() as client:
            assert sorted(one.name for one in await client.members()) == ["n1", "n2", "n4"]
    finally:
        server.close()
        cluster.end()


async def test_a_node_that_waits_for_dns_can_be_stopped(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    (node,) = discovering(tmp_path, ("n1",), f"127.0.0.1:{port}")

    node.start()
    try:
        await wait_for_log_line(node, "waiting for DNS")
        node.signal(signal.SIGTERM)
        assert await asyncio.to_thread(node.wait) == 0
    finally:
        node.end()


async def test_discovery_joins_a_running_cluster(tmp_path: Path) -> None:
    """Covers a new node and a node that lost its disk. A member acts as the DNS server."""

    (port,) = free_ports(1)
    server_address = f"127.0.0.1:{port}"
    cluster = Cluster(tmp_path)
    (newcomer,) = discovering(tmp_path, ("n4",), server_address)
    try:
        cluster.nodes[0].start("--dns-listen", server_address)
        cluster.start()
        async with cluster.client() as client:

            async def has_joined() -> bool:
                known = await client.membership()
                names = sorted(member.name for member in known.members)
                return known.settled and not known.expected and names == ["n1", "n2", "n3", "n4"]

            newcomer.start()
            await wait_for_log_line(newcomer, "waiting to be let in")
            await client.add_member("n4", newcomer.address)
            await eventually(has_joined, "n4 is a member")
            newcomer.kill()
            shutil.rmtree(newcomer.data)
            newcomer.start()
            await client.replace_member("n4")
            await eventually(has_joined, "n4 is a member again")
    finally:
        newcomer.end()
        cluster.end()


async def test_advertised_address_may_differ_from_the_listen_address(tmp_path: Path) -> None:
    """This is common in containers. The test also changes the address with ``move_member``."""

    cluster = Cluster(tmp_path)
    reached = cluster.initial.replace("127.0.0.1", "localhost")
    cluster.nodes = [
        NodeProcess(node.name, Location(node.address), tmp_path, ["--initial-cluster", reached])
        for node in cluster.nodes
    ]
    try:
        cluster.start()
        await cluster.ready()
        second = cluster.nodes[1]
        async with cluster.client() as client:

            async def address() -> str:
                return next(one.address for one in await client.members() if one.name == "n2")

            assert (await address()).startswith("localhost:")

            async def has_reported_levels() -> bool:
                return all(one.supported_level == FEATURE_LEVEL for one in await client.members())

            # A node repeats its first report, with its address, until the catalog has it.
            await eventually(has_reported_levels, "the catalog records the supported levels")
            index = await cluster.applied(await cluster.leader(CATALOG_GROUP), CATALOG_GROUP)

            async def has_applied() -> bool:
                return await cluster.applied(second, CATALOG_GROUP) >= index

            await eventually(has_applied, "n2 has applied the catalog's entries")
            await client.move_member("n2", second.address)
            # The move persists although the node's reports still carry its startup options.
            await cluster.log_time_passes(3 * REPORT_TICKS * Config().tick_ms / 1000)
            await cluster.caught_up(CATALOG_GROUP)
            assert await address() == second.address
    finally:
        cluster.end()
