"""A node whose state is corrupted or deleted rebuilds it and keeps its identity."""

import asyncio
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from kvorum import AsyncClient, NodeStatus
from tests.kit.cluster import Cluster, NodeProcess, eventually, running_cluster

OPTIONS = ("--checkpoint-bytes", "20000", "--log-tail-entries", "2", "--memtable-bytes", "65536")

KEYS = 120


async def fill(cluster: Cluster, name: str) -> None:
    """Write a few hundred kilobytes in many entries, enough for several checkpoints."""
    async with cluster.client() as client:
        for first in range(0, KEYS, 10):
            numbers = range(first, first + 10)
            await asyncio.gather(
                *(client.put(f"{name} {number}", b"value " * 250) for number in numbers)
            )


async def wait_for_status(cluster: Cluster, node: NodeProcess) -> NodeStatus:
    """Return the status of `node`. Unlike ``Cluster.status``, wait for a node that is stalled."""
    async with cluster.client() as client:
        return await client.status(node.address)


async def has_compacted_logs(cluster: Cluster, node: NodeProcess) -> bool:
    """Write more data, and return whether `node` has compacted the log of every group.

    A checkpoint covers all groups, but only writes trigger one. If the catalog elects its leader
    after the last write, its entries stay in the log until more writes follow.
    """
    await fill(cluster, "before")
    status = await cluster.status(node)
    return status is not None and all(group.log_first > 1 for group in status.groups)


def tables(node: NodeProcess) -> list[Path]:
    """Return the storage engine's SST files."""
    return sorted((node.data / "state").glob("*.sst"))


def flip_bits(path: Path) -> None:
    """Corrupt every hundredth byte in the first half of the file, so that many blocks are hit."""
    data = bytearray(path.read_bytes())
    for offset in range(0, len(data) // 2, 100):
        data[offset] ^= 1
    path.write_bytes(data)


def delete_the_state(node: NodeProcess) -> None:
    shutil.rmtree(node.data / "state")


def flip_bits_in_all_tables(node: NodeProcess) -> None:
    for path in tables(node):
        flip_bits(path)


def lose_a_table(node: NodeProcess) -> None:
    tables(node)[0].unlink()


@pytest.mark.parametrize(
    "corrupt", [delete_the_state, flip_bits_in_all_tables, lose_a_table], ids=lambda f: f.__name__
)
async def test_a_node_gets_a_new_state_under_its_old_identity(
    corrupt: Callable[[NodeProcess], None], tmp_path: Path
) -> None:
    async def has_recovered(cluster: Cluster, node: NodeProcess) -> bool:
        if not node.running:
            # The node found the corruption, recorded it and exited. Restart it like a supervisor.
            assert node.wait() == 1
            node.start()
            return False
        status = await cluster.status(node)
        leader = await cluster.status(await cluster.leader())
        if status is None or leader is None or len(status.groups) < 2:
            return False
        applied = {group.group: group.applied for group in leader.groups}
        return not any(group.rebuilding for group in status.groups) and all(
            group.applied >= applied[group.group] for group in status.groups
        )

    async with running_cluster(tmp_path, options=OPTIONS) as cluster:
        leader = await cluster.leader()
        victim = next(node for node in cluster.nodes if node is not leader)
        await eventually(
            lambda: has_compacted_logs(cluster, victim), "the node's logs are compacted"
        )
        before = await wait_for_status(cluster, victim)
        assert tables(victim)
        victim.kill()
        corrupt(victim)
        await fill(cluster, "meanwhile")
        victim.start()
        await eventually(lambda: has_recovered(cluster, victim), "the node's state is rebuilt")
        after = await wait_for_status(cluster, victim)
        assert after.identity == before.identity
        assert [group.replica for group in after.groups] == [
            group.replica for group in before.groups
        ]
        async with AsyncClient(victim.address, timeout=20.0) as client:
            item = await client.get("before 3", max_staleness=20.0)
            assert item is not None
            compared = await client.compare_states(timeout=60.0)
        assert not any(comparison.differs for comparison in compared)
        assert all("equal" in comparison.finding for comparison in compared)
        assert "state damaged" in victim.log
        assert list(victim.data.glob("quarantine-state-*/damage.txt"))
        assert (await wait_for_status(cluster, victim)).alarms == ()


async def test_compare_states_always_checks_the_current_state(
    tmp_path: Path,
) -> None:
    """``compare_states`` must not return an earlier result after a restart or a leader failure."""

    async def compare(cluster: Cluster, after: int) -> int:
        """Assert that the replicas of each group have equal states at a log index above `after`.

        Return the lowest of these indexes.
        """
        async with cluster.client() as client:
            compared = await client.compare_states()
        assert [one.group for one in compared] == [0, 1]
        for found in compared:
            assert found.has_quorum, found
            assert not found.differs, found
        indexes = [int(one.finding.removeprefix("entry ").partition(":")[0]) for one in compared]
        assert min(indexes) > after, compared
        return min(indexes)

    async with running_cluster(tmp_path) as cluster:
        first = await compare(cluster, 0)
        for node in cluster.nodes:
            node.kill()
        cluster.start()
        second = await compare(cluster, first)
        (await cluster.leader()).kill()
        await compare(cluster, second)
