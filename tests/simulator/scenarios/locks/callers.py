"""Call a lock from other tasks."""

import asyncio
import contextvars


def unrelated(call):
    return asyncio.create_task(call, context=contextvars.Context())


async def lose(kv, lock):
    await kv.break_lock("job", token=lock.token)
    await lock.lost.wait()


def wait_for(call):
    return asyncio.wait_for(call, 5)
