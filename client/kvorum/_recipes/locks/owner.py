"""Identify the thread or task that acquires a lock, and record it in its context."""

import asyncio
from contextvars import ContextVar
from types import FrameType
from weakref import ref

from kvorum._io.loop_thread import calling_thread
from kvorum._kv.fences.enclosing import Acquired, FencedBlock, is_in_unfenced

_recorded: ContextVar[frozenset[ref[Owner]]] = ContextVar("kvorum owners", default=frozenset())
"""The owners of the acquisitions that have started in this context, or before it was copied."""


class Owner:
    """The thread, and the task if there is one, from which the application makes one call.

    Attributes:
        block: The default fence, if the call enters or acquires an exclusive lock.
        blocks_loop: Whether the application has called the blocking client in a task.
        can_move: Whether the call is a `with` statement that can continue in another thread, while
            this thread runs unrelated code.
        helper_frame: For a statement in a `contextmanager` helper, the frame that has entered it.
        async_generator: The frame of the async generator that runs the `with` statement, if any.
    """

    __slots__ = (
        "__weakref__",
        "_task",
        "async_generator",
        "block",
        "blocks_loop",
        "can_move",
        "helper_frame",
        "thread",
    )

    def __init__(self, *, is_blocking: bool = False) -> None:
        task = current_task()
        self.thread = ref(calling_thread())
        self._task = None if task is None else ref(task)
        self.block: FencedBlock | None = None
        self.blocks_loop = is_blocking and task is not None
        self.can_move = False
        self.helper_frame: FrameType | None = None
        self.async_generator: FrameType | None = None

    def record(self, *, fences: bool, is_entry: bool) -> None:
        """Record an acquisition in the current context, before it starts."""
        recorded = _recorded.get()
        # A task may hold thousands of locks, so drop old owners only at a power of two.
        if len(recorded).bit_count() == 1:
            recorded = frozenset([owner for owner in recorded if owner() is not None])
        _recorded.set(recorded | {ref(self)})
        if fences and is_entry:
            self.block = FencedBlock().enter()
        elif fences and not is_in_unfenced():
            self.block = Acquired().enter()

    @property
    def is_recorded(self) -> bool:
        return ref(self) in _recorded.get()

    def is_same(self, caller: Owner) -> bool:
        """Return whether `caller`, which runs in the current context, continues this owner."""
        # A child task inherits the context, and a pool's thread serves other contexts.
        is_same_task = self._task is None or self._task is caller._task
        return is_same_task and self.thread is caller.thread and self.is_recorded

    def drop_fence(self) -> None:
        """End the fence of a lost `acquire()` that will not be released."""
        if isinstance(self.block, Acquired):
            self.block.drop()

    def end(self, *, is_lost: bool, error: BaseException | None = None) -> None:
        self.helper_frame = self.async_generator = None
        if self.block is not None:
            self.block.leave_context(error)
            self.block.end(is_lost=is_lost)


def current_task() -> asyncio.Task[object] | None:
    try:
        return asyncio.current_task()
    except RuntimeError:  # no event loop is running
        return None
