"""`kvorum compact --reclaim` on a cluster of three nodes."""

import asyncio
import json
import random
import re
from pathlib import Path

import pytest

from kvorum_server.config.options import KIB, MIB
from tests.kit.cluster import Cluster, run_program, running_cluster
from tests.kit.fork_server import KVORUM

pytestmark = pytest.mark.slow


async def compact(cluster: Cluster, *arguments: str) -> tuple[int, str, str]:
    argv = ["--endpoints", cluster.endpoints, "--timeout", "30", "compact", *arguments]
    ended = await asyncio.to_thread(run_program, KVORUM, *argv)
    return ended.returncode, ended.stdout, ended.stderr


async def test_reclaim_reports_each_node_and_names_one_that_is_down(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as cluster, cluster.client() as kv:
        randomness = random.Random(1)
        for number in range(32):
            await kv.put(f"old/{number}", randomness.randbytes(64 * KIB))
        code, printed, _ = await compact(cluster, "--reclaim")
        assert code == 0
        assert re.fullmatch(r"(n\d: [\d.]+ \w+ before, [\d.]+ \w+ now.*\n){3}", printed)
        await kv.delete_range(prefix="old/")
        revision = (await kv.put("kept", "value")).revision

        code, printed, _ = await compact(cluster, "--keep", "1", "--reclaim", "--output", "json")
        report = json.loads(printed)
        assert (code, report["oldest_revisions"]) == (0, {"1": revision})
        assert [(node["name"], node["error"]) for node in report["nodes"]] == [
            (node.name, "") for node in cluster.nodes
        ]
        for node in (await kv.cluster_status()).nodes:
            assert node.state_bytes < MIB

        cluster.nodes[2].kill()
        code, printed, errors = await compact(cluster, "--reclaim")
        assert code == 9
        assert printed.splitlines()[2].startswith("n3: not reclaimed: the node is down")
        assert "not reclaimed on n3;" in errors
