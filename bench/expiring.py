"""Measure three nodes whose one partition holds many keys with a TTL, which expire together."""

import asyncio
import contextlib
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from bench.large import TIMEOUT_SECONDS, Results, memory_bound_bytes
from bench.machine import resident_megabytes
from kvorum import AsyncClient, Put
from kvorum_server.config import MIB
from tests.kit.cluster import Cluster

PREFIX = "visitor/"
TXN_PUTS, WRITERS = 100, 4
SAMPLE_KEYS = 20_000
LOCKS, LOCK_TTL = 20, 3
OPTIONS = ("--preferred-leader-wait-ms", "3600000")
"""A planned hand-over after the restart would count as an election."""


async def measure(directory: Path, keys: int, rounds: int, log: Callable[[str], None]) -> Results:
    """Run each round on a new cluster."""
    results = Results()
    for _ in range(rounds):
        with tempfile.TemporaryDirectory(dir=directory) as data:
            cluster = Cluster(Path(data), 3, options=OPTIONS)
            try:
                cluster.start()
                async with AsyncClient(cluster.endpoints, timeout=TIMEOUT_SECONDS) as kv:
                    values = await _round(cluster, kv, keys)
            finally:
                cluster.end()
        log(str(values))
        results.add(values)
    return results


async def _round(cluster: Cluster, kv: AsyncClient, keys: int) -> dict[str, float]:
    # The common deadline must follow the load, whose duration a sample predicts.
    await kv.put("ready", "")
    sample = min(keys, SAMPLE_KEYS)
    seconds = await _load(kv, sample, time.monotonic() + TIMEOUT_SECONDS)
    deadline = time.monotonic() + 1.6 * seconds * keys / sample + 10
    found = {"load, seconds": await _load(kv, keys, deadline)}
    peak = _peak_mib(cluster)
    for node in cluster.nodes:
        node.kill()
    started = time.monotonic()
    cluster.start()
    await kv.put("ready", "")
    found["restart of all nodes, seconds"] = time.monotonic() - started
    found["keys before the deadline"] = await kv.count(prefix=PREFIX)
    found |= await _expire(kv, keys)
    found["peak memory of a node, MiB"] = max(peak, _peak_mib(cluster))
    found["memory bound, MiB"] = memory_bound_bytes(0) / MIB
    return found


async def _load(kv: AsyncClient, keys: int, deadline: float) -> float:
    started, firsts = time.monotonic(), iter(range(0, keys, TXN_PUTS))

    async def write() -> None:
        for first in firsts:
            ttl = max(1.0, deadline - time.monotonic())
            numbers = range(first, min(keys, first + TXN_PUTS))
            await kv.txn(then=[Put(f"{PREFIX}{number}", "1", ttl=ttl) for number in numbers])

    await asyncio.gather(*(write() for _ in range(WRITERS)))
    return time.monotonic() - started


async def _expire(kv: AsyncClient, keys: int) -> dict[str, float]:
    locks = [kv.lock(f"lock/{number}", ttl=LOCK_TTL) for number in range(LOCKS)]
    async with contextlib.AsyncExitStack() as stack:
        for lock in locks:
            await lock.acquire()
            stack.push_async_callback(lock.release)
        term, started, slowest = await _term(kv), time.monotonic(), 0.0
        while left := await kv.count(prefix=PREFIX):
            await asyncio.sleep(0.1)
            sent = time.monotonic()
            started = sent if left == keys else started
            await kv.put("ready", "")
            slowest = max(slowest, time.monotonic() - sent)
        return {
            "expiry of all keys, seconds": time.monotonic() - started,
            "slowest put meanwhile, seconds": slowest,
            "elections": await _term(kv) - term,
            "lost locks": sum(not lock.held for lock in locks),
        }


async def _term(kv: AsyncClient) -> int:
    nodes = (await kv.cluster_status()).nodes
    return max(group.term for node in nodes for group in node.groups if group.group)


def _peak_mib(cluster: Cluster) -> float:
    return max(resident_megabytes(node.pid, peak=True) for node in cluster.nodes) * 1e6 / MIB
