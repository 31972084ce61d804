"""Measure the CPU time of writes in a lock's block, relative to the same writes outside one.

The time is that of one asyncio client and three nodes. The keys are spread over all partitions.
Each round alternates between the two variants, so that a change of the machine's load affects both.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from functools import partial
from pathlib import Path

from bench.large import Results
from bench.machine import cpu_seconds_of
from kvorum import AsyncClient
from tests.kit.cluster import Cluster, running_cluster

KEYS = [b"key/%05d" % number for number in range(10_240)]
VALUE = b"v" * 100
TURNS = 3
"""The number of runs of each variant in a round."""
TIMEOUT_SECONDS = 60

Work = Callable[[AsyncClient], Awaitable[object]]


async def _put(kv: AsyncClient, *, tasks: int, writes: int) -> None:
    async def put_all(keys: list[bytes]) -> None:
        for key in keys:
            await kv.put(key, VALUE)

    await asyncio.gather(*(put_all(KEYS[first:writes:tasks]) for first in range(tasks)))


WORKS: dict[str, Work] = {
    "in sequence": partial(_put, tasks=1, writes=200),
    "64 concurrent": partial(_put, tasks=64, writes=2560),
    "put_many": lambda kv: kv.put_many(dict.fromkeys(KEYS, VALUE)),
}


async def measure(directory: Path, rounds: int, log: Callable[[str], None]) -> Results:
    """Compare each of `WORKS` on one and on four partitions."""
    results = Results()
    for partitions in (1, 4):
        home = directory / str(partitions)
        home.mkdir()
        async with (
            running_cluster(home, options=("--partitions", str(partitions))) as cluster,
            AsyncClient(cluster.endpoints, timeout=TIMEOUT_SECONDS) as kv,
        ):
            await WORKS["put_many"](kv)  # all later writes replace a key
            for name, work in WORKS.items():
                for _ in range(rounds):
                    plain = fenced = 0.0
                    for _ in range(TURNS):
                        plain += await _cpu_seconds(cluster, kv, work, is_fenced=False)
                        fenced += await _cpu_seconds(cluster, kv, work, is_fenced=True)
                    label = f"{name}, {partitions} partition{'s' * (partitions > 1)}"
                    log(f"{label}: {fenced:.3f} s in a block, {plain:.3f} s outside")
                    results.add({label: fenced / plain})
    return results


async def _cpu_seconds(cluster: Cluster, kv: AsyncClient, work: Work, *, is_fenced: bool) -> float:
    def used() -> float:
        return time.process_time() + sum(cpu_seconds_of(node.pid) for node in cluster.nodes)

    async with kv.lock("benchmark", ttl=TIMEOUT_SECONDS) if is_fenced else nullcontext():
        before = used()
        await work(kv)
        await asyncio.sleep(0.05)  # the followers apply the last entries
        return used() - before
