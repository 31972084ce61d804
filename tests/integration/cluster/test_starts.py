"""Node startup with unmounted disks, missing directories and changed addresses.

A node never bootstraps over existing data, and a node that still has its data rejoins with it.
"""

import shutil
import signal
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import pytest

from kvorum import AsyncClient, Unavailable
from tests.kit.cluster import (
    WAIT_TIMEOUT_SECONDS,
    Cluster,
    NodeProcess,
    eventually,
    loopback,
    running_cluster,
)

OPTIONS = ["--checkpoint-entries", "50", "--log-tail-entries", "5", "--segment-bytes", "16KiB"]


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    """Yield three stopped nodes that have written checkpoints."""
    async with running_cluster(tmp_path, options=OPTIONS) as cluster:
        await fill(cluster)
        stop(cluster)
        yield cluster


async def fill(cluster: Cluster) -> None:
    """Write some keys and wait until every node has applied them."""
    async with cluster.client() as kv:
        for number in range(200):
            await kv.put(f"key {number}", "v" * 100)

        async def is_wildcard() -> bool:
            with suppress(Unavailable):
                nodes = [await kv.status(node.address) for node in cluster.nodes]
                applied = [one.applied for node in nodes for one in node.groups if one.group == 1]
                return len(applied) == len(cluster.nodes) and len(set(applied)) == 1
            return False

        await eventually(is_wildcard, "all nodes have the same applied index")


async def has_everything(endpoints: str) -> bool:
    async with AsyncClient(endpoints, timeout=WAIT_TIMEOUT_SECONDS) as kv:
        return await kv.count(prefix="key ") == 200


def stop(cluster: Cluster) -> None:
    for node in cluster.nodes:
        node.signal(signal.SIGTERM)
    for node in cluster.nodes:
        assert node.wait() == 0


def last_log_line(node: NodeProcess) -> str:
    """Wait for `node` to exit with an error, and return its one-line message."""
    assert node.wait() == 1, node.log
    (line,) = [line for line in node.log.splitlines() if line.startswith("kvorum-server: ")]
    return line


def moved(cluster: Cluster) -> str:
    """Give every node a new address, and return the matching ``--initial-cluster`` value."""
    for node, location in zip(cluster.nodes, loopback(len(cluster.nodes)), strict=True):
        node.address = location.address
    return ",".join(f"{node.name}={node.address}" for node in cluster.nodes)


async def test_unmounted_log_directory_stops_the_node_without_data_loss(cluster: Cluster) -> None:
    for node in cluster.nodes:
        (node.data / "log").rename(node.data.with_suffix(".away"))
        (node.data / "log").mkdir()
        node.start()
    for node in cluster.nodes:
        assert "has no write-ahead log; check that the correct disk" in last_log_line(node)
        (node.data / "log").rmdir()
        node.data.with_suffix(".away").rename(node.data / "log")
    cluster.start()
    assert await has_everything(cluster.endpoints)


async def test_state_of_another_node_is_rejected(cluster: Cluster) -> None:
    one, other, _ = cluster.nodes
    (one.data / "state").rename(one.data / "own")
    shutil.copytree(other.data / "state", one.data / "state")
    one.start()
    assert "is the state of node" in last_log_line(one)
    shutil.rmtree(one.data / "state")
    (one.data / "own").rename(one.data / "state")
    cluster.start()
    assert await has_everything(one.address)


async def test_log_older_than_the_state_is_quarantined(cluster: Cluster) -> None:
    """Copying a running node's directory can cause this. The node rejoins as a new member."""
    node, *others = cluster.nodes
    old = node.data.with_suffix(".old")
    shutil.copytree(node.data / "log", old)
    cluster.start()
    await fill(cluster)
    stop(cluster)
    shutil.rmtree(node.data / "log")
    old.rename(node.data / "log")
    node.start()
    for other in others:
        other.start()

    endpoints = [other.address for other in others]
    async with AsyncClient(endpoints, timeout=WAIT_TIMEOUT_SECONDS) as kv:
        await kv.replace_member(node.name)

        async def has_rejoined() -> bool:
            membership = await kv.membership()
            return membership.settled and not membership.expected

        await eventually(has_rejoined, "the node is a member again")
    assert "quarantined" in node.log
    assert "but its state has entry" in node.log


async def test_node_exits_when_its_directory_is_deleted(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 1, options=OPTIONS) as cluster:
        (node,) = cluster.nodes
        shutil.rmtree(node.data)
        assert "was deleted, moved or mounted over while the node ran" in last_log_line(node)


@pytest.mark.parametrize("method", ["initial-cluster", "join"])
async def test_cluster_restarts_after_all_addresses_change(cluster: Cluster, method: str) -> None:
    text = moved(cluster)
    for node in cluster.nodes:
        node.start(f"--{method}", text if method == "initial-cluster" else cluster.endpoints)
    assert await has_everything(cluster.endpoints)

    async with cluster.client() as kv:

        async def are_corrected() -> bool:
            known = {member.address for member in await kv.members()}
            return known == {node.address for node in cluster.nodes}

        await eventually(are_corrected, "the cluster knows its addresses")


@pytest.mark.rotated
async def test_a_cluster_that_moved_can_move_back(cluster: Cluster) -> None:
    """Simulates a rolled-back migration, with the matching ``--initial-cluster`` each time."""
    original_addresses = [node.address for node in cluster.nodes]
    first_text = ",".join(f"{node.name}={node.address}" for node in cluster.nodes)
    text = moved(cluster)
    for node in cluster.nodes:
        node.start("--initial-cluster", text)

    async with cluster.client() as kv:

        async def are_corrected() -> bool:
            known = {member.address for member in await kv.members()}
            return known == {node.address for node in cluster.nodes}

        await eventually(are_corrected, "the cluster knows its addresses")
    stop(cluster)
    for node, original_address in zip(cluster.nodes, original_addresses, strict=True):
        node.address = original_address
        node.start("--initial-cluster", first_text)
    assert await has_everything(cluster.endpoints)


async def test_two_nodes_that_exchange_their_addresses_find_each_other(cluster: Cluster) -> None:
    """The third node is down, so it cannot provide the new addresses."""
    first, second, _ = cluster.nodes
    first.address, second.address = second.address, first.address
    first.start()
    second.start()
    assert await has_everything(f"{first.address},{second.address}")


async def test_address_of_a_live_member_cannot_be_advertised_by_another(cluster: Cluster) -> None:
    """A copied unit file can cause this, and clients would then contact the wrong node."""
    first, second, _ = cluster.nodes
    original_addresses = {node.name: node.address for node in cluster.nodes}
    for node in cluster.nodes:
        node.start(*(["--advertise", first.address] if node is second else []))

    async def is_logged() -> bool:
        return f"{first.address} is the address of {first.name}; give this node its" in second.log

    await eventually(is_logged, "the node logs the problem")
    async with cluster.client() as kv:
        assert {member.name: member.address for member in await kv.members()} == original_addresses


@pytest.mark.slow
async def test_the_address_of_a_dead_member_can_be_taken(cluster: Cluster) -> None:
    """The address is released after its owner has been unreachable for ten seconds."""
    dead, successor, third = cluster.nodes
    successor.start("--advertise", dead.address)
    third.start()
    # The successor can lead the catalog, but does not listen at the address that it advertises.
    async with cluster.client() as kv:

        async def is_taken() -> bool:
            return (successor.name, dead.address) in {
                (one.name, one.address) for one in await kv.members()
            }

        await eventually(is_taken, "the cluster knows the new address")


async def test_a_member_that_listens_elsewhere_is_found_again(cluster: Cluster) -> None:
    """Only the moved node is configured with its new address."""
    for node in cluster.nodes:
        if node is not cluster.nodes[-1]:
            node.start()
    last = cluster.nodes[-1]
    (location,) = loopback(1)
    last.address = location.address
    last.start("--advertise", location.address)

    async with cluster.client() as kv:

        async def is_corrected() -> bool:
            return last.address in {member.address for member in await kv.members()}

        await eventually(is_corrected, "the cluster knows the new address")
    assert await has_everything(last.address)


async def test_bootstrap_does_not_use_the_identity_of_a_departed_node(tmp_path: Path) -> None:
    """The third node connects and is killed before the second node starts.

    Bootstrap must wait for the third node, which returns with an empty disk and a new identity.
    """

    cluster = Cluster(tmp_path)
    first, second, third = cluster.nodes
    try:
        first.start()
        third.start()

        async def are_connected() -> bool:
            return "peer connected" in first.log

        await eventually(are_connected, "two nodes are connected")
        third.kill()
        second.start()

        async def others_are_connected() -> bool:
            return first.log.count("peer connected") > 1

        await eventually(others_are_connected, "the other nodes are connected")
        shutil.rmtree(third.data)
        third.start()
        await cluster.ready()
        assert third.running, third.log
    finally:
        cluster.end()
