"""Measure the startup time of a command and of a node, relative to Python import times.

The ratios depend little on the machine, because each program runs once in every round.
"""

import resource
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from bench.load import cpu_seconds
from bench.server_process import until_listening
from kvorum import AsyncClient
from tests.kit.cluster import Cluster

GET = "from kvorum_cli.main import main; main()"
KEY = "greeting"


@dataclass(frozen=True, slots=True)
class Start:
    """The startup times of a program and of its baseline, in milliseconds per round."""

    name: str
    baseline: str
    times: tuple[float, ...]
    baseline_times: tuple[float, ...]

    def describe(self) -> str:
        """Describe the ratio of the medians, with its range across rounds."""
        ratios = [a / b for a, b in zip(self.times, self.baseline_times, strict=True)]
        ours, other = median(self.times), median(self.baseline_times)
        return (
            f"{self.name}: {ours / other:.2f} x {self.baseline} "
            f"({min(ratios):.2f}..{max(ratios):.2f}), {ours:.0f} ms against {other:.0f} ms"
        )


async def measure(directory: Path, rounds: int, log: Callable[[str], None]) -> list[Start]:
    """Measure ``kvorum get`` against a running node, and a new node's time to its first get."""
    cluster = Cluster(directory, 1)
    try:
        cluster.start()
        async with cluster.client() as client:
            await client.put(KEY, "hello")
        get = [GET, "get", KEY, "--endpoints", cluster.endpoints]
        gets = [(_cpu_of(*get), _cpu_of("import asyncio")) for _ in range(rounds)]
    finally:
        cluster.end()
    log("measuring node startup")
    nodes = []
    for number in range(rounds):
        run_directory = directory / str(number)
        run_directory.mkdir()
        nodes.append((*await _start_node(run_directory), *_import_node()))
    columns = list(zip(*nodes, strict=True))
    return [
        Start("kvorum get, CPU time", "'import asyncio'", *zip(*gets, strict=True)),
        Start("node start to first response", "importing the node module", columns[0], columns[2]),
        Start("node start, CPU time", "importing the node module", columns[1], columns[3]),
    ]


def _cpu_of(program: str, *arguments: str) -> float:
    """Return the CPU time of a Python program in milliseconds."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run(
        [sys.executable, "-c", program, *arguments], stdout=subprocess.DEVNULL, check=True
    )
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return 1000 * (after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime)


def _import_node() -> tuple[float, float]:
    begun_at = time.perf_counter()
    cpu = _cpu_of("import kvorum_server.node.node")
    return 1000 * (time.perf_counter() - begun_at), cpu


async def _start_node(directory: Path) -> tuple[float, float]:
    """Return the elapsed and CPU milliseconds until a new node has served a get."""
    cluster = Cluster(directory, 1)
    begun_at = time.perf_counter()
    cluster.start()
    try:
        await until_listening(cluster.nodes[0].address)
        async with AsyncClient(cluster.endpoints, timeout=30) as client:
            await client.get(KEY)
            elapsed = time.perf_counter() - begun_at
        return 1000 * elapsed, 1000 * cpu_seconds(cluster.nodes[0].pid)
    finally:
        cluster.end()
