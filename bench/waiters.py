"""Compare the time of a hand-over with 1,000 waiters of one lock and with 100.

Each waiter has its own lease with the default TTL, and queues again after its release.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path

from bench.large import TIMEOUT_SECONDS, Results
from kvorum import AsyncClient
from tests.kit.cluster import running_cluster

FEW, MANY = 100, 1000
CLIENTS = 10


async def measure(
    directory: Path, seconds: float, rounds: int, log: Callable[[str], None]
) -> Results:
    results = Results()
    async with running_cluster(directory) as cluster, AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(cluster.client(timeout=TIMEOUT_SECONDS))
            for _ in range(CLIENTS)
        ]
        for number in range(rounds):
            times = {}
            for waiters in (MANY, FEW) if number % 2 else (FEW, MANY):
                times[waiters] = await _hand_over_ms(clients, waiters, seconds)
            values = {f"ms with {waiters:,} waiters": times[waiters] for waiters in (FEW, MANY)}
            values["ratio"] = times[MANY] / times[FEW]
            log(str(values))
            results.add(values)
    return results


async def _hand_over_ms(clients: list[AsyncClient], waiters: int, seconds: float) -> float:
    holds, is_running = 0, True

    async def contend(kv: AsyncClient) -> None:
        nonlocal holds
        while is_running:
            async with kv.lock("busy"):
                holds += 1

    async with asyncio.TaskGroup() as tasks:
        for number in range(waiters):
            tasks.create_task(contend(clients[number % CLIENTS]))
        while holds < FEW:  # all have joined by then
            await asyncio.sleep(0.1)
        holds, started = 0, time.monotonic()
        await asyncio.sleep(seconds)
        is_running = False
        return 1000 * (time.monotonic() - started) / holds
