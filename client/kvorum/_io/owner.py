"""Identify the code that acquires, uses or releases a lock.

A thread or task alone does not identify that code, for two reasons:

- A pool's thread serves one request after another. Frameworks give each request its own
  `contextvars` context, so an acquisition is also recorded in the context. `Executor.submit`
  creates no context, so an acquisition that outlives its submitted call may belong to any later
  call in that thread.
- A generator can be resumed in any thread, task and context, as a FastAPI dependency is. The
  generator's frame is then the only link between an acquisition and its release.
"""

import asyncio
import gc
import itertools
import sys
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from contextvars import Context, ContextVar
from inspect import CO_ASYNC_GENERATOR, CO_COROUTINE, CO_GENERATOR
from traceback import walk_stack
from types import FrameType, MappingProxyType
from typing import Any, Generic, NamedTuple, TypeVar
from weakref import ref

from kvorum._io.loop_thread import calling_thread, is_for_thread
from kvorum._io.user_warning import is_in_sdk

T = TypeVar("T")

_recorded: ContextVar[Mapping["ref[Owner]", int]] = ContextVar(
    "kvorum owners", default=MappingProxyType({})
)
"""The owners of the acquisitions in this context, each with a number that orders them. Copies of
the context share the mapping, which is therefore never modified.
"""
_record_numbers = itertools.count()
_blocking_caller: ContextVar["Owner | None"] = ContextVar("kvorum caller", default=None)


class _PoolCall(NamedTuple):
    """A call in a `ThreadPoolExecutor`. Both fields are weak references."""

    future: "ref[Future[object]]"
    executor: object

    def has_returned(self) -> bool:
        future = self.future()
        # `Future.done` acquires a lock, which an interrupt can leave held.
        return future is None or future._state == "FINISHED"


class CallerVar(Generic[T]):
    """A context variable whose value does not pass from one submitted call to the next."""

    def __init__(self, name: str, default: T) -> None:
        self._variable: ContextVar[tuple[T, _PoolCall | None]] = ContextVar(name)
        self._default = default

    def get(self) -> T:
        value, call = self._variable.get((self._default, None))
        return self._default if call is not None and call.has_returned() else value

    def set(self, value: T) -> None:
        # This searches the whole stack, because a coroutine without a task has the call's context.
        frames = [frame for frame, _ in walk_stack(sys._getframe(1))]
        call = _submitted_call(frames)
        self._variable.set((value, call if call and _is_in_thread_context() else None))


class Owner:
    """The thread, task and generator from which the application made one call.

    `task` is None for the blocking client, whose owner is a thread even if that runs tasks.
    """

    __slots__ = (
        "__weakref__",
        "_call",
        "_pool_call",
        "_task",
        "_thread",
        "blocks_loop",
        "functions",
        "generator",
        "is_retired",
        "stack",
    )

    def __init__(self, task: asyncio.Task[object] | None = None) -> None:
        self._thread = ref(calling_thread())
        self._task = None if task is None else ref(task)
        frames = _application_frames()
        self.functions = [frame.f_code for frame in frames]
        """The running functions from the caller of the SDK outwards; empty if there is none."""
        self.generator = next(filter(_is_generator, frames), None)
        """The frame of the innermost generator that was running, or None."""
        self._call = _submitted_call(frames)
        self._pool_call = self._call if self._call and _is_in_thread_context() else None
        """The submitted call, unless it has a context of its own."""
        self.stack = _exit_stack(frames)
        """Identifies the `ExitStack` that made the call, if any. Any thread may close a stack."""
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

    def running_task(self) -> asyncio.Task[object] | None:
        """Return this owner's task, or None if it has ended or the owner is a thread."""
        task = None if self._task is None else self._task()
        return None if task is None or task.done() else task

    def run(self, work: Callable[[], T]) -> T:
        """Call `work` on behalf of this owner, in the event loop of a blocking client."""
        _blocking_caller.set(self)
        return work()

    def record(self) -> None:
        """Record an acquisition of this owner in the current context."""
        recorded = dict(_recorded.get())
        # A task may hold thousands of locks, so drop retired owners only when the number of
        # entries is a power of two.
        if len(recorded).bit_count() == 1:
            for reference in list(recorded):
                owner = reference()
                if owner is None or owner.is_retired:
                    del recorded[reference]
        recorded[ref(self)] = next(_record_numbers)
        _recorded.set(recorded)

    def retire(self) -> None:
        """Let contexts forget this owner, because its acquisition has failed or was released."""
        self.is_retired = True
        self.generator = None  # a frame keeps the application's variables alive

    def has_left_pool(self) -> bool:
        """Return whether this owner was a submitted call that has returned.

        Its thread and that thread's context then serve other callers.
        """
        return self._pool_call is not None and self._pool_call.has_returned()

    def is_running(self) -> bool:
        """Return whether this owner's task or submitted call is known to be running."""
        if self._task is None:
            return self._call is not None and not self._call.has_returned()
        return self.running_task() is not None

    def is_finished_thread(self) -> bool:
        """Return whether this owner was a thread or greenlet that has finished."""
        if self._task is not None or self.generator is not None:
            return False
        thread = self._thread()
        if isinstance(thread, threading.Thread):
            return thread not in threading.enumerate()  # `is_alive` can raise for a foreign thread
        return not thread  # a finished greenlet is false

    def has_ended(self) -> bool:
        """Return whether this owner's task, thread or submitted call is known to have ended."""
        if self.generator is not None:  # the generator can be resumed elsewhere
            return False
        if self._task is None:
            return self._thread() is None or self.has_left_pool()
        return self.running_task() is None

    def has_delegated_to(self, caller: "Owner") -> bool:
        """Return whether this owner awaits the task of `caller`, which runs only an SDK call.

        `asyncio.shield`, `gather` and, before Python 3.12, `wait_for` create such tasks.
        """
        if self._task is None or caller._task is None or caller.functions:
            return False
        return getattr(self._task(), "_fut_waiter", None) in _dependent_futures(caller._task())

    def is_starting(self, caller: "Owner") -> bool:
        """Return whether this owner's task is running the first step of `caller`'s eager task."""
        task = self.running_task()
        if task is None or self._task is caller._task:
            return False
        return bool(getattr(task.get_coro(), "cr_running", False))

    def is_in_other_pool(self, other: "Owner") -> bool:
        if self._pool_call is None or other._pool_call is None:
            return False
        return self._pool_call.executor != other._pool_call.executor

    def shares_generator(self, caller: "Owner") -> bool:
        return self.generator is not None and self.generator is caller.generator

    def shares_thread_or_task(self, caller: "Owner") -> bool:
        if self._task is None:
            return self._thread is caller._thread
        return self._task is caller._task


def recorded_in_context(by_owner: Mapping["ref[Owner]", T]) -> list[T]:
    """Return the values whose owners the current context has recorded, oldest first.

    Another thread may change `by_owner` meanwhile.
    """
    recorded = _recorded.get()
    # Either can be large: one task can hold many locks, and many tasks can hold one read lock.
    smaller = list(recorded if len(recorded) < len(by_owner) else by_owner)
    owners = sorted(recorded.keys() & smaller, key=lambda owner: recorded[owner])
    return [value for owner in owners if (value := by_owner.get(owner)) is not None]


def _dependent_futures(task: object) -> list[object]:
    """Return `task` and the futures that wrap it, directly or through other futures."""
    # Before Python 3.14, asyncio has no API for this. Each wrapper adds a done callback that has
    # the outer future in its closure or, for `wait_for`, in the arguments of a `partial`.
    futures = [task]
    for future in futures:
        for callback, _ in getattr(future, "_callbacks", None) or ():
            cells = getattr(callback, "__closure__", None) or ()
            for value in (*gc.get_referents(*cells), *getattr(callback, "args", ())):
                # Since Python 3.14, the closure also holds the task that called the wrapper.
                if isinstance(value, asyncio.Task):
                    continue
                if isinstance(value, asyncio.Future) and value not in futures:
                    futures.append(value)
    return futures


def _application_frames() -> list[FrameType]:
    """Return the stack of this thread or task from the caller of the SDK outwards."""
    frames: list[FrameType] = []
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if frames or not is_in_sdk(frame):
            frames.append(frame)
        frame = _parent(frame)
    return frames


def _exit_stack(frames: list[FrameType]) -> "ref[object] | None":
    """Return the callbacks of the calling `ExitStack`, which `pop_all` passes to the new stack."""
    if not frames or _module_of(frames[0]) != "contextlib":
        return None
    callbacks = getattr(_variable(frames[0], "self"), "_exit_callbacks", None)
    return None if callbacks is None else ref(callbacks)


def _submitted_call(frames: list[FrameType]) -> _PoolCall | None:
    """Return the submitted call that `frames` belong to, if there is one."""
    # This is a loop, because an unfinished generator expression would swallow a signal handler's
    # exception when it is finalized.
    for frame in frames:
        if frame.f_code.co_qualname == "_WorkItem.run" and frame.f_back is not None:
            future = getattr(_variable(frame, "self"), "future", None)
            # The callbacks of a finished future also run in this frame.
            if not isinstance(future, Future) or future.done():
                return None
            return _PoolCall(ref(future), _variable(frame.f_back, "executor_reference"))
    return None


def _variable(frame: FrameType, name: str) -> Any:
    variables = frame.f_locals
    value = variables.get(name)
    # Before Python 3.13, `f_locals` is a copy that the frame caches, which keeps the values alive.
    if type(variables) is dict:
        variables.clear()
    return value


def _is_in_thread_context() -> bool:
    """Return whether the current context is the one with which this thread started."""
    # `contextvars` offers only copies of the current context, but a token refers to the original.
    token = _recorded.set(_recorded.get())
    for context in gc.get_referents(token):
        if not isinstance(context, Context):
            continue
        if sys.version_info >= (3, 14):
            return context is getattr(threading.current_thread(), "_context", None)
        try:
            # This fails for a context that `Context.run` has entered already. A thread's initial
            # context is never entered in that way. `int` is just a harmless function.
            context.run(int)
        except RuntimeError:
            return False
        return True
    return False


def _module_of(frame: FrameType) -> object:
    return frame.f_globals.get("__name__")


def _is_generator(frame: FrameType) -> bool:
    code = frame.f_code
    return bool(code.co_flags & (CO_GENERATOR | CO_ASYNC_GENERATOR)) and code.co_name != "<genexpr>"


def _parent(frame: FrameType) -> FrameType | None:
    """Return the calling frame, but not that of an event loop, which all its tasks share."""
    parent = frame.f_back
    async_flags = CO_COROUTINE | CO_ASYNC_GENERATOR
    if parent is not None and frame.f_code.co_flags & async_flags:
        return parent if parent.f_code.co_flags & async_flags else None
    return parent
