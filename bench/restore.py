"""Measure a restore on one of three nodes, with a tenth of --keys and with all of them.

The values have 256 bytes. The time ends when every partition has all its replicas.
"""

import asyncio
import os
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from bench.large import MIB, Results
from bench.machine import resident_megabytes
from kvorum_proto.backup_pb2 import BackupGroup, BackupHeader
from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_proto.wire.backup_file import BackupWriter, encode_item
from tests.kit.cluster import Cluster

VALUE_BYTES, PAGE = 256, 1000
TIMEOUT_SECONDS = 600


async def measure(directory: Path, keys: int, rounds: int, log: Callable[[str], None]) -> Results:
    results = Results()
    for number in range(rounds):
        values = {}
        for count in (keys // 10, keys):
            found = await _restore(directory / f"{number}-{count}", count)
            values |= {f"{count:,} keys: {name}": value for name, value in found.items()}
        results.add(values)
        log(str(values))
    return results


async def _restore(directory: Path, keys: int) -> dict[str, float]:
    directory.mkdir()
    file, config = directory / "backup.kvb", directory / "n1.toml"
    _generate(file, keys)
    cluster = Cluster(directory)
    data = cluster.nodes[0].data
    config.write_text(f'name = "n1"\ndata = "{data}"\ninitial_cluster = "{cluster.initial}"')
    started = time.monotonic()
    command = [sys.executable, "-m", "kvorum", "backup", "restore", file, "--config", config]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        _, status, usage = os.wait4(process.pid, 0)
    assert status == 0, "the restore failed"
    loaded = time.monotonic()
    try:
        cluster.start()
        async with cluster.client(timeout=TIMEOUT_SECONDS) as kv:
            while not (await kv.membership()).settled:
                await asyncio.sleep(0.05)
            copied = time.monotonic()
            node_mb = max(resident_megabytes(node.pid, peak=True) for node in cluster.nodes)
            assert await kv.count() == keys
    finally:
        cluster.end()
    return {
        "command, seconds": loaded - started,
        "start and copies, seconds": copied - loaded,
        "command, MiB": usage.ru_maxrss / 1024,
        "largest node, MiB": node_mb * 1e6 / MIB,
    }


def _generate(file: Path, keys: int) -> None:
    header = BackupHeader(cluster_id=bytes(16), partitions=1, level=FEATURE_LEVEL, protocol="raft")
    with file.open("wb") as opened:
        writer = BackupWriter(opened.write)
        writer.begin(header)
        writer.group(BackupGroup(group=1, revision=2))
        for first in range(0, keys, PAGE):
            names = [b"key/%09d" % number for number in range(first, min(keys, first + PAGE))]
            items = (encode_item(name, os.urandom(VALUE_BYTES), 2, 2, 1, 0) for name in names)
            writer.items(len(names), b"".join(items))
        writer.finish()
