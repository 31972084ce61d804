"""Measure one partition that holds many gigabytes of incompressible 8 KiB values.

1. Load one node with all the data, and a control node with a tenth of it.
2. Measure put and get latency on the two nodes in alternating rounds. The idle node is paused with
   SIGSTOP, so that each node does its background work only while it is being measured.
3. In further rounds, count the keys, and restart the node after SIGKILL.

--gib sets the size, and the disk needs three times as much free space.
"""

import asyncio
import contextlib
import random
import re
import shutil
import signal
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median

from bench.machine import resident_megabytes
from kvorum import AsyncClient
from kvorum_server.config.options import GIB, KIB, MIB, Config
from tests.kit.cluster import Cluster

VALUE_BYTES = 8 * KIB
PREFIX = b"data/"
LOAD_BATCH = 256
WARM_UP_CALLS = 20
TIMEOUT_SECONDS = 900.0
SLOW_REQUEST_MS = 10
SPACE_FACTOR = 3
"""The free disk space that a run requires, as a multiple of the data size."""


@dataclass(frozen=True, slots=True)
class Results:
    """The values of each measurement, by round."""

    rounds: dict[str, list[float]] = field(default_factory=dict)

    def add(self, values: dict[str, float]) -> None:
        """Append the `values` of one round."""
        for name, value in values.items():
            self.rounds.setdefault(name, []).append(value)

    def table(self) -> Iterator[str]:
        """Yield the lines of a Markdown table."""
        yield "| measurement | median (minimum..maximum) |"
        yield "|---|---|"
        for name, values in self.rounds.items():
            spread = f" ({min(values):,.2f}..{max(values):,.2f})" if len(values) > 1 else ""
            yield f"| {name} | {median(values):,.2f}{spread} |"


async def measure(
    directory: Path, gib: float, seconds: float, rounds: int, log: Callable[[str], None]
) -> Results:
    """Run all phases with `gib` GiB of values. Exit with a message if the disk is too small."""
    if (free := shutil.disk_usage(directory).free / GIB) < SPACE_FACTOR * gib:
        sys.exit(
            f"the benchmark needs {SPACE_FACTOR * gib:g} GiB of free disk space, but only "
            f"{free:.1f} GiB is free; use a smaller --gib or another --directory"
        )
    keys, results = max(10, int(gib * GIB) // VALUE_BYTES), Results()

    def record(values: dict[str, float]) -> None:
        log(str(values))
        results.add(values)

    with _one_node(directory / "full") as full, _one_node(directory / "tenth") as tenth:
        (node,), started = full.nodes, time.monotonic()
        await _load_and_pause(full, keys)
        record({"load, seconds": time.monotonic() - started})
        record({"disk use after the load, GiB": disk_bytes(node.data) / GIB})
        await _load_and_pause(tenth, keys // 10)
        offset = len(node.log)
        for _ in range(rounds):
            record(await _compare_latency(full, tenth, keys, seconds))
        record(slow_stages(node.log[offset:]))
        record({"peak memory, MiB": resident_megabytes(node.pid, peak=True) * 1e6 / MIB})
        record({"memory bound, MiB": memory_bound_bytes(keys * VALUE_BYTES) / MIB})
        node.signal(signal.SIGCONT)
        for _ in range(rounds):
            record(await _count_and_restart(full, keys))
    return results


@contextlib.contextmanager
def _one_node(directory: Path) -> Iterator[Cluster]:
    directory.mkdir()
    cluster = Cluster(directory, 1, options=("--slow-request-ms", str(SLOW_REQUEST_MS)))
    try:
        yield cluster
    finally:
        cluster.end()


async def _load_and_pause(cluster: Cluster, keys: int) -> None:
    cluster.start()
    await load(cluster, keys)
    cluster.nodes[0].signal(signal.SIGSTOP)


async def _compare_latency(
    full: Cluster, tenth: Cluster, keys: int, seconds: float
) -> dict[str, float]:
    sides = []
    for cluster, count in (tenth, keys // 10), (full, keys):
        cluster.nodes[0].signal(signal.SIGCONT)
        sides.append(await _latencies(cluster, count, seconds))
        cluster.nodes[0].signal(signal.SIGSTOP)
    found = {}
    for operation in ("put", "get"):
        small, large = (_p99(side[operation]) for side in sides)
        found[f"{operation} p99 at a tenth, ms"] = small
        found[f"{operation} p99 at full size, ms"] = large
        found[f"{operation} p99 ratio"] = large / small
        found[f"slowest {operation} at full size, ms"] = max(sides[1][operation])
    return found


def slow_stages(log: str) -> dict[str, float]:
    """Return the number of slow requests in a node's `log`, and the total time of each stage.

    >>> slow_stages("slow request ms=12.5 operation=get peers_ms=0.5 read_ms=12.0")
    {'slow get, count': 1.0, 'slow get, total peers ms': 0.5, 'slow get, total read ms': 12.0}
    """
    totals: dict[str, float] = {}
    for line in log.splitlines():
        if match := re.search(r"slow request.* operation=(\w+)", line):
            stages = {"count": 1.0}
            for stage, ms in re.findall(r"(\w+)_ms=([\d.]+)", line):
                stages[f"total {stage} ms"] = float(ms)
            for stage, value in stages.items():
                name = f"slow {match[1]}, {stage}"
                totals[name] = totals.get(name, 0.0) + value
    return totals


async def _count_and_restart(cluster: Cluster, keys: int) -> dict[str, float]:
    async with cluster.client(timeout=TIMEOUT_SECONDS) as kv:
        started = time.monotonic()
        count = await kv.count(prefix=PREFIX)
        counting = time.monotonic() - started
    assert count == keys, f"found {count} of {keys} keys"
    cluster.nodes[0].kill()
    started = time.monotonic()
    cluster.start()
    async with cluster.client(timeout=TIMEOUT_SECONDS) as kv:
        item = await kv.get(key(keys - 1))
        assert item is not None, "the last key is missing after the restart"
        await kv.put(item.key, item.value)
        return {"count, seconds": counting, "restart, seconds": time.monotonic() - started}


def memory_bound_bytes(size_bytes: int) -> int:
    """Return the bound in docs/operate/sizing.md for one partition with default options."""
    config = Config()
    caches = config.row_cache_bytes + config.block_cache_bytes
    log = 2 * (config.log_bytes_max + config.checkpoint_bytes)
    indexes = min(size_bytes // 100, 720_000_000)
    return 129 * MIB + caches + 7 * config.memtable_bytes + log + indexes


def key(number: int) -> bytes:
    """Return the key with this number."""
    return b"%s%010d" % (PREFIX, number)


def _value() -> bytes:
    return random.randbytes(VALUE_BYTES)


async def load(cluster: Cluster, keys: int) -> None:
    """Write `keys` keys in random order, the hardest order for RocksDB."""
    numbers = random.sample(range(keys), keys)
    batches = (numbers[first : first + LOAD_BATCH] for first in range(0, keys, LOAD_BATCH))

    async def write_batches(kv: AsyncClient) -> None:
        for batch in batches:
            await kv.put_many({key(number): _value() for number in batch})

    async with cluster.client(timeout=TIMEOUT_SECONDS) as kv:
        await asyncio.gather(write_batches(kv), write_batches(kv))


async def _latencies(cluster: Cluster, keys: int, seconds: float) -> dict[str, list[float]]:
    """Alternate puts and gets of random keys, one at a time. Return their latencies in ms."""
    puts: list[float] = []
    gets: list[float] = []
    async with cluster.client(timeout=TIMEOUT_SECONDS) as kv:
        for _ in range(WARM_UP_CALLS):
            await kv.put(key(random.randrange(keys)), _value())
        deadline = time.perf_counter() + seconds
        while not puts or time.perf_counter() < deadline:
            written, read = key(random.randrange(keys)), key(random.randrange(keys))
            value = _value()
            started = time.perf_counter()
            await kv.put(written, value)
            between = time.perf_counter()
            await kv.get(read)
            gets.append((time.perf_counter() - between) * 1000)
            puts.append((between - started) * 1000)
    return {"put": puts, "get": gets}


def _p99(latencies: list[float]) -> float:
    return sorted(latencies)[len(latencies) * 99 // 100]


def disk_bytes(directory: Path) -> int:
    """Return the disk space that the files under `directory` use."""
    total = 0
    for file in directory.rglob("*"):
        with contextlib.suppress(FileNotFoundError):  # the node has just deleted it
            total += file.stat().st_blocks * 512
    return total
