"""Identify the code that acquires, uses or releases a lock.

A thread or task alone does not identify it, for two reasons:

- A pool's thread serves one request after another. Frameworks give each request its own
  `contextvars` context, so an acquisition is also recorded in the context.
- A generator can be resumed in any thread, task and context, as a FastAPI dependency is. The
  generator's frame is then the only link between an acquisition and its release.
"""

import asyncio
import sys
from collections.abc import Callable
from contextvars import ContextVar
from inspect import CO_ASYNC_GENERATOR, CO_COROUTINE, CO_GENERATOR
from types import FrameType
from typing import TypeVar
from weakref import ref

from kvorum._io.loop_thread import calling_thread, is_for_thread

T = TypeVar("T")

_recorded: ContextVar[tuple["ref[Owner]", ...]] = ContextVar("kvorum owners", default=())
"""The owners of the acquisitions in this context, including those before it was copied."""
_blocking_caller: ContextVar["Owner | None"] = ContextVar("kvorum caller", default=None)


class Owner:
    """The thread, task and generator from which the application made one call.

    It keeps none of them alive, because connections and timers inherit the context of a call.
    """

    __slots__ = ("__weakref__", "_task", "_thread", "generator", "is_retired")

    def __init__(self, task: asyncio.Task[object] | None = None) -> None:
        self._thread = ref(calling_thread())
        self._task = None if task is None else ref(task)
        self.generator = _enclosing_generator()
        self.is_retired = False
        """Whether the acquisition has failed or was released, so contexts can forget it."""

    @staticmethod
    def of_caller() -> "Owner":
        """Describe the application's code on whose behalf the SDK is running."""
        if is_for_thread():
            return _blocking_caller.get() or Owner()
        try:
            return Owner(asyncio.current_task())
        except RuntimeError:  # no event loop is running
            return Owner()

    def run(self, work: Callable[[], T]) -> T:
        """Call `work` on behalf of this owner, in the event loop of a blocking client."""
        _blocking_caller.set(self)
        return work()

    def record(self) -> None:
        """Record an acquisition of this owner in the current context."""
        owners = [reference() for reference in _recorded.get()]
        active = [ref(owner) for owner in owners if owner and not owner.is_retired]
        _recorded.set((*active, ref(self)))

    @property
    def is_in_context(self) -> bool:
        """Whether the current context is this owner's, or a later copy such as a child task's."""
        return ref(self) in _recorded.get()

    @property
    def is_gone(self) -> bool:
        """Whether the task or thread has been garbage collected."""
        return (self._task or self._thread)() is None

    def shares_generator(self, caller: "Owner") -> bool:
        return self.generator is not None and self.generator == caller.generator

    def shares_thread_or_task(self, caller: "Owner") -> bool:
        # With the blocking client the owner is a thread, even if that thread runs tasks.
        if self._task is None:
            return self._thread is caller._thread
        return self._task is caller._task


def _enclosing_generator() -> tuple[int, int] | None:
    """Return an identifier of the innermost generator that runs in this thread or task."""
    frame: FrameType | None = sys._getframe(1)
    is_in_task = False
    while frame is not None:
        flags = frame.f_code.co_flags
        if flags & (CO_GENERATOR | CO_ASYNC_GENERATOR):
            # The frame of an unrelated generator may get the address of a finished one.
            return id(frame), id(frame.f_code)
        if flags & CO_COROUTINE:
            is_in_task = True
        elif is_in_task:
            return None  # all tasks share the frames from the event loop upwards
        frame = frame.f_back
    return None
