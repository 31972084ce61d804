"""Measure the CPU use of each node in an idle cluster."""

import asyncio
import time
from dataclasses import dataclass
from pathlib import Path

from bench.load import cpu_seconds
from bench.systems import KvorumSystem
from tests.kit.cluster import Cluster

SETTLE_SECONDS = 15.0
"""The time for leaders to spread across the nodes and reduce their heartbeat rate."""


@dataclass(frozen=True, slots=True)
class IdleCpu:
    """The CPU use of each node, as a percentage of one core."""

    partitions: int
    shares: tuple[float, ...]


async def measure(directory: Path, partitions: int, seconds: float) -> IdleCpu:
    """Measure three nodes with `partitions` partitions and no clients for `seconds`."""
    run_directory = directory / str(partitions)
    run_directory.mkdir()
    system = KvorumSystem(Cluster(run_directory, options=("--partitions", str(partitions))))
    try:
        await system.start()
        await asyncio.sleep(SETTLE_SECONDS)
        before = [cpu_seconds(process) for process in system.processes]
        started = time.monotonic()
        await asyncio.sleep(seconds)
        elapsed = time.monotonic() - started
        after = [cpu_seconds(process) for process in system.processes]
        shares = [round((b - a) / elapsed * 100, 2) for a, b in zip(before, after, strict=True)]
        return IdleCpu(partitions, tuple(shares))
    finally:
        system.end()
