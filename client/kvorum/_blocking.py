"""Derive blocking wrappers from async classes, such as `Client` from `AsyncClient`.

Each class has a single, async implementation. Its twin declares the same method and property
names. Most methods of a twin submit the original to the client's event loop
(see `_io.loop_thread`) and wait for the result. Signatures are derived from the original, and
`tests/unit/client/test_blocking.py` detects names that a twin lacks.

Some methods accept either an async object or its twin as an argument, for example a `Lock` or a
`BlockingLock`. They call `asynchronous` to get the async object. A callback that is passed to a
twin runs in the calling thread, not in the event loop.

A forked child never runs its parent's async objects, which another thread may have left half
updated. Instead, an inherited `Client`, or a twin from `factory`, repeats the call that created it,
and forwards its calls to that copy. Other twins, such as watches, raise `ClientClosed` in a child.
"""

import asyncio
import functools
import sys
import threading
import weakref
from abc import abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Iterator
from contextlib import AbstractAsyncContextManager, suppress
from copy import copy as shallow_copy
from types import TracebackType
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    Generic,
    ParamSpec,
    Protocol,
    Self,
    TypeVar,
    cast,
    overload,
)

from kvorum._core.scan import Paged
from kvorum._errors import ClientClosed, KvorumError
from kvorum._io.loop_thread import LoopCall, LoopThread, in_caller
from kvorum._io.owner import Owner
from kvorum._io.process import INHERITED, current_process
from kvorum._operations import as_seconds
from kvorum._types import Duration

A = TypeVar("A")
A_co = TypeVar("A_co", covariant=True)
B = TypeVar("B")
C_co = TypeVar("C_co", bound=AbstractAsyncContextManager[Any], covariant=True)
P = ParamSpec("P")
T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)
W = TypeVar("W")


class Blocking(Generic[A_co]):
    """The base class of twins."""

    _has_owner = False
    """Whether the object is a lock or leadership, which belongs to its caller (see `_io.owner`)."""

    def __init__(self, original: A_co, thread: LoopThread) -> None:
        self._original = original
        self._thread = thread
        self._remake: Callable[[], Any] | None = None
        """Creates a copy in a forked child. None if the object stays with its process."""
        self._copies: dict[int, Any] = {}
        """The copies, by process."""
        self._active: Any = None
        """The copy that was acquired or entered last, or None for this twin."""

    def __repr__(self) -> str:
        return f"<blocking {self._holder()._original!r}>"

    def _local(self) -> Self:
        """Return the twin that runs calls in this process."""
        process = current_process()
        if process == self._thread.process or self._remake is None or self._thread.is_closed:
            return self
        if process not in self._copies:
            self._copies.setdefault(process, self._remake())  # atomic across threads
        return cast("Self", self._copies[process])

    def _activate(self) -> Self:
        """Return the twin to acquire or enter, whose state replaces any inherited state."""
        local = self._local()
        if local is not self:
            self._active = local
        return local

    def _holder(self) -> Self:
        """Return the twin that was acquired or entered last, in this process or in its parent."""
        return self if self._active is None else cast("Self", self._active)

    def _state(self) -> Self:
        """Return the twin whose properties apply in this process."""
        return self._local()

    def _bind(
        self,
        method: Callable[..., T],
        args: Iterable[object],
        kwargs: dict[str, Any],
        *,
        acquires: bool = False,
    ) -> Callable[[], T]:
        """Return a call of the async object's `method`, for the event loop's thread. With
        `acquires`, record the caller as the owner of the lock.
        """
        call = functools.partial(method, self._original, *args, **kwargs)
        # Only the methods of locks and calls with `holding=` need to know their caller.
        if not self._has_owner and "holding" not in kwargs:
            return call
        # The loop's thread cannot see the caller's stack, and gets only a copy of its context.
        # The owner is recorded before the acquisition, so no signal can leave a hold unrecorded.
        owner = Owner()
        if acquires:
            owner.record()
        return functools.partial(owner.run, call)

    def _release_inherited(self) -> bool:
        """If this twin is a `Reopening` that a forked child inherited, close it and return True."""
        return False


def asynchronous(given: A | Blocking[A]) -> A:
    """Return the async object of a twin, and any other argument unchanged."""
    return given._state()._original if isinstance(given, Blocking) else given


# --- Methods ---

Method = Callable[Concatenate[Blocking[A], P], T]
Twin = Callable[[B, LoopThread], W]


def _for_loop(argument: object) -> object:
    """Wrap a callback so that it runs in the calling thread. Return other arguments unchanged."""
    # A lock, recognized by `fence`, is callable because it is a decorator, but is not a callback.
    if callable(argument) and not hasattr(type(argument), "fence"):
        return in_caller(argument)
    return argument


def _derived(
    method: Callable[..., Any],
    run: Callable[[Blocking[Any], Callable[[], Any]], Any],
    *,
    acquires: bool = False,
) -> Any:
    """Return a twin's version of `method`, with the same name, signature and docstring.

    The result calls `run(self, call)`, where `call` is `method` with all arguments bound.
    """

    def call(self: Blocking[Any], /, *args: Any, **kwargs: Any) -> Any:
        given = [_for_loop(value) for value in args]
        named = {key: _for_loop(value) for key, value in kwargs.items()}
        local = self._activate() if acquires else self._local()
        return run(local, local._bind(method, given, named, acquires=acquires))

    return functools.update_wrapper(call, method)


@overload
def blocking(method: Callable[Concatenate[A, P], Coroutine[Any, Any, T]]) -> Method[A, P, T]: ...
@overload
def blocking(
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, B]], twin: Twin[B, W]
) -> Method[A, P, W]: ...
def blocking(method: Callable[..., Any], twin: Twin[Any, Any] | None = None) -> Any:
    """Expose a coroutine method. If `twin` is given, wrap the result in that class."""

    def run(self: Blocking[Any], call: Callable[[], Any]) -> Any:
        result = self._thread.run(call)
        return result if twin is None else twin(result, self._thread)

    return _derived(method, run)


def acquiring(
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, T]],
    release: Callable[[A], Coroutine[Any, Any, object]],
) -> Method[A, P, T]:
    """Expose a coroutine method that acquires a resource, such as a lock.

    If an interrupt arrives after the acquisition, `release` is called so that the resource does not
    leak. If `method` returned False, nothing was acquired, so `release` is not called.
    """

    def run(self: Blocking[A], call: Callable[[], Any]) -> Any:
        return self._thread.run(call, functools.partial(release, self._original))

    derived: Method[A, P, T] = _derived(method, run, acquires=True)
    return derived


def releasing(method: Callable[Concatenate[A, P], Coroutine[Any, Any, T]]) -> Method[A, P, T]:
    """Expose a coroutine method that releases a resource, such as a lock.

    After an interrupt, the call still waits for the release to finish. A second interrupt ends that
    wait.
    """

    def call(self: Blocking[A], /, *args: P.args, **kwargs: P.kwargs) -> T:
        pending = None
        # Call no function before `try`, because a signal handler can raise after any call.
        if self._active is not None:
            self = self._active
        try:
            if self._release_inherited():
                return cast("T", None)
            pending = self._thread.call(self._bind(method, args, kwargs))
            # A finalizer in the loop's thread or at interpreter exit cannot wait.
            if self._thread.is_current or sys.is_finalizing():
                self._thread.post(pending.begin)
                return cast("T", None)
            self._thread.wait(pending)
            return pending.answer()
        except BaseException as failure:
            # An interrupt can arrive before the release was created or posted, so do both here.
            if pending is None:
                pending = self._thread.call(self._bind(method, args, kwargs))
            # The loop of a closing client could still commit a transaction after `ClientClosed`.
            if not (pending.is_over or self._thread.is_closed):
                try:
                    # Post first, because a second signal can raise an exception after any call.
                    self._thread.posted.put(pending.interrupt_release)
                    with suppress(KvorumError, RuntimeError):  # `failure` is raised instead
                        self._thread.wait(pending)
                finally:
                    self._thread.wake()
            has_error = any(isinstance(given, BaseException) for given in args)
            # `__exit__` received the error of its `with` block, which is more informative than
            # ClientClosed. Returning None lets that error propagate.
            if has_error and isinstance(failure, ClientClosed):
                return cast("T", None)
            raise

    return functools.update_wrapper(call, method)


@overload
def plain(method: Callable[Concatenate[A, P], T]) -> Method[A, P, T]: ...
@overload
def plain(method: Callable[Concatenate[A, P], B], twin: Twin[B, W]) -> Method[A, P, W]: ...
def plain(method: Callable[..., Any], twin: Twin[Any, Any] | None = None) -> Any:
    """Expose a method that is not a coroutine, but must run in the event loop's thread."""

    def run(self: Blocking[Any], call: Callable[[], Any]) -> Any:
        async def awaited() -> Any:
            return call()

        result = self._thread.run(awaited)
        return result if twin is None else twin(result, self._thread)

    return _derived(method, run)


def direct(method: Callable[Concatenate[A, P], T]) -> Method[A, P, T]:
    """Expose a thread-safe `method` without I/O, which runs in the calling thread.

    A signal can arrive anywhere, so `method` must take effect in a single step.
    """
    derived: Method[A, P, T] = _derived(method, lambda self, call: self._thread.run_here(call))
    return derived


def factory(method: Callable[Concatenate[A, P], B], twin: Twin[B, W]) -> Method[A, P, W]:
    """Expose a `method` that only constructs an object. A forked child repeats the call."""

    def call(self: Blocking[A], /, *args: P.args, **kwargs: P.kwargs) -> W:
        def make() -> W:
            local = self._local()
            bound_method = functools.partial(method, local._original, *args, **kwargs)
            return twin(local._thread.run_here(bound_method), local._thread)

        made = make()
        cast("Blocking[B]", made)._remake = make
        return made

    return functools.update_wrapper(call, method)


def iterating(method: Callable[Concatenate[A, P], AsyncIterator[T]]) -> Method[A, P, Iterator[T]]:
    """Expose a method that returns an async iterator, as one that returns an ordinary iterator."""
    derived: Method[A, P, Iterator[T]] = _derived(
        method, lambda self, call: BlockingIterator(call(), self._thread)
    )
    return derived


class Attribute(Protocol[T_co]):
    """The static type of a twin's read-only property."""

    def __get__(self, twin: object, kind: type | None = None, /) -> T_co: ...


# `of` is annotated as a callable, because type checkers treat a property such as `Lock.token` as a
# function that takes a `Lock`.
@overload
def attribute(of: Callable[[A], T]) -> Attribute[T]: ...
@overload
def attribute(of: Callable[[A], B], twin: Twin[B, W]) -> Attribute[W]: ...
def attribute(of: Any, twin: Twin[Any, Any] | None = None) -> Any:
    """Expose the property `of`. If `twin` is given, wrap the value in that class.

    The getter must neither modify anything nor wait, because it runs in the application's thread.
    """

    def read(self: Blocking[Any]) -> Any:
        state = self._state()
        value = of.__get__(state._original)
        return value if twin is None else twin(value, state._thread)

    return property(read, doc=of.__doc__)


# --- Shared wrappers ---


class _Block:
    """The state of one `with` statement on a twin.

    It ensures that `__aexit__` runs exactly once, even if a signal interrupts the statement.
    """

    __slots__ = ("aexit", "dropped", "has_entered", "has_left", "process", "twin_id")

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

    def is_entering(self, twin: object) -> bool:
        """Return whether this block's statement is about to enter `twin`."""
        return self.twin_id == id(twin) and self.dropped is not None and not self.has_entered


_entering = threading.local()
"""Passes the thread's next `_Block` from `_Exit` to `BlockingContext.__enter__`."""


def _interrupted() -> tuple[type[BaseException], BaseException, None]:
    """Return the arguments for `__aexit__` after a signal interrupted `__enter__` or `__exit__`."""
    error = asyncio.CancelledError("interrupted by a signal")
    return type(error), error, None


async def _leave(
    original: AbstractAsyncContextManager[Any], block: _Block, *error: Any
) -> bool | None:
    if block.has_left:
        return None
    block.has_left = True
    block.dropped = None
    if block.process not in (None, current_process()):
        raise ClientClosed(INHERITED)
    aexit = block.aexit or original.__aexit__
    block.aexit = None  # `_entering` must not keep the async object alive
    return await aexit(*error)


async def _leave_without_with(
    original: AbstractAsyncContextManager[Any], *error: Any
) -> bool | None:
    return await original.__aexit__(*error)


_exit = releasing(_leave)
_exit_without_with = releasing(_leave_without_with)


class _Exit:
    """A descriptor that provides an interrupt-safe `__exit__` for blocking context managers.

    A signal handler can raise an exception, such as `KeyboardInterrupt`, before the first line of
    `__exit__` runs. With an ordinary method, a resource such as a lock would then never be
    released.
    """

    def __get__(self, twin: Blocking[Any] | None, kind: type) -> Callable[..., bool | None]:
        if twin is None:  # looked up on the class, as `ExitStack` does
            return _exit_without_with
        # A `with` statement looks up `__exit__`, which runs this code, just before `__enter__`.
        block = _entering.block = _Block(twin)

        def dropped(_: object) -> None:
            block.dropped = None
            if block.has_entered:
                _exit(twin, block, *_interrupted())

        # Each `with` statement gets its own `leave`, and holds it until the statement ends. Python
        # then frees `leave` and calls `dropped`, which exits the block if `leave` has not done so.
        leave = functools.partial(_exit, twin, block)
        block.dropped = weakref.ref(leave, dropped)
        return leave


class BlockingContext(Blocking[C_co]):
    """The twin of an async context manager."""

    def _state(self) -> Self:
        # In a forked child, an inherited lock reports that it is lost, and keeps its token.
        return self._holder()

    def _target(self, entered: Any, thread: LoopThread) -> Self:
        """Return the twin of `entered`, which is the result of `__aenter__`."""
        return self

    def __enter__(self) -> Self:
        block = getattr(_entering, "block", None)
        if block is None or not block.is_entering(self):
            block = _Block(self)  # entered without a `with` statement

        local = self._activate()

        def leave() -> Coroutine[Any, Any, bool | None]:
            return _leave(local._original, block, *_interrupted())

        async def enter(original: AbstractAsyncContextManager[Any]) -> Self:
            # Like `async with`, look up the exit first: a transaction identifies its blocks by
            # that lookup. A `Reopening` twin may exit another async object after a fork.
            is_bound = block.dropped is not None and not isinstance(self, Reopening)
            aexit = original.__aexit__ if is_bound else None
            entered = await original.__aenter__()
            block.aexit = aexit
            return self._target(entered, local._thread)

        result = local._thread.run(local._bind(enter, (), {}, acquires=True), leave)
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


class Owned(BlockingContext[C_co]):
    """The base class of the twins of locks. The copy that a block returns equals its original."""

    _has_owner = True
    _source: Self | None = None
    """The twin that this one is a copy of."""

    def _target(self, entered: Any, thread: LoopThread) -> Self:
        twin = shallow_copy(self)  # keeps the attributes that the application has set
        Blocking.__init__(twin, entered, thread)
        twin._remake = self._remake
        twin._source = self._source or self
        return twin

    def __eq__(self, other: object) -> bool:
        # The async objects cannot be compared instead, because a forked child has its own.
        if not isinstance(other, Owned):
            return NotImplemented
        return self is other or self._source is other or other._source is self

    def __hash__(self) -> int:
        return id(self._source or self)


class Reopening(BlockingContext[C_co]):
    """The base class of the twins of views (see `_recipes.view`).

    In a forked child, an open view is entered again on first use.
    """

    @abstractmethod
    def _is_open(self) -> bool:
        """Return whether the view has been entered and not closed."""

    @abstractmethod
    def _mark_closed(self) -> None:
        """Mark the view as closed, without I/O."""

    def _state(self) -> Self:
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
        self._state()  # enters the view again in a forked child
        return super()._local()

    def _release_inherited(self) -> bool:
        is_inherited = self._thread.process != current_process()
        if is_inherited:
            self._mark_closed()
        return is_inherited


class BlockingEvent(Blocking[asyncio.Event]):
    """An event that threads can check or wait for.

    Returned by the `lost` property of blocking locks, leases and jobs; do not construct it
    directly.
    """

    def is_set(self) -> bool:
        """Check the event without blocking.

        Returns:
            Whether the event is set.

        Example::

            with kv.lock("nightly") as lock:
                assert not lock.lost.is_set()
        """
        return self._original.is_set()

    def wait(self, timeout: Duration | None = None) -> bool:
        """Wait until the event is set.

        Args:
            timeout: The time to wait in seconds; None waits forever.

        Returns:
            Whether the event is set.

        Example::

            with kv.lease() as lease:
                assert not lease.lost.wait(timeout=0.1)
        """

        async def wait() -> None:
            with suppress(TimeoutError):
                async with asyncio.timeout(None if timeout is None else as_seconds(timeout)):
                    await self._original.wait()

        if not self.is_set():
            self._thread.run(wait)
        return self.is_set()


class BlockingIterator(Iterator[T]):
    """The blocking wrapper for an async iterator.

    A `Paged` iterator, such as a key scan, is fetched one page at a time. Any other iterator is
    fetched one item at a time, because items fetched in advance could become outdated.
    """

    def __init__(self, original: AsyncIterator[T], thread: LoopThread) -> None:
        self._pending: dict[str, LoopCall[Iterable[T] | None]] = {}
        """Empty, or the pending request for the next page under the key "page".

        The request is kept after a `KeyboardInterrupt`, so that no items are lost if the iteration
        continues.
        """
        self._original: AsyncIterator[T] | None = original
        self._thread = thread
        self._items: Iterator[T] = iter(())

    def __next__(self) -> T:
        while True:
            items = self._items
            for item in items:  # no call before `return`: a signal could lose the item
                return item
            self._fetch_page(items)

    def _fetch_page(self, exhausted: Iterator[T]) -> None:
        """Fetch the page after `exhausted`. Several threads may wait for the same fetch."""
        original = self._original
        if original is None:
            raise StopIteration
        fetch = self._thread.call(functools.partial(_next_page, original))
        pending = self._pending.setdefault("page", fetch)  # atomic across threads
        if self._items is not exhausted:  # another thread has installed a page, so read that first
            return
        self._thread.wait(pending)
        page = pending.answer()
        if page is None:
            raise StopIteration
        items = iter(page)
        # Only the first waiting thread installs the page. There are no calls from here on, because
        # a signal could interrupt them and lose the page.
        if "page" in self._pending and self._pending["page"] is pending:
            self._items = items
            del self._pending["page"]

    def close(self) -> None:
        self._items = iter(())
        self._original = None
        self._cancel_fetch()

    def __del__(self) -> None:
        self._cancel_fetch()

    def _cancel_fetch(self) -> None:
        for pending in self._pending.values():
            if not pending.is_over:
                self._thread.post(pending.abandon)


async def _next_page(iterator: AsyncIterator[T]) -> Iterable[T] | None:
    if isinstance(iterator, Paged):
        async for page in iterator.pages:
            return cast("Iterable[T]", page)
    else:
        async for item in iterator:
            return (item,)
    return None
