"""A timeout that tolerates an overloaded event loop."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

STEPS = 8


@contextlib.asynccontextmanager
async def stepped_timeout(seconds: float) -> AsyncIterator[None]:
    """Like ``asyncio.timeout``, but time in which the event loop is blocked counts only in part.

    The timeout runs as STEPS consecutive timers, so one long loop iteration uses up at most one of
    them. An overloaded process would otherwise discard connections whose responses have already
    arrived.
    """
    timer: asyncio.TimerHandle

    def step(remaining: int) -> None:
        nonlocal timer
        if remaining:
            timer = loop.call_later(seconds / STEPS, step, remaining - 1)  # noqa: F821
        else:
            timeout.reschedule(loop.time())

    loop = asyncio.get_running_loop()
    async with asyncio.timeout(None) as timeout:
        timer = loop.call_later(seconds / STEPS, step, STEPS - 1)
        try:
            yield
        finally:
            timer.cancel()
            del step  # it refers to itself, and the cycle would keep the task in memory
