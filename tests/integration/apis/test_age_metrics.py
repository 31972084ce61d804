"""The ages of the last backup and of the oldest transaction, as real nodes report them."""

import asyncio
import errno
import io
import re
import time
from pathlib import Path

import aiohttp
import pytest

from kvorum_server.node.last_backups import BACKUPS_FILE
from tests.integration.support.crashing_client import CRASH_BEFORE_DECISION_SCRIPT
from tests.kit.cluster import NodeProcess, Program, eventually, running_cluster
from tests.kit.shell import Shell

PARTITIONS = 2
BACKUP = "kvorum_group_backup_timestamp_seconds"
TRANSACTION = "kvorum_group_oldest_transaction_age_seconds"


class FullDisk(io.BytesIO):
    """A buffered file whose data does not fit on the disk."""

    def flush(self) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")


async def values(node: NodeProcess, metric: str) -> list[float]:
    """Return the value of `metric` for each group, or [] if `node` is starting."""
    try:
        async with aiohttp.request("GET", f"http://{node.address}/metrics") as response:
            page = await response.text()
    except aiohttp.ClientError:
        return []
    pattern = rf'^{metric}\{{group="\d+"\}} (\S+)$'
    return [float(value) for value in re.findall(pattern, page, re.MULTILINE)]


async def first_values(node: NodeProcess, metric: str) -> set[float]:
    """Return the values of `metric` as soon as `node` reports some.

    A write needs only a quorum, so `node` may not have a replica yet when the cluster is ready.
    """
    found: set[float] = set()

    async def is_reported() -> bool:
        found.update(await values(node, metric))
        return bool(found)

    await eventually(is_reported, f"{node.name} reports {metric}")
    return found


async def wait_for_backup(nodes: list[NodeProcess], since: float) -> None:
    """Wait until all `nodes` report a backup of every partition after the Unix time `since`."""

    async def is_known() -> bool:
        times = [at for node in nodes for at in await values(node, BACKUP)]
        return len(times) == len(nodes) * PARTITIONS and min(times) >= since

    await eventually(is_known, "the nodes report the backup")


@pytest.mark.slow
@pytest.mark.timeout(240)
async def test_backup_time_survives_restarts_and_the_loss_of_its_source(
    tmp_path: Path, capsysbinary: pytest.CaptureFixture[bytes]
) -> None:
    async with running_cluster(tmp_path, options=["--partitions", str(PARTITIONS)]) as cluster:
        source, *others = cluster.nodes
        since = time.time()
        async with cluster.client() as kv:
            with pytest.raises(OSError, match="No space left"):
                await kv.backup(FullDisk(), source=source.name)
            assert await first_values(source, BACKUP) == {0}
            await kv.backup(io.BytesIO(), source=source.name)
        await wait_for_backup(cluster.nodes, since)
        for node in cluster.nodes:
            node.kill()
        for node in others:
            assert not (node.data / BACKUPS_FILE).exists()
            node.start()
        await wait_for_backup(others, since)
        kvorum = Shell(cluster.endpoints, capsysbinary)
        arguments = ("--timeout", "30", "doctor", "--data", str(tmp_path))
        found = await asyncio.to_thread(kvorum.json, *arguments, code=None)
    problems = found["problems"]
    assert isinstance(problems, list)
    texts = " ".join(problem["text"] for problem in problems).replace(str(tmp_path), "")
    assert source.name in texts
    assert "backup" not in texts


@pytest.mark.slow
@pytest.mark.timeout(240)
async def test_age_of_an_abandoned_transaction_grows_on_all_idle_replicas(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, options=["--partitions", str(PARTITIONS)]) as cluster:
        assert await first_values(cluster.nodes[0], TRANSACTION) == {0}
        with Program(
            cluster, CRASH_BEFORE_DECISION_SCRIPT.replace("timeout=3", "timeout=55")
        ) as program:
            await program.line()
            program.kill()

        async def is_old() -> bool:
            ages = [max(await values(node, TRANSACTION), default=0) for node in cluster.nodes]
            return all(1 < age < 100 for age in ages)

        await eventually(is_old, "all nodes report the age of the transaction")
