"""A fuzzer that cancels a coroutine at each of its awaits in turn.

A timeout, a closed connection or Ctrl-C can cancel asyncio code at any await.
:func:`cancel_everywhere` runs an attempt repeatedly, cancels it one await later each time until it
completes, and runs a check after each attempt. Each await is cancelled in three ways
(:class:`CancelPoint`); the second loses a result and the third interrupts cleanup.

It needs only a running event loop. In virtual time (``run_processes`` in ``process_cluster.py``), a
thousand attempts take seconds.
"""

import asyncio
import enum
import types
from collections.abc import Awaitable, Callable, Coroutine, Generator
from functools import partial
from typing import Any

from tests.simulator.checks.checkers import require


class CancelPoint(enum.Enum):
    """The point during an await at which the task is cancelled."""

    WAITING = "as soon as it waits"
    READY = "after the awaited result is ready but before the task resumes"
    TWICE = "as soon as it waits, and again while it cleans up"


class Canceller:
    """Counts the awaits of the running task and cancels it at await number `at`."""

    def __init__(self, at: int, moment: CancelPoint) -> None:
        self.at = at
        self.moment = moment
        self.awaits = 0

    @property
    def reached(self) -> bool:
        """Whether the coroutine has reached await number `at`."""
        return self.awaits >= self.at

    def on_await(self, awaited: asyncio.Future[Any] | None) -> None:
        """Count an await of the running task, and cancel the task if this is await number `at`.

        `awaited` is the future that the task waits for, or None if it only yields to the event
        loop.
        """
        self.awaits += 1
        last = self.at + (self.moment is CancelPoint.TWICE)
        if not self.at <= self.awaits <= last:
            return
        task = asyncio.current_task()
        assert task is not None
        if self.moment is CancelPoint.READY and awaited is not None:
            # This callback runs before the task's own wakeup callback.
            awaited.add_done_callback(lambda _: task.cancel())
        else:
            task.cancel()

    def __str__(self) -> str:
        return f"cancelled at await {self.at}, {self.moment.value}"


@types.coroutine
def interrupted(
    coroutine: Coroutine[Any, Any, Any], canceller: Canceller
) -> Generator[Any, Any, Any]:
    """Run `coroutine` like ``await``, and report each of its awaits to `canceller`."""
    resume = partial(coroutine.send, None)
    while True:
        try:
            awaited = resume()
        except StopIteration as end:
            return end.value
        canceller.on_await(awaited)
        try:
            yield awaited
        except BaseException as error:  # noqa: BLE001 - forwarded to the coroutine
            resume = partial(coroutine.throw, error)
        else:
            resume = partial(coroutine.send, None)


async def cancel_everywhere(
    attempt: Callable[[], Coroutine[Any, Any, Any]], check: Callable[[], Awaitable[object]]
) -> int:
    """Cancel an attempt at each of its awaits, and return the number of attempts.

    `attempt` creates a new coroutine. `check` runs after each attempt and raises if the state is
    wrong. Raise Violation if a cancelled attempt does not end with CancelledError.
    """
    attempts = 0
    for moment in CancelPoint:
        reached = True
        at = 0
        while reached:
            at += 1
            canceller = Canceller(at, moment)
            await _attempt(attempt(), canceller)
            try:
                await check()
            except Exception as error:
                error.add_note(f"after an attempt that was {canceller}")
                raise
            reached = canceller.reached
            attempts += 1
    return attempts


async def _attempt(coroutine: Coroutine[Any, Any, Any], canceller: Canceller) -> None:
    async def run() -> None:
        await interrupted(coroutine, canceller)

    task = asyncio.create_task(run(), name=str(canceller))
    await asyncio.wait((task,))
    if not canceller.reached:
        task.result()
        return
    outcome = "was cancelled" if task.cancelled() else repr(task.exception() or "a result")
    require(task.cancelled(), f"an attempt that was {canceller} ended with {outcome}")
