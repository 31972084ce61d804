"""Measure put latency while partitions move to a fourth node.

Three nodes are filled with data. A fourth then joins and receives its share through snapshots and
logs, while a client sends puts at a constant, moderate rate. The latency during the move is
compared with the latency before it.
"""

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from statistics import quantiles

from bench.load import written_bytes
from kvorum import AsyncClient
from tests.kit.cluster import Cluster, NodeProcess, loopback

PARTITIONS = 16
VALUE_BYTES = 4096
PUTS_PER_SECOND = 200
QUIET_SECONDS = 15.0
FILL_BATCH = 512


@dataclass(frozen=True, slots=True)
class Rebalancing:
    """The put latencies before and during the move, and the bytes that the new node wrote."""

    stored_gb: float
    seconds: float
    written_gb: float
    quiet_p50_ms: float
    quiet_p99_ms: float
    moving_p50_ms: float
    moving_p99_ms: float

    def describe(self) -> str:
        """Summarize the result in one line."""
        return (
            f"{self.stored_gb:.2f} GB on three nodes: moving partitions to a fourth took "
            f"{self.seconds:.0f} s and wrote {self.written_gb:.2f} GB; puts took "
            f"{self.moving_p50_ms:.1f} ms, p99 {self.moving_p99_ms:.1f} ms "
            f"(before: {self.quiet_p50_ms:.1f}, p99 {self.quiet_p99_ms:.1f})"
        )


async def measure(directory: Path, gigabytes: float, log: Callable[[str], None]) -> Rebalancing:
    """Fill three nodes, add a fourth, and measure puts before and during the rebalancing."""
    cluster = Cluster(directory, 3, options=["--partitions", str(PARTITIONS)])
    cluster.start()
    try:
        await cluster.ready()
        async with cluster.client() as kv:
            await _fill(kv, int(gigabytes * 1e9 / VALUE_BYTES))
            log("filled")
            quiet: list[float] = []
            await _write(kv, quiet, asyncio.create_task(asyncio.sleep(QUIET_SECONDS)))
            node, began = await _join(kv, cluster, directory), time.monotonic()
            moving: list[float] = []
            await _write(kv, moving, asyncio.create_task(_settled(kv)))
            seconds = time.monotonic() - began
            written = written_bytes(node.pid)
    finally:
        cluster.end()
    (quiet_p50, quiet_p99), (moving_p50, moving_p99) = map(_percentiles, (quiet, moving))
    return Rebalancing(
        gigabytes, seconds, written / 1e9, quiet_p50, quiet_p99, moving_p50, moving_p99
    )


async def _fill(kv: AsyncClient, count: int) -> None:
    value = b"v" * VALUE_BYTES
    for first in range(0, count, FILL_BATCH):
        numbers = range(first, min(first + FILL_BATCH, count))
        await kv.put_many({f"filling/{number}": value for number in numbers})


async def _join(kv: AsyncClient, cluster: Cluster, directory: Path) -> NodeProcess:
    (addresses,) = loopback(1)
    await kv.add_member("n4", addresses.address)
    node = NodeProcess("n4", addresses, directory, ["--join", cluster.endpoints])
    cluster.nodes.append(node)
    node.start()
    return node


async def _settled(kv: AsyncClient) -> None:
    """Wait until the new node has its share of the partitions."""
    while True:
        now = await kv.membership()
        held = [group for group in now.groups if "n4" in group.voters]
        if len(held) > PARTITIONS * 3 // 4 - 2 and now.settled:
            return
        await asyncio.sleep(0.2)


async def _write(kv: AsyncClient, latencies: list[float], until: "asyncio.Task[None]") -> None:
    """Send puts at a constant rate until `until` is done, timing each from its scheduled start."""
    puts: set[asyncio.Task[None]] = set()

    async def put(number: int, due: float) -> None:
        await kv.put(f"load/{number % 10_000}", b"v" * 256)
        latencies.append((time.monotonic() - due) * 1000)

    number, due = 0, time.monotonic()
    while not until.done():
        due += 1 / PUTS_PER_SECOND
        await asyncio.sleep(max(0.0, due - time.monotonic()))
        task = asyncio.create_task(put(number, due))
        puts.add(task)
        task.add_done_callback(puts.discard)
        number += 1
    await until
    await asyncio.gather(*puts)


def _percentiles(latencies: list[float]) -> tuple[float, float]:
    found = quantiles(latencies, n=100)
    return found[49], found[98]
