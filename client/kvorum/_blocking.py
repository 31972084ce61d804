"""How objects of the client library lose their ``await``: ``Client`` is derived from
``AsyncClient``, BlockingLock from Lock.

Each asynchronous object has one implementation. Its *twin* for threads is a list of the same names;
a method of it hands the coroutine of its namesake to the client's loop (``_io.loop_thread``) and
waits. The type of the twin follows from that of the original, parameters included.
``tests/unit/client/test_blocking.py`` finds what is missing.

A parameter that takes such an object is typed ``Lease | Blocking[Lease]`` and read with
:func:`asynchronous`. A function given as an argument runs in the thread that waits.
"""

import asyncio
import functools
import sys
import threading
import weakref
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

A = TypeVar("A")
A_co = TypeVar("A_co", covariant=True)
B = TypeVar("B")
C_co = TypeVar("C_co", bound=AbstractAsyncContextManager[Any], covariant=True)
P = ParamSpec("P")
T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)
W = TypeVar("W")


class Blocking(Generic[A_co]):
    """The twin without ``await`` of an object of the SDK: the same names, for threads."""

    def __init__(self, original: A_co, thread: LoopThread) -> None:
        self._original = original
        self._thread = thread

    def __repr__(self) -> str:
        return f"<blocking {self._original!r}>"


def asynchronous(given: A | Blocking[A]) -> A:
    """The object itself, whether it or its twin was given."""
    return given._original if isinstance(given, Blocking) else given


# --- Methods ---

Method = Callable[Concatenate[Blocking[A], P], T]
Twin = Callable[[B, LoopThread], W]


def _derived(
    method: Callable[..., Any], run: Callable[[Blocking[Any], Callable[[], Any]], Any]
) -> Any:
    """A method of twins that has something run, which calls its namesake."""

    def call(self: Blocking[Any], /, *args: Any, **kwargs: Any) -> Any:
        given = [in_caller(value) if callable(value) else value for value in args]
        named = {
            key: in_caller(value) if callable(value) else value for key, value in kwargs.items()
        }
        return run(self, functools.partial(method, self._original, *given, **named))

    return functools.update_wrapper(call, method)


@overload
def blocking(method: Callable[Concatenate[A, P], Coroutine[Any, Any, T]]) -> Method[A, P, T]: ...
@overload
def blocking(
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, B]], twin: Twin[B, W]
) -> Method[A, P, W]: ...
def blocking(method: Callable[..., Any], twin: Twin[Any, Any] | None = None) -> Any:
    """The blocking form of a coroutine method."""

    def run(self: Blocking[Any], call: Callable[[], Any]) -> Any:
        answer = self._thread.run(call)
        return answer if twin is None else twin(answer, self._thread)

    return _derived(method, run)


def taking(
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, T]],
    give_back: Callable[[A], Coroutine[Any, Any, object]],
) -> Method[A, P, T]:
    """The blocking form of a coroutine method that takes something, unless it answers False."""

    def run(self: Blocking[A], call: Callable[[], Any]) -> Any:
        return self._thread.run(call, functools.partial(give_back, self._original))

    derived: Method[A, P, T] = _derived(method, run)
    return derived


def giving(method: Callable[Concatenate[A, P], Coroutine[Any, Any, T]]) -> Method[A, P, T]:
    """The blocking form of a coroutine method that gives something back.

    An interrupt waits for it and never cancels it; a second one does not wait. Nobody can wait when
    Python gives back what it has found unused in the thread of the loop, or while it ends.

    The error of a body, given to its exit, says more than that the client was closed meanwhile.
    """

    def call(self: Blocking[A], /, *args: P.args, **kwargs: P.kwargs) -> T:
        asked = None
        try:
            asked = self._thread.call(functools.partial(method, self._original, *args, **kwargs))
            if self._thread.is_current or sys.is_finalizing():
                self._thread.post(asked.begin)
                return cast("T", None)
            self._thread.wait(asked)
            return asked.answer()
        except BaseException as failure:
            if asked is None:
                give = functools.partial(method, self._original, *args, **kwargs)
                asked = self._thread.call(give)
            if not asked.is_over:
                try:
                    self._thread.posted.put(asked.begin)  # the first call: see ``run``
                    with suppress(KvorumError, RuntimeError):  # it was refused, and is so once more
                        self._thread.wait(asked)
                finally:
                    self._thread.wake()
            has_error = any(isinstance(given, BaseException) for given in args)
            if has_error and isinstance(failure, ClientClosed):
                return cast("T", None)
            raise

    return functools.update_wrapper(call, method)


@overload
def plain(method: Callable[Concatenate[A, P], T]) -> Method[A, P, T]: ...
@overload
def plain(method: Callable[Concatenate[A, P], B], twin: Twin[B, W]) -> Method[A, P, W]: ...
def plain(method: Callable[..., Any], twin: Twin[Any, Any] | None = None) -> Any:
    """The form for threads of a method that is no coroutine; it runs in the loop all the same."""

    def run(self: Blocking[Any], call: Callable[[], Any]) -> Any:
        async def awaited() -> Any:
            return call()

        answer = self._thread.run(awaited)
        return answer if twin is None else twin(answer, self._thread)

    return _derived(method, run)


def iterating(method: Callable[Concatenate[A, P], AsyncIterator[T]]) -> Method[A, P, Iterator[T]]:
    """The blocking form of a method that answers an async iterator."""
    derived: Method[A, P, Iterator[T]] = _derived(
        method, lambda self, call: BlockingIterator(call(), self._thread)
    )
    return derived


class Attribute(Protocol[T_co]):
    """What a type checker sees of a property that was made by :func:`attribute`."""

    def __get__(self, twin: object, kind: type | None = None, /) -> T_co: ...


@overload
def attribute(of: Callable[[A], T]) -> Attribute[T]: ...
@overload
def attribute(of: Callable[[A], B], twin: Twin[B, W]) -> Attribute[W]: ...
def attribute(of: Any, twin: Twin[Any, Any] | None = None) -> Any:
    """The same property of the twin; to type checkers ``Lock.token`` is a function of a Lock.

    It is read in the thread of the caller, so a property only looks at its object and never waits.
    """

    def read(self: Blocking[Any]) -> Any:
        value = of.__get__(self._original)
        return value if twin is None else twin(value, self._thread)

    return property(read, doc=of.__doc__)


# --- Common twins ---


class _Stay:
    """One body of a ``with``, from the lookup of ``__exit__`` on."""

    __slots__ = ("dropped", "has_entered", "has_left", "where")

    def __init__(self, where: object) -> None:
        self.where = id(where)
        self.has_entered = False
        self.has_left = False
        self.dropped: weakref.ref[Any] | None = None


_begun = threading.local()
"""The ``stay`` whose ``with`` this thread has begun last."""


def _interrupted() -> tuple[type[BaseException], BaseException, None]:
    """The error of a body that a signal has ended before it could begin, or leave."""
    error = asyncio.CancelledError("interrupted by a signal")
    return type(error), error, None


async def _leave(
    original: AbstractAsyncContextManager[Any], stay: _Stay, *error: Any
) -> bool | None:
    if stay.has_left:
        return None
    stay.has_left, stay.dropped = True, None
    return await original.__aexit__(*error)


async def _leave_without_with(
    original: AbstractAsyncContextManager[Any], *error: Any
) -> bool | None:
    return await original.__aexit__(*error)


_exit, _exit_without_with = giving(_leave), giving(_leave_without_with)


class _Exit:
    """The ``__exit__`` of a twin.

    ``with`` looks it up before it enters, calls it after the body, and drops it. When a signal
    handler raises at the first instructions of that call, nothing of it has run: then it is called
    once more when it is dropped.
    """

    def __get__(self, twin: Blocking[Any] | None, kind: type) -> Callable[..., bool | None]:
        if twin is None:
            return _exit_without_with
        stay = _begun.stay = _Stay(twin)

        def dropped(_: object) -> None:
            stay.dropped = None
            if stay.has_entered:
                _exit(twin, stay, *_interrupted())

        leave = functools.partial(_exit, twin, stay)
        stay.dropped = weakref.ref(leave, dropped)
        return leave


class BlockingContext(Blocking[C_co]):
    """A twin for ``with``, of an object that answers itself to ``async with``."""

    def __enter__(self) -> Self:
        stay = getattr(_begun, "stay", None)
        if stay is None or stay.where != id(self):
            stay = _Stay(self)  # entered without ``with``

        def leave() -> Coroutine[Any, Any, bool | None]:
            return self._original.__aexit__(*_interrupted())

        self._thread.run(self._original.__aenter__, leave)
        stay.has_entered = True  # and no call from here on: it could be interrupted
        return self

    if TYPE_CHECKING:

        def __exit__(
            self,
            kind: type[BaseException] | None,
            error: BaseException | None,
            traceback: TracebackType | None,
        ) -> bool | None:
            """What a type checker sees of the line below."""

    else:
        __exit__ = _Exit()


class BlockingEvent(Blocking[asyncio.Event]):
    """Something that happens once, for threads to look at or to wait for."""

    __module__ = "kvorum"

    def is_set(self) -> bool:
        """Whether it has happened; costs nothing."""
        return self._original.is_set()

    def wait(self, timeout: float | None = None) -> bool:
        """Waits, for so many seconds at most, and answers whether it has happened."""

        async def wait() -> None:
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout):
                    await self._original.wait()

        if not self.is_set():
            self._thread.run(wait)
        return self.is_set()


class BlockingIterator(Iterator[T]):
    """What an async iterator brings, for threads.

    The loop hands over whole pages of a ``Paged`` one. Others tell how things are now: one item at
    a time, so that it is now when the thread wants it.
    """

    def __init__(self, original: AsyncIterator[T], thread: LoopThread) -> None:
        self._asked: dict[str, LoopCall[Iterable[T] | None]] = {}
        """The next page. Stays when its reader is interrupted: the answer is for the next one."""
        self._original: AsyncIterator[T] | None = original
        self._thread = thread
        self._items: Iterator[T] = iter(())

    def __next__(self) -> T:
        while True:
            for item in self._items:  # and no call between: a signal could take the item away
                return item
            self._turn_page()

    def _turn_page(self) -> None:
        """Several threads may wait for the same page."""
        original = self._original
        if original is None:
            raise StopIteration
        question = self._thread.call(functools.partial(_next_page, original))
        asked = self._asked.setdefault("page", question)  # one step, for all threads
        self._thread.wait(asked)
        page = asked.answer()
        if page is None:
            raise StopIteration
        items = iter(page)
        if "page" in self._asked and self._asked["page"] is asked:  # again without a call between
            self._items = items
            del self._asked["page"]

    def close(self) -> None:
        """Ends the iteration early."""
        self._items, self._original = iter(()), None
        self._ask_no_more()

    def __del__(self) -> None:
        self._ask_no_more()

    def _ask_no_more(self) -> None:
        for asked in self._asked.values():
            if not asked.is_over:
                self._thread.post(asked.abandon)


async def _next_page(iterator: AsyncIterator[T]) -> Iterable[T] | None:
    if isinstance(iterator, Paged):
        async for page in iterator.pages:
            return cast("Iterable[T]", page)
    else:
        async for item in iterator:
            return (item,)
    return None
