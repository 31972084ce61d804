"""Identify the code that acquires, uses or releases a lock.

A thread or task alone does not identify it, for two reasons:

- A pool's thread serves one request after another. Frameworks give each request its own
  `contextvars` context, so an acquisition is also recorded in the context. `Executor.submit` does
  not, so an acquisition that was submitted to a pool may belong to any later call in that thread.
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
from kvorum._io.user_warning import is_in_sdk

T = TypeVar("T")

_recorded: ContextVar[tuple["ref[Owner]", ...]] = ContextVar("kvorum owners", default=())
"""The owners of the acquisitions in this context, including those before it was copied."""
_blocking_caller: ContextVar["Owner | None"] = ContextVar("kvorum caller", default=None)


class Owner:
    """The thread, task and generator from which the application made one call.

    `task` is None for the blocking client, whose owner is a thread even if that runs tasks.
    """

    __slots__ = (
        "__weakref__",
        "_task",
        "_thread",
        "blocks_loop",
        "functions",
        "generator",
        "is_retired",
        "is_submitted",
        "uses_stack",
    )

    def __init__(self, task: asyncio.Task[object] | None = None) -> None:
        self._thread = ref(calling_thread())
        self._task = None if task is None else ref(task)
        frames = _application_frames()
        self.functions = [frame.f_code for frame in frames]
        """The functions that were running, innermost first."""
        self.generator = next(filter(_is_generator, frames), None)
        self.is_submitted = _is_submitted(frames)
        """Whether a `ThreadPoolExecutor` made the call, directly or through a lambda."""
        self.uses_stack = bool(frames) and _module_of(frames[0]) == "contextlib"
        """Whether an `ExitStack` made the call. Any thread may close a stack."""
        self.blocks_loop = (
            task is None and bool(asyncio._get_running_loop()) and not is_for_thread()
        )
        """Whether the application called the blocking client from an event loop."""
        self.is_retired = False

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
        others = [ref(owner) for owner in recorded_owners() if owner is not self]
        _recorded.set((*others, ref(self)))

    def retire(self) -> None:
        """Let contexts forget this owner, because its acquisition has failed or was released."""
        self.is_retired = True
        self.generator = None  # a frame keeps the application's variables alive

    def shares_generator(self, caller: "Owner") -> bool:
        return self.generator is not None and self.generator is caller.generator

    def shares_thread_or_task(self, caller: "Owner") -> bool:
        if self._task is None:
            return self._thread is caller._thread
        return self._task is caller._task


def recorded_owners() -> list[Owner]:
    """Return the owners in the current context, oldest first."""
    owners = [reference() for reference in _recorded.get()]
    return [owner for owner in owners if owner is not None and not owner.is_retired]


def _application_frames() -> list[FrameType]:
    """Return the stack of this thread or task from the caller of the SDK outwards."""
    frames: list[FrameType] = []
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if frames or not is_in_sdk(frame):
            frames.append(frame)
        frame = _parent(frame)
    return frames


def _is_submitted(frames: list[FrameType]) -> bool:
    # An unfinished generator would swallow a signal handler's exception when it is finalized.
    for frame in frames:
        if frame.f_code.co_name != "<lambda>":
            return _module_of(frame) == "concurrent.futures.thread"
    return False


def _module_of(frame: FrameType) -> object:
    return frame.f_globals.get("__name__")


def _is_generator(frame: FrameType) -> bool:
    code = frame.f_code
    return bool(code.co_flags & (CO_GENERATOR | CO_ASYNC_GENERATOR)) and code.co_name != "<genexpr>"


def _parent(frame: FrameType) -> FrameType | None:
    """Return the calling frame, but not that of an event loop, which all its tasks share."""
    parent = frame.f_back
    if parent is not None and frame.f_code.co_flags & CO_COROUTINE:
        return parent if parent.f_code.co_flags & (CO_COROUTINE | CO_ASYNC_GENERATOR) else None
    return parent
