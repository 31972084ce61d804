"""The documented remedy for a full disk ends in writable nodes. Each node has its own tmpfs."""

import asyncio
import contextlib
import os
import re
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest

from kvorum import AsyncClient, Compacted, DiskFull
from kvorum_server.config.options import KIB, MIB
from tests.chaos.disks import Disk
from tests.chaos.permission import need_mounts
from tests.chaos.topology import NAME_PREFIX
from tests.integration.support.released import cluster_for_old_rows, stop_all_and_upgrade
from tests.kit.cluster import Cluster, NodeProcess, eventually

pytestmark = pytest.mark.slow

OPTIONS = (
    *("--disk-reserve-bytes", "8MiB", "--memtable-bytes", "1MiB"),
    *("--checkpoint-bytes", "1MiB", "--segment-bytes", "512KiB"),
)
KEPT = {f"kept/{number}": os.urandom(64 * KIB) for number in range(4)}


@contextlib.asynccontextmanager
async def small_disks(
    directory: Path, count: int, part: str = "", size_mib: int = 200, *, has_old_rows: bool = False
) -> AsyncIterator[tuple[Cluster, list[Disk]]]:
    """Mount a disk at each node's data directory, or at its subdirectory `part`."""
    need_mounts()
    make_cluster = cluster_for_old_rows if has_old_rows else Cluster
    cluster = make_cluster(directory, count, options=OPTIONS)
    name = f"{NAME_PREFIX}-{os.getpid()}"
    disks = [Disk(node.data / part, name, size_mib * MIB) for node in cluster.nodes]
    with contextlib.ExitStack() as cleanup:
        for disk in disks:
            disk.mount()
            cleanup.callback(disk.unmount)
        cleanup.callback(cluster.end)
        cluster.start()
        yield cluster, disks


async def compact_and_reclaim(kv: AsyncClient) -> None:
    with contextlib.suppress(Compacted):
        await kv.compact(await kv.current_revision())
    assert {node.error for node in await kv.reclaim_space()} == {""}


async def write_old_keys(cluster: Cluster, kv: AsyncClient) -> None:
    """Write 32 MiB at revisions that are then compacted, so that a delete copies old rows."""
    for batch in range(128):
        keys = (f"old/{batch}/{number}" for number in range(4))
        await asyncio.gather(*(kv.put(key, os.urandom(64 * KIB)) for key in keys))
    await kv.put_many(KEPT)
    await stop_all_and_upgrade(cluster)
    await cluster.caught_up()
    await compact_and_reclaim(kv)


async def wait_for_alarm(cluster: Cluster, node: NodeProcess, *, is_full: bool) -> None:
    async def matches() -> bool:
        assert node.running, node.log
        status = await cluster.status(node)
        return status is not None and ("disk full" in str(status.alarms)) == is_full

    await eventually(matches, f"the disk alarm of {node.name} is {is_full}")


async def assert_recovered(cluster: Cluster, kv: AsyncClient) -> None:
    for node in cluster.nodes:
        await wait_for_alarm(cluster, node, is_full=False)
    await kv.put("new", "value")
    await cluster.caught_up()
    assert await kv.count(prefix="old/") == 0
    assert {key: (await kv.get(key)).value for key in KEPT} == KEPT


@pytest.mark.parametrize(
    ("nodes", "full", "has_old_rows"), [(1, 1, True), (3, 3, False), (3, 3, True), (3, 1, True)]
)
@pytest.mark.rotated(after=1)
async def test_range_delete_larger_than_free_space_frees_every_node(
    tmp_path: Path, nodes: int, full: int, has_old_rows: bool
) -> None:
    async with (
        small_disks(tmp_path, nodes, has_old_rows=has_old_rows) as (cluster, disks),
        cluster.client() as kv,
    ):
        await write_old_keys(cluster, kv)
        for disk in disks[:full]:
            disk.fill(7 * MIB)
        for node in cluster.nodes[:full]:
            await wait_for_alarm(cluster, node, is_full=True)
        await kv.delete_range(prefix="old/")
        await compact_and_reclaim(kv)
        await assert_recovered(cluster, kv)


@pytest.mark.parametrize(
    ("free_mib", "has_old_rows"),
    [(7, True), (28, True), (7, False)],
    ids=["full", "not yet full", "current rows"],
)
@pytest.mark.rotated(after=1)
async def test_one_command_larger_than_free_space_survives_a_crash(
    tmp_path: Path, free_mib: int, has_old_rows: bool
) -> None:
    async with (
        small_disks(tmp_path, 1, has_old_rows=has_old_rows) as (cluster, (disk,)),
        cluster.client() as kv,
    ):
        await write_old_keys(cluster, kv)
        disk.fill(free_mib * MIB)
        await wait_for_alarm(cluster, cluster.nodes[0], is_full=free_mib < 8)
        await kv.delete_range(prefix="old/", atomic=True)
        cluster.nodes[0].kill()
        cluster.start()
        await compact_and_reclaim(kv)
        await assert_recovered(cluster, kv)


async def test_writes_fill_a_separate_state_disk_and_deletes_free_it(tmp_path: Path) -> None:
    async with (
        small_disks(tmp_path, 1, "state", 64) as (cluster, _),
        cluster.client() as kv,
    ):
        await kv.put_many(KEPT)

        async def fill() -> None:
            for number in range(400):
                await kv.put(f"old/{number}", os.urandom(256 * KIB), timeout=5)

        with pytest.raises(DiskFull, match="bytes for new data in state/"):
            await fill()
        cluster.nodes[0].kill()
        cluster.start()
        assert await kv.count(prefix="old/") > 50
        await kv.delete_range(prefix="old/")
        await compact_and_reclaim(kv)
        await assert_recovered(cluster, kv)


@pytest.mark.parametrize(("part", "other"), [("state", "log"), ("log", "state")])
async def test_full_separate_disk_is_reported_until_it_has_space(
    tmp_path: Path, part: str, other: str
) -> None:
    async with (
        small_disks(tmp_path, 1, part) as (cluster, (disk,)),
        cluster.client() as kv,
        aiohttp.ClientSession() as http,
    ):
        (node,) = cluster.nodes
        await kv.put_many(KEPT)
        disk.fill(7 * MIB)
        await wait_for_alarm(cluster, node, is_full=True)
        with pytest.raises(DiskFull, match=f"bytes for new data in {part}/"):
            await kv.put("rejected", "value", timeout=2)
        status = await kv.status(node.address)
        assert status.alarms[0].endswith(f"until space is free for {part}/")
        assert status.disk_free_bytes == getattr(status, f"{part}_free_bytes") < 8 * MIB
        assert getattr(status, f"{other}_free_bytes") > 200 * MIB
        async with http.get(f"http://{node.address}/metrics") as response:
            free = dict(re.findall(r"(?m)^kvorum_(\w+_free_bytes\S*) (\S+)", await response.text()))
        assert {name for name, size in free.items() if float(size) < 8 * MIB} == {
            "disk_free_bytes",
            f'directory_free_bytes{{directory="{part}"}}',
        }
        disk.free()
        await assert_recovered(cluster, kv)
