"""Measure three nodes whose one partition holds --keys keys with a TTL, which expire together.

``expiring`` measures memory, a restart of all nodes, and the time until all keys are deleted.
``window`` measures how long a counter's window, a TTL and a lease of one second last meanwhile.
"""

import asyncio
import contextlib
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

from bench.large import TIMEOUT_SECONDS, Results, memory_bound_bytes
from bench.machine import resident_megabytes
from kvorum import AsyncClient, GroupStatus, LeaseNotFound, Put
from kvorum_server.config.options import MIB
from tests.kit.cluster import Cluster

PREFIX = "visitor/"
TXN_PUTS, WRITERS = 100, 4
SAMPLE_KEYS = 20_000
LOCKS, LOCK_TTL = 20, 3
OPTIONS = ("--preferred-leader-wait-ms", "3600000")
"""A planned hand-over after the restart would count as an election."""
WINDOW_TTL, POLL_SECONDS = 1, 0.02
OBSERVED_SECONDS = 20
"""How long ``window`` observes the expiry, unless it ends earlier."""

Round = Callable[[Cluster, AsyncClient, int], Awaitable[dict[str, float]]]


async def measure(
    run: Round, directory: Path, keys: int, rounds: int, log: Callable[[str], None]
) -> Results:
    """Run each round on a new cluster."""
    results = Results()
    for _ in range(rounds):
        with tempfile.TemporaryDirectory(dir=directory) as data:
            cluster = Cluster(Path(data), 3, options=OPTIONS)
            try:
                cluster.start()
                async with AsyncClient(cluster.endpoints, timeout=TIMEOUT_SECONDS) as kv:
                    values = await run(cluster, kv, keys)
            finally:
                cluster.end()
        log(str(values))
        results.add(values)
    return results


async def window(_: Cluster, kv: AsyncClient, keys: int) -> dict[str, float]:
    """Measure how long TTLs of one second last while `keys` other keys expire."""
    deadline = await _deadline(kv, keys, margin=1.3)
    found = {"load, seconds": await _load(kv, keys, deadline)}
    await asyncio.sleep(deadline - time.monotonic())
    found["keys at the first window"] = (await _leader(kv)).leases
    term, end = await _term(kv), time.monotonic() + OBSERVED_SECONDS

    async def longest(lifetime: Callable[[AsyncClient], Awaitable[None]]) -> float:
        seconds = 0.0
        while not seconds or (time.monotonic() < end and (await _leader(kv)).leases > TXN_PUTS):
            started = time.monotonic()
            await lifetime(kv)
            seconds = max(seconds, time.monotonic() - started)
        return seconds

    lengths = await asyncio.gather(*map(longest, (_count_hits, _read_token, _hold_lease)))
    names = "window of a counter", "key with a TTL", "key with a lease"
    found |= {f"longest {name}, seconds": one for name, one in zip(names, lengths, strict=True)}
    found["keys after the last window"] = (await _leader(kv)).leases
    found["elections"] = await _term(kv) - term
    return found


async def _count_hits(kv: AsyncClient) -> None:
    key = f"window/{time.monotonic()}"
    await kv.increment(key, ttl=WINDOW_TTL)
    while await kv.increment(key, ttl=WINDOW_TTL) > 1:
        await asyncio.sleep(POLL_SECONDS)


async def _read_token(kv: AsyncClient) -> None:
    await kv.put("token", "", ttl=WINDOW_TTL)
    while await kv.get("token"):
        await asyncio.sleep(POLL_SECONDS)


async def _hold_lease(kv: AsyncClient) -> None:
    with contextlib.suppress(LeaseNotFound):  # the lease has expired before the put
        await kv.put("holder", "", lease=await kv.grant_lease(WINDOW_TTL))
    while await kv.get("holder"):
        await asyncio.sleep(POLL_SECONDS)


async def _deadline(kv: AsyncClient, keys: int, margin: float) -> float:
    """Return a time that follows the load of `keys` keys, whose duration a sample predicts."""
    await kv.put("ready", "")
    sample = min(keys, SAMPLE_KEYS)
    seconds = await _load(kv, sample, time.monotonic() + TIMEOUT_SECONDS)
    return time.monotonic() + margin * seconds * keys / sample + 10


async def drain(cluster: Cluster, kv: AsyncClient, keys: int) -> dict[str, float]:
    """Measure memory, a restart, and the time until all `keys` keys have expired."""
    deadline = await _deadline(kv, keys, margin=1.6)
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
    return (await _leader(kv)).term


async def _leader(kv: AsyncClient) -> GroupStatus:
    nodes = (await kv.cluster_status()).nodes
    groups = [group for node in nodes for group in node.groups if group.group]
    return max(groups, key=lambda group: (group.term, group.role == "leader"))


def _peak_mib(cluster: Cluster) -> float:
    return max(resident_megabytes(node.pid, peak=True) for node in cluster.nodes) * 1e6 / MIB
