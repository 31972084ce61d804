"""Derive blocking wrappers from async classes, such as `Client` from `AsyncClient`.

Each class has a single, async implementation. Its blocking wrapper, called its twin, declares the
same method and property names. A method of the twin submits the original coroutine to the client's
event loop (see `_io.loop_thread`) and waits for the result. Signatures are derived from the
original, and `tests/unit/client/test_blocking.py` detects names that a twin lacks.

Some methods accept either an async object or its twin as an argument, for example a `Lock` or a
`BlockingLock`. They call `asynchronous` to get the async object. A callback that is passed to a
twin runs in the calling thread, not in the event loop.

A forked child never runs its parent's async objects, which another thread may have left half
updated. Instead, a twin repeats the call that created it, and forwards to that copy.
"""

import asyncio
import functools
import sys
import threading
import weakref
from abc import abstractmethod
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator
from contextlib import AbstractAsyncContextManager, suppress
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
    """Base class of the wrappers that give an async SDK object a blocking interface."""

    _has_owner = False
    """Whether the object is a lock, whose methods depend on the caller."""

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
        """Return a call of the async object's `method`, for the event loop's thread."""
        call = functools.partial(method, self._original, *args, **kwargs)
        if not self._has_owner and "holding" not in kwargs:
            return call
        # The loop's thread cannot see the caller's stack, and gets only a copy of its context.
        # Recording the owner first means that no signal can leave a hold unrecorded.
        owner = Owner()
        if acquires:
            owner.record()
        return functools.partial(owner.run, call)

    def _release_inherited(self) -> bool:
        """Release the object if it is inherited and that needs no call. Return whether it did."""
        return False


def asynchronous(given: A | Blocking[A]) -> A:
    """Unwrap a blocking SDK object and return its asyncio counterpart, such as the `Lock` of a
    `BlockingLock`. Return any other argument unchanged.
    """
    return given._state()._original if isinstance(given, Blocking) else given


# --- Methods ---

Method = Callable[Concatenate[Blocking[A], P], T]
Twin = Callable[[B, LoopThread], W]


def _for_loop(argument: object) -> object:
    # A lock is callable because it is a decorator, but it is not a callback.
    if callable(argument) and not hasattr(type(argument), "fence"):
        return in_caller(argument)
    return argument


def _derived(
    method: Callable[..., Any],
    run: Callable[[Blocking[Any], Callable[[], Any]], Any],
    *,
    acquires: bool = False,
) -> Any:
    """Wrap `method` of an asyncio class for use in a blocking class, such as `BlockingLock`.

    The new method has the name, signature and docstring of `method`. It calls `run(self, call)`,
    where `call` is `method` with all arguments bound. Any callback among the arguments runs in the
    application's thread, not in the event loop's thread.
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
    """Create a blocking version of the coroutine method `method`.

    If `method` returns an asyncio object, pass that object's blocking wrapper class as `twin`. The
    new method then returns an instance of `twin`.
    """

    def run(self: Blocking[Any], call: Callable[[], Any]) -> Any:
        answer = self._thread.run(call)
        return answer if twin is None else twin(answer, self._thread)

    return _derived(method, run)


def acquiring(
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, T]],
    release: Callable[[A], Coroutine[Any, Any, object]],
) -> Method[A, P, T]:
    """Create a blocking version of an async `method` that acquires a resource, such as a lock.

    If an interrupt such as Ctrl-C arrives after the acquisition, call `release` so that the
    resource does not leak. `release` is not called if `method` returned False, which means that it
    acquired nothing.
    """

    def run(self: Blocking[A], call: Callable[[], Any]) -> Any:
        return self._thread.run(call, functools.partial(release, self._original))

    derived: Method[A, P, T] = _derived(method, run, acquires=True)
    return derived


def releasing(method: Callable[Concatenate[A, P], Coroutine[Any, Any, T]]) -> Method[A, P, T]:
    """Create a blocking version of an async `method` that releases a resource, such as a lock.

    After an interrupt such as Ctrl-C, the blocking version still waits for the release to finish. A
    second interrupt ends that wait.
    """

    def call(self: Blocking[A], /, *args: P.args, **kwargs: P.kwargs) -> T:
        pending = None
        if self._active is not None:  # no call before `try`: a signal could interrupt it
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
            if pending is None:
                pending = self._thread.call(self._bind(method, args, kwargs))
            if not pending.is_over:
                try:
                    # must be the first call; see `LoopThread.run`
                    self._thread.posted.put(pending.begin)
                    with suppress(KvorumError, RuntimeError):  # the same error as above
                        self._thread.wait(pending)
                finally:
                    self._thread.wake()
            has_error = any(isinstance(given, BaseException) for given in args)
            # The error of the `with` block is more informative than ClientClosed.
            if has_error and isinstance(failure, ClientClosed):
                return cast("T", None)
            raise

    return functools.update_wrapper(call, method)


@overload
def plain(method: Callable[Concatenate[A, P], T]) -> Method[A, P, T]: ...
@overload
def plain(method: Callable[Concatenate[A, P], B], twin: Twin[B, W]) -> Method[A, P, W]: ...
def plain(method: Callable[..., Any], twin: Twin[Any, Any] | None = None) -> Any:
    """Expose an ordinary (non-async) method of an asyncio SDK class on that class's blocking
    wrapper.

    The wrapper calls `method` in the event loop's thread and waits for the result.
    """

    def run(self: Blocking[Any], call: Callable[[], Any]) -> Any:
        async def awaited() -> Any:
            return call()

        answer = self._thread.run(awaited)
        return answer if twin is None else twin(answer, self._thread)

    return _derived(method, run)


def direct(method: Callable[Concatenate[A, P], T]) -> Method[A, P, T]:
    """Expose a thread-safe `method` without I/O, which runs in the calling thread.

    A signal can interrupt it anywhere, so it must take effect in a single step.
    """
    derived: Method[A, P, T] = _derived(method, lambda self, call: self._thread.run_here(call))
    return derived


def factory(method: Callable[Concatenate[A, P], B], twin: Twin[B, W]) -> Method[A, P, W]:
    """Expose a `method` that only constructs an object, which also works in a forked child."""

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
    """Create a blocking version of `method`, which returns an async iterator. The blocking version
    returns an ordinary iterator over the same items.
    """
    derived: Method[A, P, Iterator[T]] = _derived(
        method, lambda self, call: BlockingIterator(call(), self._thread)
    )
    return derived


class Attribute(Protocol[T_co]):
    """A protocol for type checkers that describes a read-only property of a blocking wrapper. The
    type parameter is the type of the property's value.
    """

    def __get__(self, twin: object, kind: type | None = None, /) -> T_co: ...


# `of` is annotated as a callable, because type checkers treat a property such as `Lock.token` as a
# function that takes a `Lock`.
@overload
def attribute(of: Callable[[A], T]) -> Attribute[T]: ...
@overload
def attribute(of: Callable[[A], B], twin: Twin[B, W]) -> Attribute[W]: ...
def attribute(of: Any, twin: Twin[Any, Any] | None = None) -> Any:
    """Return a property for a class of the synchronous client API. The property reads its value
    from the async object that the class wraps.

    `of` is the property of the async class. Its getter must not modify anything or wait, because it
    runs in the application's thread.

    If the value also needs a synchronous wrapper, pass that wrapper's class as `twin`.
    """

    def read(self: Blocking[Any]) -> Any:
        state = self._state()
        value = of.__get__(state._original)
        return value if twin is None else twin(value, state._thread)

    return property(read, doc=of.__doc__)


# --- Shared wrappers ---


class _Block:
    """The state of one `with` statement in the synchronous client API: whether the statement has
    been entered, and whether it has been exited.

    The synchronous API implements `with` by running the `__aenter__` and `__aexit__` methods of an
    async context manager on a background thread. This state ensures that `__aexit__` runs exactly
    once, even if a signal such as Ctrl-C interrupts the statement.
    """

    __slots__ = ("dropped", "has_entered", "has_left", "process", "where")

    def __init__(self, where: object) -> None:
        self.where = id(where)
        self.process = None if isinstance(where, Reopening) else current_process()
        """The only process that may exit the block, if there is one."""
        self.has_entered = False
        self.has_left = False
        self.dropped: weakref.ref[Any] | None = None


_entering = threading.local()
"""Thread-local storage for the `with` statement that the thread is about to enter.

The `_Exit` descriptor stores a record of the statement here, and `BlockingContext.__enter__` reads
that record.
"""


def _interrupted() -> tuple[type[BaseException], BaseException, None]:
    """Return the `(type, exception, traceback)` arguments with which to call `__aexit__` after a
    signal has interrupted a blocking `__enter__` or `__exit__`. The exception is a
    `CancelledError`.
    """
    error = asyncio.CancelledError("interrupted by a signal")
    return type(error), error, None


async def _leave(
    original: AbstractAsyncContextManager[Any], block: _Block, *error: Any
) -> bool | None:
    if block.has_left:
        return None
    block.has_left, block.dropped = True, None
    if block.process not in (None, current_process()):
        raise ClientClosed(INHERITED)
    return await original.__aexit__(*error)


async def _leave_without_with(
    original: AbstractAsyncContextManager[Any], *error: Any
) -> bool | None:
    return await original.__aexit__(*error)


_exit, _exit_without_with = releasing(_leave), releasing(_leave_without_with)


class _Exit:
    """A descriptor that provides an interrupt-safe `__exit__` for blocking context managers.

    A signal handler can raise an exception, such as `KeyboardInterrupt`, before the first line of
    `__exit__` runs. With an ordinary method, a resource such as a lock would then never be
    released. This descriptor exits the context manager even in that case.
    """

    def __get__(self, twin: Blocking[Any] | None, kind: type) -> Callable[..., bool | None]:
        if twin is None:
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
    """The blocking wrapper for an async context manager."""

    def _state(self) -> Self:
        return self._holder()  # a hold of the parent counts as lost, and keeps its token

    def __enter__(self) -> Self:
        block = getattr(_entering, "block", None)
        if block is None or block.where != id(self):
            block = _Block(self)  # entered without a `with` statement

        local = self._activate()

        def leave() -> Coroutine[Any, Any, bool | None]:
            return local._original.__aexit__(*_interrupted())

        async def enter(original: AbstractAsyncContextManager[Any]) -> Self:
            entered = await original.__aenter__()
            if not self._has_owner or entered is original:
                return self
            twin = type(self)(entered, local._thread)  # a lock's copy for this block
            twin._remake = self._remake
            return twin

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
            """Exit the `with` block. This declaration is only for type checkers; a descriptor
            provides the method at run time.
            """

    else:
        __exit__ = _Exit()


class Reopening(BlockingContext[C_co]):
    """The base class of views. A forked child enters an open one again when it first uses it."""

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
        self._state()
        return super()._local()

    def _release_inherited(self) -> bool:
        if is_inherited := self._thread.process != current_process():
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
        """A dict that is either empty or maps "page" to the pending request for the next page.

        The request is kept after a `KeyboardInterrupt`, so that no items are lost if the iteration
        continues.
        """
        self._original: AsyncIterator[T] | None = original
        self._thread = thread
        self._items: Iterator[T] = iter(())

    def __next__(self) -> T:
        while True:
            for item in self._items:  # no call before `return`: a signal could lose the item
                return item
            self._fetch_page()

    def _fetch_page(self) -> None:
        """Fetch the next page of items from the wrapped async iterator.

        Several threads may wait for the same fetch.
        """
        original = self._original
        if original is None:
            raise StopIteration
        fetch = self._thread.call(functools.partial(_next_page, original))
        pending = self._pending.setdefault("page", fetch)  # atomic across threads
        self._thread.wait(pending)
        page = pending.answer()
        if page is None:
            raise StopIteration
        items = iter(page)
        # no calls here either, for the same reason
        if "page" in self._pending and self._pending["page"] is pending:
            self._items = items
            del self._pending["page"]

    def close(self) -> None:
        """Stop the iteration early."""
        self._items, self._original = iter(()), None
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
