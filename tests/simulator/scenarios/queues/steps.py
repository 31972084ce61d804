"""The actions and checks that the tests of queues share."""

import asyncio
from contextlib import suppress

SLACK = 0.3


def now():
    return asyncio.get_running_loop().time()


async def consume(queue, timeout=None):
    async with queue.take(timeout=timeout) as job:
        return job.value


async def fail(queue, error=None):
    """Fail the next job, and return its value."""
    error = error or ConnectionError("down")
    with suppress(type(error)):
        async with queue.take() as job:
            value = job.value
            raise error
    return value


async def hang(queue):
    async with queue.take():
        await asyncio.sleep(60)


async def states(queue):
    return [(job.value, job.state, job.deliveries) async for job in queue.jobs()]
