"""``kvorum verify`` compares the replicas of two releases, whichever of them leads."""

from pathlib import Path

import pytest

from kvorum import KvorumError
from tests.integration.support.released import RELEASES, check_replicas_agree, installed
from tests.kit.cluster import Cluster, NodeProcess, eventually

pytestmark = pytest.mark.slow


async def lead(cluster: Cluster, node: NodeProcess) -> None:
    """Make `node` the leader of the partition."""
    async with cluster.client() as kv:

        async def has_taken_over() -> bool:
            if await cluster.leader() is node:
                return True
            await kv.transfer_leadership(1, node.name)
            return False

        await eventually(has_taken_over, f"{node.name} leads")


async def test_replicas_with_stored_errors_agree_at_each_step_of_an_upgrade(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 3)
    for node in cluster.nodes:
        node.modules = installed(RELEASES[-1])
    try:
        cluster.start()
        async with cluster.client() as kv:
            await kv.put("text", "not a number")
            for upgraded in cluster.nodes:
                upgraded.kill()
                upgraded.modules = None
                upgraded.start()
                await cluster.caught_up()
                for leader in (cluster.nodes[0], cluster.nodes[-1]):
                    await lead(cluster, leader)
                    with pytest.raises(KvorumError):  # the session stores this error
                        await kv.increment("text")
                    await check_replicas_agree(cluster)
    finally:
        cluster.end()
    assert not any("states differ" in node.log for node in cluster.nodes)
