"""The argument `stop`, with which an application ends a wait from a thread or a signal handler."""

import asyncio
import threading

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
