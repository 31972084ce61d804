"""Count the requests per plain and per delayed job while many workers wait at a queue.

Each worker has its own client, as if it were a separate process. The nodes count the requests, so
that writes that lose a race are included.
"""

import asyncio
import contextlib
from collections.abc import Callable
from pathlib import Path

from bench.large import Results
from bench.request_counts import request_counts
from kvorum import AsyncClient, Queue
from tests.kit.cluster import Cluster, eventually, running_cluster

WORKERS = 60
JOBS = 5
DELAY_SECONDS = 0.5
TIMEOUT_SECONDS = 120
TTL_SECONDS = 3600
"""Longer than the benchmark, so that no worker has to renew its lease."""
WRITES = ("txn", "put", "delete", "lease_grant", "lease_revoke")


async def measure(
    directory: Path, rounds: int, workers: int, log: Callable[[str], None]
) -> Results:
    """Add `JOBS` plain and as many delayed jobs in each round, one at a time."""
    results = Results()
    finished: asyncio.Queue[None] = asyncio.Queue()
    async with running_cluster(directory) as cluster, contextlib.AsyncExitStack() as stack:
        kv, *clients = [
            await stack.enter_async_context(cluster.client(timeout=TIMEOUT_SECONDS))
            for _ in range(workers + 1)
        ]
        queue = kv.queue("jobs")
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(_work(client, finished)) for client in clients]
            for number in range(1, rounds + 1):
                values = {}
                for kind, delay in (("plain", 0.0), ("delayed", DELAY_SECONDS)):
                    writes, others = await _cost(cluster, queue, delay, workers, finished)
                    values[f"writes per {kind} job"] = writes
                    values[f"other requests per {kind} job"] = others
                log(f"round {number}: {values}")
                results.add(values)
            for task in tasks:
                task.cancel()
    return results


async def _work(kv: AsyncClient, finished: asyncio.Queue[None]) -> None:
    queue = kv.queue("jobs", ttl=TTL_SECONDS)
    while True:
        async with queue.take():
            pass
        finished.put_nowait(None)


async def _cost(
    cluster: Cluster, queue: Queue, delay: float, workers: int, finished: asyncio.Queue[None]
) -> tuple[float, float]:
    """Return the writes and the other requests per job. The latter include the polls of this
    function.
    """

    async def are_idle() -> bool:
        return (await queue.counts()).consumers == workers

    await eventually(are_idle, "all workers wait")
    before = await asyncio.to_thread(request_counts, cluster)
    for _ in range(JOBS):
        await queue.put("job", delay=delay)
        await finished.get()
    await eventually(are_idle, "all workers wait")
    requests = await asyncio.to_thread(request_counts, cluster) - before
    writes = sum(requests[operation] for operation in WRITES)
    return writes / JOBS, (requests.total() - writes) / JOBS
