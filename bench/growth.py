"""Measure how put throughput scales across 3, 5 and 7 nodes.

The machine has fewer cores than nodes, so a Linux cgroup (which needs root) limits each node to the
same fraction of a core, simulating separate small machines. The client is not limited. Only the
ratios between cluster sizes are meaningful.
"""

import contextlib
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median

from bench.kvorum_client import KvorumConnection
from bench.load import Job, run
from tests.kit.cluster import Cluster

NODES = (3, 5, 7)
PARTITIONS = 32
IN_FLIGHT = 256
SHARE = 0.15
"""The CPU limit of each node, as a fraction of one core."""
PERIOD_US = 10_000
"""The cgroup scheduling period. It is short so that throttling does not trigger elections."""
GROUPS = Path("/sys/fs/cgroup/cpu")


@dataclass(frozen=True, slots=True)
class Growth:
    """The puts per second of each round, for one cluster size."""

    nodes: int
    per_second: list[float] = field(default_factory=list)


@contextlib.contextmanager
def limited(cluster: Cluster) -> Iterator[None]:
    """Limit the CPU of each node during the block, then stop the cluster."""
    groups = []
    try:
        for node in cluster.nodes:
            group = GROUPS / f"kvorum-bench-{os.getpid()}-{node.name}"
            group.mkdir()
            groups.append(group)
            (group / "cpu.cfs_period_us").write_text(str(PERIOD_US))
            (group / "cpu.cfs_quota_us").write_text(str(int(PERIOD_US * SHARE)))
            (group / "cgroup.procs").write_text(str(node.pid))
        yield
    finally:
        cluster.end()
        for group in groups:
            group.rmdir()


async def measure(
    directory: Path, seconds: float, rounds: int, log: Callable[[str], None]
) -> list[Growth]:
    """Measure the cluster sizes in alternation, with a new cluster for each round."""
    found = [Growth(nodes) for nodes in NODES]
    for number in range(rounds):
        for growth in found:
            run_directory = directory / f"{number}-{growth.nodes}"
            run_directory.mkdir()
            cluster = Cluster(
                run_directory, growth.nodes, options=["--partitions", str(PARTITIONS)]
            )
            cluster.start()
            with limited(cluster):
                await cluster.ready()
                growth.per_second.append(await _puts_per_second(cluster, seconds))
            log(f"round {number + 1}: {growth.nodes} nodes, {growth.per_second[-1]:,.0f} puts/s")
    return found


async def _puts_per_second(cluster: Cluster, seconds: float) -> float:
    job = Job(operation="put", in_flight=IN_FLIGHT, seconds=seconds, warm_up_seconds=seconds / 2)
    async with contextlib.AsyncExitStack() as stack:
        connection = KvorumConnection(cluster.endpoints)
        stack.push_async_callback(connection.close)
        return (await run(connection, job)).per_second


def table(found: list[Growth]) -> Iterator[str]:
    """Yield the lines of the table in docs/develop/benchmarks.md."""
    first = median(found[0].per_second)
    yield "| nodes | puts/s | relative to 3 nodes |"
    yield "|---|---|---|"
    for growth in found:
        rates = growth.per_second
        spread = f"({min(rates):,.0f}..{max(rates):,.0f})"
        yield f"| {growth.nodes} | {median(rates):,.0f} {spread} | {median(rates) / first:.2f} |"
