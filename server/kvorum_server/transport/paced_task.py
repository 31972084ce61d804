"""Runs a part of an asyncio task as steps of a lane (see ``pacing.py``).

This module is not compiled, because it subclasses ``asyncio.Future``.
"""

import asyncio
import contextvars
from collections.abc import Awaitable, Callable, Generator
from functools import partial
from typing import Any, Self

from kvorum_server.transport.pacing import Lane


class Paced[T]:
    """Awaits `work`, and waits in `lane` before each of its steps if the slice is used up."""

    __slots__ = ("_lane", "_work")

    def __init__(self, work: Awaitable[T], lane: Lane) -> None:
        self._work = work
        self._lane = lane

    def __await__(self) -> Generator[Any, None, T]:
        work = self._work.__await__()
        pacer = self._lane.pacer
        error: BaseException | None = None
        try:
            while True:
                if pacer.must_queue:
                    try:
                        yield _QueuedStep(self._lane)
                    except asyncio.CancelledError as cancellation:
                        error = cancellation
                pacer.start_step()
                try:
                    awaited = next(work) if error is None else work.throw(error)
                except StopIteration as end:
                    result: T = end.value
                    return result
                finally:
                    error = None  # its traceback refers to this frame
                    pacer.end_step()
                try:
                    yield awaited
                except (Exception, asyncio.CancelledError) as thrown:  # noqa: BLE001 - for `work`
                    error = thrown
                del awaited  # a failed future refers to `error`
        finally:
            work.close()


class _QueuedStep(asyncio.Future[None]):
    """A completed future that resumes its task from `lane`.

    An ordinary future would resume the task in the next event loop iteration, outside of the slice.
    A task that is cancelled in the meantime receives the CancelledError when it resumes.
    """

    def __init__(self, lane: Lane) -> None:
        super().__init__()
        self._lane = lane
        self.set_result(None)
        self._asyncio_future_blocking = True  # a task requires this flag of the future it waits for

    def add_done_callback(
        self, callback: Callable[[Self], object], /, *, context: contextvars.Context | None = None
    ) -> None:
        assert context is not None, "a task passes its context"
        self._lane.queue(partial(context.run, callback, self))
