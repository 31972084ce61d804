"""Nodes on full disks reject writes, and recover automatically when space is freed."""

import contextlib
import os
import signal
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import pytest

from kvorum import AsyncClient, DiskFull, KvorumError, UnknownOutcome
from tests.chaos.disks import Disk
from tests.chaos.network import sweep
from tests.chaos.permission import need_namespaces
from tests.chaos.topology import NAME_PREFIX
from tests.kit.cluster import Cluster, NodeProcess, eventually, running_cluster

pytestmark = pytest.mark.timeout(120)

DISK_BYTES = 96 << 20
RESERVE_BYTES = 16 << 20
NEARLY_FULL_FREE_BYTES = 1 << 20
WRITES_MAX = 5_000
OPTIONS = ["--disk-reserve-bytes", str(RESERVE_BYTES), "--segment-bytes", "1MiB"]


@contextlib.asynccontextmanager
async def small_disks(directory: Path) -> AsyncIterator[tuple[Cluster, dict[str, Disk]]]:
    """Run three nodes, each on its own small disk."""
    need_namespaces()
    sweep()
    name = f"{NAME_PREFIX}-{os.getpid()}"
    disks = {node: Disk(directory / node, name, DISK_BYTES) for node in ("n1", "n2", "n3")}
    try:
        for disk in disks.values():
            disk.mount()
        async with running_cluster(directory, options=OPTIONS) as cluster:
            yield cluster, disks
    finally:
        for disk in disks.values():
            disk.unmount()


async def alarm_of(cluster: Cluster, node: NodeProcess) -> bool:
    """Return whether `node` reports a disk-full alarm."""
    status = await cluster.status(node)
    return status is not None and any("disk full" in alarm for alarm in status.alarms)


async def write_is_rejected(kv: AsyncClient) -> bool:
    """Return whether a write is rejected because the disk is full."""
    try:
        await kv.put("key", "new", timeout=1.0)
    except DiskFull as error:
        return "delete keys or compact" in str(error)
    except UnknownOutcome:  # the write was in flight when a full leader transferred its leadership
        return False
    return False


@pytest.mark.essential
async def test_leader_on_a_full_disk_rejects_writes_serves_reads_and_recovers(
    tmp_path: Path,
) -> None:
    async with small_disks(tmp_path) as (cluster, disks), cluster.client() as kv:
        await kv.put("kept", "before")
        for disk in disks.values():
            disk.fill(NEARLY_FULL_FREE_BYTES)
        await eventually(lambda: write_is_rejected(kv), "writes are rejected")
        item = await kv.get("kept")
        assert item is not None
        assert item.value == b"before"
        assert (await kv.delete("kept")).deleted, (
            "operations that free space must still be accepted"
        )
        for node in cluster.nodes:
            await eventually(partial(alarm_of, cluster, node), f"{node.name} reports an alarm")

        for disk in disks.values():
            disk.free()
        await kv.put("kept", "after")
        item = await kv.get("kept")
        assert item is not None
        assert item.value == b"after"

        async def has_no_alarms() -> bool:
            return not any([await alarm_of(cluster, node) for node in cluster.nodes])

        await eventually(has_no_alarms, "the alarms are cleared")


async def test_completely_full_disks_cause_no_data_loss_or_crash(tmp_path: Path) -> None:
    value = b"x" * 50_000

    acknowledged: list[bytes] = []
    async with small_disks(tmp_path) as (cluster, disks), cluster.client() as kv:

        async def write(*, timeout: float | None = None) -> None:
            key = b"kept/%06d" % len(acknowledged)
            await kv.put(key, value, timeout=timeout)
            acknowledged.append(key)

        for _ in range(40):
            await write()
        for disk in disks.values():
            disk.fill(0)
        with contextlib.suppress(KvorumError):
            while True:
                await write(timeout=0.5)
                assert len(acknowledged) < WRITES_MAX, (
                    "no write was rejected although the disks are full"
                )
        assert all(node.running for node in cluster.nodes), "a full disk must not terminate a node"
        assert await kv.get("kept/000000") is not None
        for disk in disks.values():
            disk.free()
        await kv.put("again", "writes are accepted again")
        for node in cluster.nodes:
            node.signal(signal.SIGKILL)
            node.wait()
        cluster.start()
        async with cluster.client() as reader:
            found = [item.key async for item in reader.scan(prefix="kept/", keys_only=True)]
        assert set(acknowledged) <= set(found)


async def test_node_starts_on_a_full_disk_and_catches_up_when_space_is_freed(
    tmp_path: Path,
) -> None:
    async with small_disks(tmp_path) as (cluster, disks), cluster.client() as kv:
        await kv.put("kept", "before")
        node = cluster.nodes[-1]
        node.kill()
        disks[node.name].fill(0)
        node.start()
        await eventually(partial(alarm_of, cluster, node), "the node serves and reports an alarm")
        async with AsyncClient(node.address) as reader:
            item = await reader.get("kept", max_staleness=60)
            assert item is not None
            assert item.value == b"before"
        await kv.put("kept", "after")
        disks[node.name].free()
        index = await cluster.applied(await cluster.leader())

        async def caught_up() -> bool:
            return await cluster.applied(node) >= index

        await eventually(caught_up, "the node has caught up")
        assert "quarantined" not in node.log
