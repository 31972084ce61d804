"""A cluster that was restored from a backup."""

import contextlib
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path

from tests.kit.cluster import Cluster, run_program, running_cluster
from tests.kit.fork_server import KVORUM


@contextlib.asynccontextmanager
async def restored_cluster(
    directory: Path, items: Mapping[str, str], options: Sequence[str] = ()
) -> AsyncIterator[Cluster]:
    """Run a node with four partitions and `items`, whose revisions have no time."""
    backup = directory / "backup.kvb"
    partitions = ("--partitions", "4")
    for name in ("source", "restored"):
        (directory / name).mkdir()
    async with (
        running_cluster(directory / "source", 1, options=partitions) as source,
        source.client() as kv,
    ):
        for key, value in items.items():
            await kv.put(key, value)
        with backup.open("wb") as file:
            await kv.backup(file)
    cluster = Cluster(directory / "restored", 1, options=(*partitions, *options))
    done = run_program(
        *(KVORUM, "backup", "restore", str(backup), "--revision-min", "1000", "--token", "t"),
        *("--data", str(cluster.nodes[0].data), "--name", "n1"),
        *("--initial-cluster", cluster.initial),
    )
    assert done.returncode == 0, done.stderr
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.end()
