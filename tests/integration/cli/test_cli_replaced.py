"""Long-running CLI commands while the nodes in their endpoint list are replaced."""

import asyncio
import json
import subprocess
from pathlib import Path

from tests.kit.cluster import (
    WAIT_TIMEOUT_SECONDS,
    Cluster,
    NodeProcess,
    eventually,
    loopback,
    running_cluster,
)
from tests.kit.shell import line_of, started


async def join(cluster: Cluster, directory: Path) -> NodeProcess:
    """Add a second member to a single-node cluster and return it."""
    (location,) = loopback(1)
    node = NodeProcess("n2", location, directory, ["--join", cluster.endpoints])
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
    """Remove n1 and wait for its process to exit."""
    async with cluster.client() as kv:
        await kv.remove_member("n1")
    assert await asyncio.to_thread(cluster.nodes[0].wait) == 0


async def wait_for_members(watching: subprocess.Popen[str], *names: str) -> None:
    """Read ``status --watch`` output until exactly the nodes in `names` respond."""

    async def holds() -> bool:
        shown = json.loads(await asyncio.to_thread(line_of, watching))
        return tuple(node["name"] for node in shown["nodes"]) == names

    await eventually(holds, f"the status shows {names}")


async def test_status_watch_follows_membership_and_survives_an_outage(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, count=1) as cluster:
        with started(cluster.endpoints, "status", "--watch", "--output", "json") as watching:
            new = await join(cluster, tmp_path)
            await wait_for_members(watching, "n1", "n2")
            await remove_first(cluster)
            await wait_for_members(watching, "n2")
            new.kill()
            await wait_for_members(watching)
            new.start()
            await wait_for_members(watching, "n2")


PRINT_ENDPOINTS = "echo $KVORUM_ENDPOINTS"


async def test_child_command_receives_endpoints_added_during_the_wait(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, count=1) as cluster, cluster.client() as kv:
        typed, command = cluster.endpoints, ("--ttl", "600", "--", "sh", "-c", PRINT_ENDPOINTS)
        lock, leadership = kv.lock("L", ttl=600), kv.election("E", ttl=600).campaign("test")
        assert await lock.acquire()
        assert await leadership.acquire()
        first = (await kv.put("key", "old")).revision
        with (
            started(typed, "lock", "L", *command) as locking,
            started(typed, "elect", "E", *command) as electing,
            started(typed, "queue", "pop", "Q", *command) as popping,
            started(
                typed, "watch", "key", "--from", str(first), "--exec", PRINT_ENDPOINTS
            ) as watching,
        ):

            async def all_wait() -> bool:
                consumers = (await kv.queue("Q").counts()).consumers
                return (len(await kv.leases()), consumers) == (4, 1)

            await eventually(all_wait, "every command waits")
            assert await asyncio.to_thread(line_of, watching) == typed
            new = await join(cluster, tmp_path)
            await remove_first(cluster)
            await lock.release()
            await leadership.release()
            await kv.queue("Q").put("job")
            await kv.put("key", "new")
            for waiter in (locking, electing, popping, watching):
                assert await asyncio.to_thread(line_of, waiter) == f"{typed},{new.address}"


async def test_elect_again_campaigns_on_new_members(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, count=1) as cluster:
        typed, script = cluster.endpoints, f"{PRINT_ENDPOINTS}; exec sleep 1000"
        with started(typed, "elect", "E", "--again", "--", "sh", "-c", script) as leader:
            assert await asyncio.to_thread(line_of, leader) == typed
            new = await join(cluster, tmp_path)
            await remove_first(cluster)
            async with cluster.client() as kv:
                for lease in await kv.leases():
                    await kv.revoke_lease(lease.id)
            output = await asyncio.wait_for(
                asyncio.to_thread(line_of, leader), WAIT_TIMEOUT_SECONDS
            )
            assert output == f"{typed},{new.address}"
