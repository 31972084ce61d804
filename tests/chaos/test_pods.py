"""Nodes with stable names and changing addresses, as in a StatefulSet.

Peers and a connected client must find a moved node automatically, even while DNS is stale and the
old address is dead or reused.
"""

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import IO

import pytest

from tests.chaos.network import environment
from tests.chaos.permission import need_namespaces
from tests.chaos.pods import SERVICE, Pods, pods
from tests.kit.cluster import Location, NodeProcess, eventually

NODES = ("kvorum-0", "kvorum-1", "kvorum-2")
ADDRESSES = [f"{name}.kvorum:7400" for name in NODES]
INITIAL = ",".join(f"{name}={address}" for name, address in zip(NODES, ADDRESSES, strict=True))
QUERIES = 6
"""The number of failed lookups of a new node before DNS publishes it."""

pytestmark = pytest.mark.timeout(240)


class StatefulSet:
    """The nodes and a long-lived client."""

    def __init__(self, pods: Pods, directory: Path) -> None:
        self.pods = pods
        self._directory = directory
        self._nodes: dict[str, NodeProcess] = {}
        self._client: subprocess.Popen[str] | None = None

    def start(self, name: str, address: str = "") -> None:
        """Start a pod and a node in it."""
        self.pods.start(name, address)
        arguments = ["--advertise", f"{name}.kvorum:7400", "--initial-cluster", INITIAL]
        location = Location("0.0.0.0:7400", self.pods.launcher(name))
        node = self._nodes[name] = NodeProcess(name, location, self._directory, arguments)
        node.start()

    def kill(self, name: str) -> None:
        """Kill the pod of a node without closing its connections."""
        self.pods.kill(name)
        self._nodes.pop(name).wait()

    def connect(self) -> None:
        """Start the client."""
        self.pods.start("client")
        command = [sys.executable, "-m", "tests.chaos.pod_client", ",".join(ADDRESSES)]
        self._client = subprocess.Popen(
            [*self.pods.launcher("client"), *command],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=environment(),
        )

    async def request(self, request: str) -> str:
        """Send `request` to the client and return its response."""
        assert self._client is not None
        to_client, from_client = self._client.stdin, self._client.stdout

        def exchange(to_client: IO[str], from_client: IO[str]) -> str:
            to_client.write(f"{request}\n")
            to_client.flush()
            return from_client.readline().strip()

        assert to_client is not None
        assert from_client is not None
        answer = await asyncio.to_thread(exchange, to_client, from_client)
        assert answer, f"the client failed on the request {request!r}"
        return answer

    async def await_queries(self, name: str) -> None:
        """Wait until DNS has received QUERIES more queries for `name`."""
        query = f"{name}.{SERVICE}", "A"
        before = self.pods.names.asked[query]

        async def has_enough_queries() -> bool:
            return self.pods.names.asked[query] >= before + QUERIES

        await eventually(has_enough_queries, f"DNS receives queries for {name}")

    async def connected(self, *names: str) -> None:
        """Wait until each node in `names` reports that it is connected to all others."""

        async def are_connected() -> bool:
            assert all(node.running for node in self._nodes.values()), "no node has stopped"
            reported = dict(zip(NODES, (await self.request("nodes")).split(), strict=True))
            return all(reported[name] == "+".join(NODES) for name in names)

        await eventually(are_connected, f"{', '.join(names)} are connected to all other nodes")

    async def await_recovery(self) -> None:
        """Wait until all nodes are connected. Then make each the leader in turn and write a key."""
        await self.connected(*NODES)
        for name in NODES:
            await self.request(f"lead {name}")

    def end(self) -> None:
        """Kill all nodes and the client."""
        for node in self._nodes.values():
            node.end()
        if self._client is not None:
            self._client.kill()
            self._client.communicate()


@pytest.fixture
def stateful_set(tmp_path: Path) -> Iterator[StatefulSet]:
    """Yield three nodes that were started together, before DNS lists any of them."""
    need_namespaces()
    with pods(tmp_path) as network:
        created = StatefulSet(network, tmp_path)
        try:
            for name in NODES:
                created.start(name)
            yield created
        finally:
            created.end()


async def begin(stateful_set: StatefulSet) -> None:
    """Add the nodes to DNS after their first lookups have failed, and connect a client."""
    await stateful_set.await_queries(NODES[0])
    for name in NODES:
        stateful_set.pods.publish(name)
    stateful_set.connect()
    await stateful_set.await_recovery()


async def test_cluster_stays_connected_as_each_node_changes_address(
    stateful_set: StatefulSet,
) -> None:
    """Covers an old address that is dead, refuses connections, or belongs to another node.

    DNS returns the old address or NXDOMAIN until the peers have found the moved node.
    """
    await begin(stateful_set)
    pods = stateful_set.pods
    first, second, third = NODES
    began_at = dict(pods.addresses)

    stateful_set.kill(first)
    await stateful_set.request("put")
    stateful_set.start(first)
    await stateful_set.connected(second, third)
    pods.publish(first)
    await stateful_set.await_recovery()

    stateful_set.kill(second)
    pods.start("another", began_at[second])
    stateful_set.start(second, began_at[first])
    await stateful_set.connected(first, third)
    pods.publish(second)
    await stateful_set.await_recovery()

    stateful_set.kill(third)
    del pods.names.rows[f"{third}.{SERVICE}", "A"]
    stateful_set.start(third)
    await stateful_set.connected(first, second)
    pods.publish(third)
    await stateful_set.await_recovery()
    assert all(pods.addresses[name] != began_at[name] for name in NODES)


@pytest.mark.rotated
async def test_nodes_recover_while_dns_points_to_the_wrong_nodes(
    stateful_set: StatefulSet,
) -> None:
    """Two nodes restart with swapped addresses, so each reaches itself when dialing the other."""
    await begin(stateful_set)
    pods = stateful_set.pods
    first, second, third = NODES
    old = dict(pods.addresses)
    stateful_set.kill(first)
    stateful_set.kill(second)
    stateful_set.start(first, old[second])
    stateful_set.start(second, old[first])
    await stateful_set.connected(third)
    for name in (first, second):
        pods.publish(name)
    await stateful_set.await_recovery()
