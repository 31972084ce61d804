"""Run ``kvorum backup restore``, and the cluster that it creates."""

from contextlib import asynccontextmanager

from tests.integration.support.archive import now_us
from tests.kit.cluster import Cluster, run_program
from tests.kit.fork_server import KVORUM


def restore(source, *options):
    return run_program(KVORUM, "backup", "restore", *map(str, (source, *options)))


@asynccontextmanager
async def restored_cluster(directory, source, *options):
    """Yield a restored cluster of one node, and its client."""
    directory.mkdir()
    cluster = Cluster(directory, 1)
    done = restore(
        source,
        *("--data", cluster.nodes[0].data, "--name", "n1", "--token", directory.name),
        *("--initial-cluster", cluster.initial, "--revision-min", now_us(), *options),
    )
    assert done.returncode == 0, done.stderr
    try:
        cluster.start()
        async with cluster.client() as kv:
            yield cluster, kv
    finally:
        cluster.end()
