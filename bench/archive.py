"""Measure a continuous backup: its lag, its cost for the nodes, and a restore.

Three nodes receive 1,000 puts per second, with and without ``backup follow``. The restore reads a
generated archive in a local directory, with --gib of 1 KiB values.
"""

import asyncio
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from bench.large import GIB, Results
from kvorum import AsyncClient
from kvorum._archive.clusters import locate
from kvorum._archive.objects import Archive
from kvorum._archive.segment_file import SegmentWriter
from kvorum._archive.store import DirectoryStore
from kvorum_cli.archiver.change_feed import Cut
from kvorum_cli.archiver.tail import NewBase, Tail, append
from kvorum_proto.archive_pb2 import ArchiveBase, SegmentGroup
from kvorum_proto.backup_pb2 import BackupGroup, BackupHeader
from kvorum_proto.command_pb2 import ChangePage
from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_proto.wire.backup_file import BackupWriter, encode_item
from tests.kit.cluster import Cluster, running_cluster
from tests.kit.cpu_time import cpu_seconds

BACKUP = (sys.executable, "-m", "kvorum", "backup")
PUTS_PER_SECOND, BURST, SECONDS = 1000, 5, 11
"""The duration includes one of the follower's segments."""
VALUE_BYTES, PAGE, SEGMENT_PAGES = 1024, 1000, 10
CLUSTER = bytes(range(16))


async def measure(directory: Path, gib: float, rounds: int, log: Callable[[str], None]) -> Results:
    """Alternate the two sides of each ratio."""
    results = Results()
    async with running_cluster(directory) as cluster, cluster.client() as kv:
        for number in range(rounds):
            alone, _ = await _load(cluster, kv, None)
            archive = str(directory / f"live{number}")
            command = [*BACKUP, "follow", archive, "--endpoints", cluster.endpoints]
            with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as follower:
                try:
                    next(line for line in follower.stdout if "saving the changes" in line)
                    followed, lag = await _load(cluster, kv, archive)
                finally:
                    follower.terminate()
            results.add({"nodes' CPU time, ratio": followed / alone, "highest lag, seconds": lag})
    log(str(results.rounds))
    base = _generate(directory / "archive", max(1, int(gib * GIB) // VALUE_BYTES // PAGE))
    for _ in range(rounds):
        alone, _ = _restore(base, directory / "new")
        merged, peak = _restore(directory / "archive", directory / "new")
        values = {"restore of the base, seconds": alone, "with the changes, ratio": merged / alone}
        results.add(values | {"memory of its largest process, MiB": peak})
        log(str(values))
    return results


async def _load(cluster: Cluster, kv: AsyncClient, archive: str | None) -> tuple[float, float]:
    """Return the nodes' CPU time, and the highest age of the archive's latest state."""
    before, started = sum(cpu_seconds(node.pid) for node in cluster.nodes), time.monotonic()
    lag, saved_at = 0.0, time.time()
    async with asyncio.TaskGroup() as tasks:
        for number in range(SECONDS * PUTS_PER_SECOND):
            tasks.create_task(kv.put(f"key/{number}", os.urandom(256)))
            if number % BURST == 0:
                await asyncio.sleep(started + number / PUTS_PER_SECOND - time.monotonic())
            if archive and number % 100 == 0:
                lag = max(lag, time.time() - saved_at)
                saved_at = locate(archive, None)[1].time_us / 1e6
    return sum(cpu_seconds(node.pid) for node in cluster.nodes) - before, lag


def _generate(root: Path, pages: int) -> Path:
    """Write a base, and as many overwrites of random keys as it has keys. Return its path."""
    archive, chance = Archive(DirectoryStore(root, create=True), CLUSTER.hex()), random.Random(0)
    with tempfile.TemporaryFile(dir=root) as file:
        writer = BackupWriter(file.write)
        writer.begin(
            BackupHeader(cluster_id=CLUSTER, partitions=1, level=FEATURE_LEVEL, protocol="raft")
        )
        writer.group(BackupGroup(group=1, revision=2))
        for first in range(0, pages * PAGE, PAGE):
            keys = (b"key/%09d" % number for number in range(first, first + PAGE))
            items = (encode_item(key, os.urandom(VALUE_BYTES), 2, 2, 1, 0) for key in keys)
            writer.items(PAGE, b"".join(items))
        base = ArchiveBase(file=archive.add("bases", 1, file, writer.finish()), first_segment=1)
    tail, last = Tail.read(archive), 2 + pages * PAGE
    for after in range(2, last, SEGMENT_PAGES * PAGE):
        end = min(last, after + SEGMENT_PAGES * PAGE)
        cut = Cut(end, 0, [SegmentGroup(start=end, cut=end, through=end)], b"")
        header = tail.next_header(cut, NewBase(base, [2]), 0)
        header.cluster_id = CLUSTER
        with tempfile.TemporaryFile(dir=root) as file:
            segment = SegmentWriter(file, header)
            for first in range(after + 1, end, PAGE):
                page = ChangePage()
                for revision in range(first, first + PAGE):
                    item = page.changes.add(time_us=revision).item
                    item.key = b"key/%09d" % chance.randrange(pages * PAGE)
                    item.value = os.urandom(VALUE_BYTES)
                    item.create_revision, item.mod_revision, item.version = 2, revision, 2
                segment.page(1, page)
            tail = append(archive, header, file, segment.finish())
    return Path(archive.location, base.file.name)


def _restore(source: Path, data: Path) -> tuple[float, float]:
    """Return the seconds and the peak memory in MiB."""
    started, command = time.monotonic(), [*BACKUP, "restore", source, "--data", data]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        _, status, usage = os.wait4(process.pid, 0)
    seconds = time.monotonic() - started
    assert status == 0, "the restore failed"
    shutil.rmtree(data)
    return seconds, usage.ru_maxrss / 1024
