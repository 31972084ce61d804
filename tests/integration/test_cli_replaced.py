"""Verbs that go on for long, while the machines that they were told of are replaced."""

import asyncio
import json
import subprocess
from pathlib import Path

from tests.kit.cluster import Cluster, NodeProcess, eventually, loopback, running_cluster
from tests.kit.shell import line_of, started


async def join(cluster: Cluster, directory: Path) -> NodeProcess:
    """A second member for a cluster of one."""
    (place,) = loopback(1)
    node = NodeProcess("n2", place, directory, ["--join", cluster.endpoints])
    async with cluster.client() as kv:
        await kv.add_member(node.name, node.address)
        cluster.nodes.append(node)
        node.start()

        async def has_joined() -> bool:
            now = await kv.membership()
            return len(now.members) == 2 and now.settled

        await eventually(has_joined, "n2 is a member")
    return node


async def remove_first(cluster: Cluster) -> None:
    """Returns when n1 has left and ended."""
    async with cluster.client() as kv:
        await kv.remove_member("n1")
    assert await asyncio.to_thread(cluster.nodes[0].wait) == 0


async def shows(watching: subprocess.Popen[str], *names: str) -> None:
    """Reads rounds of ``status --watch`` until these are the nodes that answer."""

    async def holds() -> bool:
        shown = json.loads(await asyncio.to_thread(line_of, watching))
        return tuple(node["name"] for node in shown["nodes"]) == names

    await eventually(holds, f"the status shows {names}")


async def test_the_status_follows_the_members_and_outlasts_their_absence(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, count=1) as cluster:
        with started(cluster.endpoints, "status", "--watch", "--output", "json") as watching:
            new = await join(cluster, tmp_path)
            await shows(watching, "n1", "n2")
            await remove_first(cluster)
            await shows(watching, "n2")
            new.kill()
            await shows(watching)
            new.start()
            await shows(watching, "n2")
