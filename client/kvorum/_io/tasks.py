"""Start, await and cancel the library's own tasks."""

import asyncio
from collections.abc import Coroutine
from contextvars import Context
from typing import Any


def start_task[T](
    work: Coroutine[Any, Any, T], *, name: str | None = None, context: Context | None = None
) -> asyncio.Task[T]:
    """Create a task that starts only after the calling code has yielded to the event loop."""
    loop = asyncio.get_running_loop()
    if loop.get_task_factory() is None:
        return loop.create_task(work, name=name, context=context)
    # The application's factory may start the task eagerly, and may not accept `eager_start`.
    return asyncio.Task(work, loop=loop, name=name, context=context)


async def shielded[T](task: asyncio.Future[T]) -> T:
    """Return the result of `task`, which continues if the caller is cancelled.

    Unlike `asyncio.shield`, this does not log an error that `task` raises after the cancellation.
    """
    if not task.done():
        task.add_done_callback(ignore_error)
        await asyncio.wait([task])
    return task.result()


def ignore_error(future: asyncio.Future[Any]) -> None:
    """Retrieve the error of an unawaited future, so that asyncio does not log it."""
    if not future.cancelled():
        future.exception()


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
