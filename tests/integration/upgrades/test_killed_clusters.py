"""Killed clusters of old releases start with every acknowledged write, and with equal replicas.

Many of the writes are only in the logs. Applying them with the current rules gives other results.
"""

import json
from pathlib import Path

import pytest

from kvorum_proto.levels import OLDEST_LEVEL
from tests.integration.support.released import RELEASES, check_replicas_agree
from tests.integration.support.released_data import unpack_file
from tests.integration.upgrades.write_killed_clusters import acknowledged_items, new_cluster
from tests.kit.cases import rotated_after
from tests.kit.cluster import eventually, run_program
from tests.kit.fork_server import SERVER

NEWEST_OF_LEVEL = {release.level: release.version for release in RELEASES}
NAMES = [*NEWEST_OF_LEVEL.values(), "0.9.0-level-8"]

pytestmark = pytest.mark.parametrize("name", rotated_after(3, NAMES[::-1]))


async def test_killed_cluster_keeps_its_writes(name: str, tmp_path: Path) -> None:
    written = unpack_file(f"killed-{name}", tmp_path)
    assert len(written) > 30
    cluster = new_cluster(tmp_path)
    try:
        cluster.start()
        async with cluster.client() as kv:
            assert await acknowledged_items(kv) == written

            async def is_raised() -> bool:
                return (await kv.membership()).level >= OLDEST_LEVEL

            await eventually(is_raised, "the nodes have raised the level")
        await check_replicas_agree(cluster)
    finally:
        cluster.end()
    assert not any("states differ" in node.log for node in cluster.nodes)


async def test_one_node_of_a_killed_cluster_is_recovered_with_its_writes(
    name: str, tmp_path: Path
) -> None:
    written = unpack_file(f"killed-{name}", tmp_path)
    cluster = new_cluster(tmp_path)
    survivor = cluster.nodes[1]  # it has no checkpoint, so all its writes are only in its log
    data = str(survivor.data)
    verified = run_program(SERVER, "verify", "--data", data, "--output", "json")
    assert verified.returncode == 0, verified.stdout + verified.stderr
    confirmation = ("--yes", json.loads(verified.stdout)["cluster_id"])
    recovered = run_program(SERVER, "recover", "--data", data, "--force-new-cluster", *confirmation)
    assert recovered.returncode == 0, recovered.stdout + recovered.stderr
    try:
        survivor.start()
        async with cluster.client() as kv:
            assert await acknowledged_items(kv) == written
    finally:
        cluster.end()
