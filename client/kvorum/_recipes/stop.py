"""The argument `stop`, with which an application ends a wait from a thread or a signal handler."""

import asyncio
import threading
from collections.abc import Awaitable

from kvorum._io.tasks import start_task

STOP_POLL_SECONDS = 0.1
"""`stop` is polled, because a `threading.Event` cannot be awaited."""

Stop = threading.Event | asyncio.Event


def check_stop(stop: object) -> None:
    if stop is not None and not hasattr(stop, "is_set"):
        raise TypeError(
            f"stop must be a threading.Event or an asyncio.Event, not {type(stop).__name__}"
        )


async def until_set(stop: Stop) -> None:
    while not stop.is_set():
        await asyncio.sleep(STOP_POLL_SECONDS)


async def unless_stopped[T](stop: Stop, call: Awaitable[T]) -> T | None:
    """Await `call`, but cancel it when `stop` is set. Return None if `stop` is set."""

    async def poll() -> None:
        await until_set(stop)
        limit.reschedule(0)  # a deadline in the past cancels `call`

    try:
        async with asyncio.timeout(None) as limit:
            polling = start_task(poll())
            try:
                result = await call
            finally:
                polling.cancel()
    except TimeoutError:
        if not limit.expired():
            raise
        return None
    return None if stop.is_set() else result
