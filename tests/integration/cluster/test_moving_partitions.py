"""Partitions are rebalanced under load as nodes join, drain and leave."""

import asyncio
import contextlib
import json
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.integration.support.members import add, done, kvorum, wait_for_removal
from tests.kit.cluster import Cluster, eventually, running_cluster

pytestmark = pytest.mark.timeout(180)

PARTITIONS = 8
OPTIONS = ("--partitions", str(PARTITIONS), "--preferred-leader-wait-ms", "200")


@contextlib.asynccontextmanager
async def counting(cluster: Cluster, counts: Counter[str]) -> AsyncIterator[None]:
    """Increment keys in all partitions, one at a time, until the block ends."""
    stop = asyncio.Event()

    async def increment_counters() -> None:
        async with cluster.client() as kv:
            while not stop.is_set():
                key = f"count/{sum(counts.values()) % 40}"
                await kv.increment(key)
                counts[key] += 1

    task = asyncio.create_task(increment_counters())
    try:
        yield
    finally:
        stop.set()
        await task


async def held(cluster: Cluster) -> dict[str, int]:
    """Return the number of partitions assigned to each member, from ``member list``."""
    listed = json.loads(await done(cluster, "member", "list", "--output", "json"))
    return {one["name"]: one["partitions"] for one in listed["members"]}


async def leader_counts(cluster: Cluster) -> list[int]:
    """Return the number of partitions that each node leads."""
    statuses = [await cluster.status(node) for node in cluster.nodes]
    return [
        sum(group.role == "leader" and group.group > 0 for group in status.groups)
        for status in statuses
        if status is not None
    ]


async def test_partitions_rebalance_without_losing_writes(tmp_path: Path) -> None:
    counts: Counter[str] = Counter()
    async with running_cluster(tmp_path, options=OPTIONS) as cluster:
        async with counting(cluster, counts):
            refused = await kvorum(cluster, "member", "drain", "n1")
            assert refused.code == 5
            assert "only 2 nodes could hold them without n1" in refused.error_output

            await add(cluster, tmp_path, "n4")

            async def is_even() -> bool:
                return await held(cluster) == {"n1": 6, "n2": 6, "n3": 6, "n4": 6}

            await eventually(is_even, "the replicas are spread evenly over four nodes")

            async def are_leaders_balanced() -> bool:
                return await leader_counts(cluster) == [2, 2, 2, 2]

            await eventually(are_leaders_balanced, "four nodes lead")

            assert (await done(cluster, "member", "drain", "n2")).endswith("no partition\n")
            assert await held(cluster) == {"n1": 8, "n2": 0, "n3": 8, "n4": 8}
            await done(cluster, "member", "drain", "n2", "--undo")
            await eventually(is_even, "n2 has its share again")
            await done(cluster, "member", "remove", "n1")
            await wait_for_removal(cluster, "n1")
            assert await held(cluster) == {"n2": 8, "n3": 8, "n4": 8}
        async with cluster.client() as kv:
            found = {key: int((await kv.get(key)).value) for key in counts}  # type: ignore[union-attr]
        assert found == counts
        assert sum(counts.values()) > 200
