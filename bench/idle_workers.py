"""Count the requests per plain and per delayed job while many workers wait at a queue.

Each worker has its own client, as if it were a separate process. The nodes count the requests, so
that writes that lose a race are included.

With --baseline, measure instead the CPU time of the nodes for 500 workers that get no job.
"""

import asyncio
import contextlib
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path

from bench.large import Results
from bench.request_counts import request_counts
from bench.systems import ROOT, KvorumSystem, baseline_packages
from kvorum import AsyncClient, Queue
from tests.kit.cluster import Cluster, eventually, python_path, running_cluster
from tests.kit.cpu_time import cpu_seconds

WORKERS = 60
CPU_WORKERS = 500
CPU_ROUND_SECONDS = 12
"""Five rounds include two renewals of each worker's waiting query."""
JOBS = 5
DELAY_SECONDS = 0.5
TIMEOUT_SECONDS = 120
WRITES = ("add_jobs", "claim", "end_job", "txn", "put", "delete", "lease_grant", "lease_revoke")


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
    queue = kv.queue("jobs")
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


async def measure_cpu(
    directory: Path, rounds: int, workers: int, baseline: Path, log: Callable[[str], None]
) -> Results:
    """Measure both revisions concurrently, each with its own cluster and client library."""
    results = Results()
    packages = baseline_packages(baseline, directory)
    async with contextlib.AsyncExitStack() as stack:
        systems = [
            await _with_idle_workers(stack, directory / name, modules, workers)
            for name, modules in (("current", None), ("baseline", packages))
        ]

        def used() -> list[float]:
            return [sum(map(cpu_seconds, system.processes)) for system in systems]

        for number in range(1, rounds + 1):
            before, started = used(), time.monotonic()
            await asyncio.sleep(CPU_ROUND_SECONDS)
            percent = 100 / (time.monotonic() - started)
            new, old = (percent * (end - start) for start, end in zip(before, used(), strict=True))
            values = {
                "node CPU, % of a core": new,
                "node CPU of the baseline, % of a core": old,
                "node CPU relative to the baseline": new / old,
            }
            log(f"round {number}: {values}")
            results.add(values)
    return results


async def _with_idle_workers(
    stack: contextlib.AsyncExitStack, directory: Path, modules: Path | None, workers: int
) -> KvorumSystem:
    directory.mkdir()
    system = KvorumSystem(Cluster(directory), modules)
    stack.callback(system.end)
    await system.start()
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "bench.idle_load", system.cluster.endpoints, str(workers)),
        stdout=asyncio.subprocess.PIPE,
        cwd=ROOT,
        env=os.environ | {"PYTHONPATH": python_path(modules)},
    )
    assert process.stdout is not None
    assert await process.stdout.readline(), "the workers exited; see their error above"
    stack.push_async_callback(process.wait)
    stack.callback(process.kill)
    return system
