"""The twins of async context managers, which exit a `with` block exactly once."""

import asyncio
import functools
import threading
import weakref
from abc import abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

from kvorum._blocking.wrappers import Blocking, Entry, releasing
from kvorum._errors import ClientClosed
from kvorum._exit_stacks import is_lookup_of_stack
from kvorum._io.loop_thread import LoopThread, Work
from kvorum._io.process import INHERITED, current_process


class _Statement:
    """The state of one `with` statement on a twin.

    It ensures that `__aexit__` runs exactly once, even if a signal interrupts the statement.
    """

    __slots__ = ("aexit", "dropped", "entered", "has_entered", "has_left", "process", "twin_id")

    def __init__(self, twin: object) -> None:
        self.twin_id = id(twin)
        self.process = None if isinstance(twin, Reopening) else current_process()
        """The only process that may exit the block. None if a child may exit it too."""
        self.has_entered = False
        self.has_left = False
        self.dropped: weakref.ref[Any] | None = None
        """Keeps alive the weak reference whose callback exits the block (see `_Exit`)."""
        self.aexit: Callable[..., Awaitable[bool | None]] | None = None
        """The async object's `__aexit__`, as it was looked up before the entry."""
        self.entered: Any = None
        """The result of `__aenter__`."""

    def is_entering(self, twin: object) -> bool:
        """Return whether this block's statement is about to enter `twin`."""
        return self.twin_id == id(twin) and self.dropped is not None and not self.has_entered


_entering = threading.local()
"""Passes the thread's next `_Statement` from `_Exit` to `BlockingContext.__enter__`."""


def _interrupted() -> tuple[type[BaseException], BaseException, None]:
    """Return the arguments for `__aexit__` after a signal interrupted `__enter__` or `__exit__`."""
    error = asyncio.CancelledError("interrupted by a signal")
    return type(error), error, None


async def _leave(
    original: AbstractAsyncContextManager[Any], block: _Statement, *error: Any
) -> bool | None:
    if block.has_left:
        return None
    block.has_left = True
    block.dropped = None
    if block.process not in (None, current_process()):
        raise ClientClosed(INHERITED)
    aexit = block.aexit or original.__aexit__
    block.aexit = block.entered = None  # `_entering` must not keep the async object alive
    return await aexit(*error)


async def _leave_without_with(
    original: AbstractAsyncContextManager[Any], *error: Any
) -> bool | None:
    return await original.__aexit__(*error)


def _prepare_exit(twin: BlockingContext[Any], block: _Statement, *error: Any) -> None:
    twin._exiting(block.entered, _exception_in(error))


def _prepare_exit_without_with(twin: BlockingContext[Any], *error: Any) -> None:
    twin._exiting(None, _exception_in(error))


def _exception_in(arguments: tuple[Any, ...]) -> BaseException | None:
    return next((one for one in arguments if isinstance(one, BaseException)), None)


_exit = releasing(_leave, _prepare_exit)
_exit_without_with = releasing(_leave_without_with, _prepare_exit_without_with)


class _Exit:
    """A descriptor that provides an interrupt-safe `__exit__` for blocking context managers.

    A signal handler can raise an exception, such as `KeyboardInterrupt`, before the first line of
    `__exit__` runs. With an ordinary method, a resource such as a lock would then never be
    released.
    """

    def __get__(self, twin: Blocking[Any] | None, kind: type) -> Callable[..., bool | None]:
        if twin is None:  # looked up on the class
            return _exit_without_with
        if is_lookup_of_stack():
            return functools.partial(_exit_without_with, twin)
        # A `with` statement looks up `__exit__`, which runs this code, just before `__enter__`.
        block = _entering.block = _Statement(twin)

        def dropped(_: object) -> None:
            block.dropped = None
            if block.has_entered:
                _exit(twin, block, *_interrupted())

        # Each `with` statement gets its own `leave`, and holds it until the statement ends. Python
        # then frees `leave` and calls `dropped`, which exits the block if `leave` has not done so.
        leave = functools.partial(_exit, twin, block)
        block.dropped = weakref.ref(leave, dropped)
        return leave


class BlockingContext[C: AbstractAsyncContextManager[Any]](Blocking[C]):
    """The twin of an async context manager."""

    def _state(self) -> Self:
        # In a forked child, an inherited lock reports that it is lost, and keeps its token.
        return self._holder()

    def _target(self, entered: Any, thread: LoopThread) -> Self:
        """Return the twin of `entered`, which is the result of `__aenter__`."""
        return self

    def _exiting(self, entered: Any, error: BaseException | None) -> None:
        """Prepare an exit in the calling thread. `entered` is None without a `with` statement."""

    def __enter__(self) -> Self:
        block = getattr(_entering, "block", None)
        if block is None or not block.is_entering(self):
            block = _Statement(self)  # entered without a `with` statement

        is_statement = block.dropped is not None
        local = self._activate()

        def leave() -> Coroutine[Any, Any, bool | None]:
            return _leave(local._original, block, *_interrupted())

        async def enter(original: AbstractAsyncContextManager[Any]) -> Self:
            # Like `async with`, look up the exit first: a transaction identifies its blocks by
            # that lookup. A `Reopening` twin may exit another async object after a fork.
            is_bound = is_statement and not isinstance(self, Reopening)
            aexit = original.__aexit__ if is_bound else None
            entered = await original.__aenter__()
            block.aexit, block.entered = aexit, entered
            return self._target(entered, local._thread)

        entry = Entry.STATEMENT if is_statement else Entry.MANUAL
        call = local._acquisition(local._bind(enter, (), {}), entry)
        result = local._thread.run(call, leave)
        block.has_entered = True  # no calls after this point: a signal could interrupt them
        return result

    if TYPE_CHECKING:

        def __exit__(
            self,
            kind: type[BaseException] | None,
            error: BaseException | None,
            traceback: TracebackType | None,
        ) -> bool | None:
            """Only for type checkers. `_Exit` provides the method at run time."""

    else:
        __exit__ = _Exit()


class Reopening[C: AbstractAsyncContextManager[Any]](BlockingContext[C]):
    """The base class of the twins of views (see `_recipes.view`).

    A view that was never entered loads on first use. In a forked child, an open view is entered
    again on first use.
    """

    @abstractmethod
    def _is_open(self) -> bool:
        """Return whether the view has been entered and not closed."""

    @abstractmethod
    def _mark_closed(self) -> None:
        """Mark the view as closed, without I/O."""

    @abstractmethod
    def _is_new(self) -> bool:
        """Return whether the view has never been loaded."""

    @abstractmethod
    def _load(self) -> None:
        """Load the view without a `with` block."""

    def _open_until_dropped(self, open_view: Work[None], close_view: Work[None]) -> None:
        thread = self._thread
        thread.run(open_view)
        process, post, closing = thread.process, thread.post, thread.call(close_view)

        def close() -> None:
            if process == current_process():
                post(closing.begin)

        weakref.finalize(self, close).atexit = False

    def _state(self) -> Self:
        holder = self._reopened()
        if holder._is_new():
            holder = self._activate()
            holder._load()
        return holder

    def _reopened(self) -> Self:
        holder: Self = self if self._active is None else self._active
        process = current_process()
        if holder._thread.process == process or self._remake is None or not holder._is_open():
            return holder
        copy = self._remake().__enter__()
        self._active = self._copies.setdefault(process, copy)
        if self._active is not copy:  # another thread was faster
            copy.__exit__(None, None, None)
        return self._holder()

    def _local(self) -> Self:
        self._state()  # loads the view if necessary
        return super()._local()

    def _activate(self) -> Self:
        # This bypasses `_local`, because an interrupted `with` statement must undo its own load.
        self._reopened()
        local = super()._local()
        if local is not self:
            self._active = local
        return local

    def _release_inherited(self) -> bool:
        is_inherited = self._thread.process != current_process()
        if is_inherited:
            self._mark_closed()
        return is_inherited
