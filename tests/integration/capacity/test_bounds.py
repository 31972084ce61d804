"""Disk and memory use stay bounded under continuous writes."""

import asyncio
from pathlib import Path

import pytest

from tests.kit.cluster import eventually, running_cluster

pytestmark = pytest.mark.timeout(120)

MIB = 1024 * 1024
KEYS = 50
VALUE = bytes(range(256)) * 16
ROUNDS = 100


async def test_disk_space_stays_bounded_under_endless_overwrites(tmp_path: Path) -> None:
    small = ["--history-revisions-max", "150", "--checkpoint-bytes", "256KiB"]
    small += ["--segment-bytes", "256KiB", "--memtable-bytes", "256KiB", "--log-tail-entries", "10"]
    written = ROUNDS * KEYS * len(VALUE)
    bound = written // 3

    async with running_cluster(tmp_path, options=small) as cluster:
        async with cluster.client() as kv:
            for number in range(ROUNDS):
                value = VALUE + b"%d" % number
                await asyncio.gather(*(kv.put(b"key/%d" % key, value) for key in range(KEYS)))

            async def small_enough() -> bool:
                statuses = [await cluster.status(node) for node in cluster.nodes]
                return all(status and status.disk_bytes < bound for status in statuses)

            await eventually(small_enough, f"no node uses {bound} bytes of disk")
            newest = await kv.get_many([b"key/%d" % key for key in range(KEYS)])
        assert all(
            item is not None and item.value == VALUE + b"%d" % (ROUNDS - 1)
            for item in newest.values()
        )
        for node in cluster.nodes:
            async with cluster.client() as kv:
                status = await kv.status(node.address)
            group = status.groups[1]
            assert group.compacted_revision > group.revision // 2
            assert group.log_last - group.log_first < group.log_last // 2, "the log was compacted"


@pytest.mark.parametrize("partitions", [1, 64])
@pytest.mark.rotated(after=1)
async def test_memory_stays_within_the_documented_bound(partitions: int, tmp_path: Path) -> None:
    """The formula is that of the section "Memory" in ``docs/operate/sizing.md``."""
    cache, blocks, memtable, log, checkpoint = 8 * MIB, 4 * MIB, 4 * MIB, 8 * MIB, 4 * MIB
    options = ["--partitions", partitions, "--row-cache-bytes", cache]
    options += ["--block-cache-bytes", blocks, "--memtable-bytes", memtable]
    options += ["--log-bytes-max", log, "--checkpoint-bytes", checkpoint]
    bound = 128 * MIB + partitions * MIB // 2
    bound += cache + blocks + 7 * memtable + 2 * (log + checkpoint)
    value = bytes(20_000)

    async with (
        running_cluster(tmp_path, 1, options=list(map(str, options))) as cluster,
        cluster.client() as kv,
    ):
        for step in range(bound // (100 * len(value))):
            await kv.put_many({f"{step}/{number}": value for number in range(100)})
            status = await kv.status(cluster.endpoints)
            assert 0 < status.resident_bytes < bound
