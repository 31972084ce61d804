"""Client load that runs while a test injects faults."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

from tests.integration.support.history import History, work
from tests.kit.cluster import Cluster, eventually

CLIENTS = 8


@contextlib.asynccontextmanager
async def load(cluster: Cluster, history: History) -> AsyncIterator[None]:
    """Run client load while the ``async with`` block executes.

    The clients complete 200 operations before the block starts, and another 200 after it ends.
    """
    stop = asyncio.Event()

    async def progress(operations: int) -> None:
        target = history.acknowledged + operations

        async def reached() -> bool:
            return history.acknowledged >= target

        await eventually(reached, f"{operations} more operations are acknowledged")

    async with contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(cluster.client()) for _ in range(CLIENTS)]
        workers = [
            asyncio.create_task(work(kv, number, history, stop))
            for number, kv in enumerate(clients)
        ]
        try:
            await progress(200)
            yield
            await progress(200)
        finally:
            stop.set()
            await asyncio.gather(*workers)
