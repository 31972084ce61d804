"""Measure how a bulk load, and a node that has missed one, delay the lock holders of three nodes.

Ten clients each hold a lock with the default TTL, while another process writes txns of 100 keys.

Run as a program, this module is the bulk writer: ``python -m bench.bulk ENDPOINTS TXNS IN_FLIGHT``.
"""

import asyncio
import contextlib
import itertools
import os
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

from bench.large import Results
from bench.systems import ROOT, baseline_packages
from kvorum import AsyncClient, Put
from tests.kit.cluster import Cluster, python_path

TAG = "{bulk}"
"""Keeps the load in one partition."""
TXN_PUTS = 100
CONCURRENT_TXNS = 2500
MISSED_TXNS = 4000
MISSED_IN_FLIGHT = 32
HOLDERS = 10
TIMEOUT_SECONDS = 600.0
PAUSE_SECONDS = 0.1
RATE = "concurrent txns: keys per second"


async def measure(
    directory: Path, rounds: int, baseline: Path | None, log: Callable[[str], None]
) -> Results:
    """Run both workloads, in alternation with the packages in `baseline`."""
    sides: list[tuple[str, Path | None]] = [("", None)]
    if baseline is not None:
        sides.append((", baseline", baseline_packages(baseline, directory)))
    results = Results()
    for number in range(1, rounds + 1):
        found: dict[str, float] = {}
        for workload, (suffix, modules) in itertools.product((_concurrent, _returning), sides):
            with tempfile.TemporaryDirectory(dir=directory) as name:
                values = await workload(Path(name), modules)
            found |= {label + suffix: value for label, value in values.items()}
        if baseline is not None:
            found[f"{RATE}, relative to the baseline"] = found[RATE] / found[f"{RATE}, baseline"]
        log(f"round {number}: {found}")
        results.add(dict(sorted(found.items())))
        sides.reverse()
    return results


async def _concurrent(directory: Path, modules: Path | None) -> dict[str, float]:
    """Send all txns of the load concurrently."""
    async with _cluster(directory, modules, partitions=1) as (cluster, kv):
        lease = await kv.grant_lease(TIMEOUT_SECONDS)
        async with (
            _holders(cluster) as lost_locks,
            _timed(lambda: kv.keep_alive(lease)) as renewals,
            _timed(lambda: kv.put("probe", "")) as writes,
        ):
            seconds = await _run_writer(cluster, modules, CONCURRENT_TXNS, CONCURRENT_TXNS)
        return {
            RATE: CONCURRENT_TXNS * TXN_PUTS / seconds,
            "concurrent txns: longest renewal, seconds": max(renewals),
            "concurrent txns: longest put of another client, seconds": max(writes),
            "concurrent txns: lost locks": sum(lost_locks),
        }


async def _returning(directory: Path, modules: Path | None) -> dict[str, float]:
    """Restart the preferred leader after the load, and wait until it serves as the leader."""
    async with _cluster(directory, modules, partitions=2) as (cluster, kv):
        partition = await kv.partition_of(TAG)
        (preferred,) = [node for node in cluster.nodes if node.address == partition.replicas[0]]
        preferred.kill()
        await _run_writer(cluster, modules, MISSED_TXNS, MISSED_IN_FLIGHT)
        async with (
            _holders(cluster) as lost_locks,
            _timed(lambda: kv.put(f"{TAG}probe", "")) as writes,
        ):
            started = time.monotonic()
            preferred.start()
            # `eventually` would give up before a slow node has applied the load.
            while await cluster.leader(partition.group) is not preferred:
                await asyncio.sleep(5 * PAUSE_SECONDS)
            await kv.put(f"{TAG}probe", "")
            seconds = time.monotonic() - started
        return {
            "returning node: longest put, seconds": max(writes),
            "returning node: serves as the leader after, seconds": seconds,
            "returning node: lost locks": sum(lost_locks),
        }


@contextlib.asynccontextmanager
async def _cluster(
    directory: Path, modules: Path | None, partitions: int
) -> AsyncIterator[tuple[Cluster, AsyncClient]]:
    cluster = Cluster(directory, options=[f"--partitions={partitions}"])
    for node in cluster.nodes:
        node.modules = modules
    try:
        cluster.start()
        async with cluster.client(timeout=TIMEOUT_SECONDS) as kv:
            await kv.put(f"{TAG}probe", "")
            await cluster.caught_up((await kv.partition_of(TAG)).group)
            yield cluster, kv
    finally:
        cluster.end()


@contextlib.asynccontextmanager
async def _holders(cluster: Cluster) -> AsyncIterator[list[bool]]:
    """Hold default locks in the load's partition. The list finally has True for each lost one."""
    lost: list[bool] = []
    async with contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(cluster.client()) for _ in range(HOLDERS)]
        group = (await clients[0].partition_of(TAG)).group
        locks = []
        for number in itertools.count():
            if (await clients[0].partition_of(f"{{{number}}}")).group == group:
                locks.append(clients[len(locks)].lock(f"{{{number}}}"))
            if len(locks) == HOLDERS:
                break
        for lock in locks:
            await lock.acquire()
            await asyncio.sleep(3 * PAUSE_SECONDS)  # spreads the renewals over their interval
        yield lost
        lost += [not lock.held for lock in locks]
        await asyncio.gather(*(lock.release() for lock in locks), return_exceptions=True)


@contextlib.asynccontextmanager
async def _timed(call: Callable[[], Awaitable[object]]) -> AsyncIterator[list[float]]:
    """Repeat `call` during the block, and collect its durations in seconds."""
    durations: list[float] = []
    is_over = False

    async def repeat() -> None:
        while not is_over:
            started = time.monotonic()
            await call()
            durations.append(time.monotonic() - started)
            await asyncio.sleep(PAUSE_SECONDS)

    async with asyncio.TaskGroup() as group:
        group.create_task(repeat())
        yield durations
        is_over = True


async def _run_writer(cluster: Cluster, modules: Path | None, txns: int, in_flight: int) -> float:
    """Run the bulk writer in its own process, and return the seconds that its txns took."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "bench.bulk", cluster.endpoints, str(txns), str(in_flight)),
        stdout=asyncio.subprocess.PIPE,
        cwd=ROOT,
        env=os.environ | {"PYTHONPATH": python_path(modules)},
    )
    output, _ = await process.communicate()
    assert process.returncode == 0, "the bulk writer failed; see its error above"
    return float(output)


async def _write(endpoints: str, txns: int, in_flight: int) -> float:
    numbers = iter(range(txns))

    async def write() -> None:
        for number in numbers:
            keys = (f"{TAG}{number}/{key}" for key in range(TXN_PUTS))
            await kv.txn(then=[Put(key, "value", ttl=3600) for key in keys])

    async with AsyncClient(endpoints, timeout=TIMEOUT_SECONDS) as kv:
        await kv.put(TAG, "")
        started = time.monotonic()
        await asyncio.gather(*(write() for _ in range(in_flight)))
        return time.monotonic() - started


if __name__ == "__main__":
    print(asyncio.run(_write(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))))
