"""``python -m bench.idle_load ENDPOINTS WORKERS``: wait at an empty queue, with one client per
worker. Prints a line once all workers wait. It must also run with the previous release.
"""

import asyncio
import resource
import sys

from kvorum import AsyncClient

TIMEOUT_SECONDS = 120


async def _wait(endpoints: str) -> None:
    async with AsyncClient(endpoints, timeout=TIMEOUT_SECONDS) as kv, kv.queue("jobs").take():
        sys.exit("the queue was not empty")


async def main(endpoints: str, workers: int) -> None:
    async with AsyncClient(endpoints) as kv, asyncio.TaskGroup() as group:
        for _ in range(workers):
            group.create_task(_wait(endpoints))
            await asyncio.sleep(0.02)
        while (await kv.queue("jobs").counts()).consumers < workers:
            await asyncio.sleep(0.2)
        print("waiting", flush=True)


if __name__ == "__main__":
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    asyncio.run(main(sys.argv[1], int(sys.argv[2])))
