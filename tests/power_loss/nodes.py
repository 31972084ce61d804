"""Starts the same cluster on a recorded disk and on its images, and checks the images."""

import asyncio
import contextlib
import re
import shutil
from collections.abc import Coroutine, Iterator
from pathlib import Path

from tests.kit.cluster import POLL_SECONDS, Cluster, NodeProcess, eventually, loopback
from tests.power_loss.images import Image
from tests.power_loss.recording import Recording
from tests.power_loss.workload import check_keys

OPTIONS = (
    "--segment-bytes=64KiB",
    "--checkpoint-bytes=96KiB",
    "--log-tail-entries=5",
    "--log-retention-bytes=0",
    "--memtable-bytes=128KiB",
    "--snapshot-chunk-bytes=16KiB",
    "--history-revisions-max=50",
    "--undo-age-ms=0",
)
"""Limits at which a few hundred writes cause rotations, checkpoints, compactions and snapshots."""

DISCARDED = re.compile(r".*(quarantined|state damaged).*")
"""Matches the log line of a node that has given up its files. Its peers could hide that loss."""


class Nodes:
    """The configuration of a cluster of `count` nodes. Their logs are written to `directory`."""

    def __init__(self, directory: Path, count: int, *options: str) -> None:
        self._directory = directory
        self._locations = loopback(count)
        self._options = [*OPTIONS, *options]

    def _cluster(self, root: Path) -> Cluster:
        count = len(self._locations)
        cluster = Cluster(root, count, options=self._options, locations=self._locations)
        for node in cluster.nodes:
            node.log_path = self._directory / f"{root.name}-{node.name}.log"
            node.log_path.unlink(missing_ok=True)
        return cluster

    @contextlib.contextmanager
    def recorded(self, recording: Recording) -> Iterator[Cluster]:
        """Yield a cluster, not yet started, on the disk of `recording`. Then finish `recording`."""
        cluster = self._cluster(recording.root)
        for node in cluster.nodes:
            node.variables = dict(recording.trace.variables)
        try:
            yield cluster
        finally:
            with recording.trace.locked():
                cluster.end()
        recording.finish()

    async def check(self, image: Image) -> None:
        """Check that all nodes start on `image`, have the acknowledged writes and accept more."""
        root = self._directory / "image"
        shutil.rmtree(root, ignore_errors=True)
        image.store(root)
        cluster = self._cluster(root)
        try:
            cluster.start()
            await until_exit(cluster, _check_running(cluster, image))
            for node in cluster.nodes:
                assert node.running, f"{node.name} exited: {last_line(node)}"
                discarded = DISCARDED.search(node.log)
                assert not discarded, f"{node.name} discarded files: {discarded[0]}"
        finally:
            cluster.end()


async def _check_running(cluster: Cluster, image: Image) -> None:
    await listening(cluster)
    async with cluster.client() as kv:
        await check_keys(kv, image.acknowledged)
        await kv.put("restarted", "yes")
        if len(cluster.nodes) > 1:
            await cluster.caught_up()
            for result in await kv.compare_states():
                assert not result.differs, result.finding


async def listening(cluster: Cluster) -> None:
    """Wait until all nodes have started once. That is faster than the retries of a client."""

    async def all_listen() -> bool:
        return all("serving" in node.log for node in cluster.nodes)

    await eventually(all_listen, "all nodes listen")


async def until_exit(cluster: Cluster, work: Coroutine[None, None, None]) -> None:
    """Run `work`, but cancel it as soon as a node exits."""
    task = asyncio.create_task(work)
    try:
        while not task.done() and all(node.running for node in cluster.nodes):
            await asyncio.wait([task], timeout=POLL_SECONDS)
    finally:
        task.cancel()
        await asyncio.wait([task])
    if not task.cancelled():
        task.result()


def last_line(node: NodeProcess) -> str:
    """Return the last line of the output of `node`."""
    return node.log.strip().rpartition("\n")[2]
