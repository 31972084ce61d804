"""Measure the overhead of many groups per node, with the same puts on more and more partitions.

The clusters are measured in alternation, so that machine noise affects all equally. The nodes share
a few cores with the client, so more partitions add only overhead here. CPU time per put is the most
reliable metric, because the idle clusters keep running during each measurement.
"""

from collections.abc import Callable, Sequence
from pathlib import Path

from bench.load import Job
from bench.systems import KvorumSystem, Testbed
from bench.throughput import Cell, Settings, measure_alternately
from tests.kit.cluster import Cluster


async def measure(
    directory: Path, counts: Sequence[int], settings: Settings, log: Callable[[str], None]
) -> list[Cell]:
    """Measure one cluster for each partition count in `counts`."""
    names = [f"{count} partition{'s' if count > 1 else ''}" for count in counts]
    systems = [KvorumSystem(_cluster(directory / str(count), count)) for count in counts]
    cells: list[Cell] = []
    async with Testbed(systems) as testbed:
        for name, client in zip(names, testbed.clients, strict=True):
            log(f"{name}: writing {settings.keys:,} keys")
            await client.run(Job(operation="fill", keys=settings.keys))
        clients = dict(zip(names, testbed.clients, strict=True))
        for operation in settings.operations:
            for in_flight in settings.in_flight:
                cells += await measure_alternately(clients, settings, operation, in_flight, log)
    return cells


def _cluster(directory: Path, partitions: int) -> Cluster:
    directory.mkdir()
    return Cluster(directory, options=("--partitions", str(partitions)))
