"""Cancel helper tasks during cleanup."""

import asyncio
from typing import Any


async def cancel_and_wait(*tasks: asyncio.Future[Any]) -> list[Any]:
    """Cancel `tasks`, wait until they have ended, and return the result or error of each."""
    if running := [task for task in tasks if task.cancel()]:
        # A caller that is cancelled while it awaits `gather` directly can get the `CancelledError`
        # of a task, which lacks the message by which anyio recognizes its own cancellation.
        await asyncio.wait([asyncio.gather(*running, return_exceptions=True)])
    return [_outcome(task) for task in tasks]


def _outcome(task: asyncio.Future[Any]) -> Any:
    if task.cancelled():
        return asyncio.CancelledError()
    return task.exception() or task.result()
