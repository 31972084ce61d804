"""The time of the last backup in the metrics and in ``kvorum doctor``, on real nodes."""

import asyncio
import io
import re
import time
from pathlib import Path

import aiohttp
import pytest

from kvorum_server.node.last_backups import BACKUPS_FILE
from tests.kit.cluster import NodeProcess, eventually, running_cluster
from tests.kit.shell import Shell

PARTITIONS = 2


async def backup_times(node: NodeProcess) -> list[float]:
    """Return the backup time of each partition from the metrics, or [] if `node` is starting."""
    try:
        async with aiohttp.request("GET", f"http://{node.address}/metrics") as response:
            page = await response.text()
    except aiohttp.ClientError:
        return []
    pattern = r'^kvorum_group_backup_timestamp_seconds\{group="\d+"\} (\S+)$'
    return [float(value) for value in re.findall(pattern, page, re.MULTILINE)]


async def wait_for_backup(nodes: list[NodeProcess], since: float) -> None:
    """Wait until all `nodes` report a backup of every partition after the Unix time `since`."""

    async def is_known() -> bool:
        times = [at for node in nodes for at in await backup_times(node)]
        return len(times) == len(nodes) * PARTITIONS and min(times) >= since

    await eventually(is_known, "the nodes report the backup")


@pytest.mark.slow
@pytest.mark.timeout(240)
async def test_backup_time_survives_restarts_and_the_loss_of_its_source(
    tmp_path: Path, capsysbinary: pytest.CaptureFixture[bytes]
) -> None:
    async with running_cluster(tmp_path, options=["--partitions", str(PARTITIONS)]) as cluster:
        source, *others = cluster.nodes
        assert set(await backup_times(source)) == {0}
        since = time.time()
        async with cluster.client() as kv:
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
