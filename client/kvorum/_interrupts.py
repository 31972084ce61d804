"""Distinguish interrupts from ordinary errors, and keep locks and iterators usable after one.

The time limits of Celery and RQ are plain exceptions that a signal handler raises once. The SDK
must neither retry after an interrupt nor replace it, because the application would never see it.
"""

import inspect
import signal
from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise
from traceback import walk_tb
from types import FrameType
from typing import Any


class ResumableMap[T](Iterator[T]):
    """Like `map`, but if `function` raises, the next call retries the same item.

    After an interrupt, `map` would skip that item, and a generator would skip all remaining ones.
    """

    def __init__(self, function: Callable[[Any], T], items: Iterable[object]) -> None:
        self._function = function
        self._items = iter(items)
        self._unread: list[object] = []

    def __next__(self) -> T:
        # There are no calls outside `try`, because a signal handler can raise after any call.
        items: Iterable[object] = self._items
        if self._unread:
            items = self._unread[:1]
            del self._unread[:1]
        for item in items:
            try:
                return self._function(item)
            except BaseException:
                self._unread.append(item)
                raise
        raise StopIteration


def acquire_into(acquired: list[bool], acquire: Callable[[bool], bool]) -> None:
    """Call a thread lock's `acquire`, and append to `acquired` before a signal handler can run.

    `with lock:` is not safe in Python 3.14, which can run a handler between the acquisition and the
    block. If that handler raises, the lock is never released.
    """
    acquired.extend(map(acquire, [True]))  # no bytecode runs between the two steps


def is_interrupt(error: BaseException) -> bool:
    """Return whether `error` is an interrupt, or was raised while handling one."""
    if not isinstance(error, Exception):
        return True
    related: list[BaseException] = [error]
    seen: set[int] = set()
    while related:
        current = related.pop()
        if id(current) in seen:  # a member of a group can have the group as its context
            continue
        seen.add(id(current))
        frames = [frame for frame, _ in walk_tb(current.__traceback__)]
        # Skip the first frame, which has caught the exception. A signal handler that catches an
        # error of its own has not been interrupted.
        if _has_signal_handler(frames[1:]):
            return True
        if isinstance(current, ExceptionGroup):
            related += current.exceptions
        # Follow only the earlier errors that were caught in `frames`. If an outer frame has caught
        # an interrupt, the application has seen it, and the failed code was only cleaning up.
        for earlier in (current.__context__, current.__cause__):
            if earlier is None or earlier.__traceback__ is None:
                continue
            if earlier.__traceback__.tb_frame in frames:
                related.append(earlier)
    return False


def is_from_signal_handler(error: BaseException) -> bool:
    """Return whether a signal handler has raised `error` itself."""
    return _has_signal_handler([frame for frame, _ in walk_tb(error.__traceback__)])


def _has_signal_handler(frames: list[FrameType]) -> bool:
    handlers = map(signal.getsignal, signal.valid_signals())
    codes = [getattr(handler, "__code__", None) for handler in handlers if callable(handler)]
    # A decorator's `wrapper(*args)` shares its code with functions that are not handlers.
    installed = [code for code in codes if code and not code.co_flags & inspect.CO_VARARGS]
    # The arguments also identify a handler that is wrapped, or is no longer installed.
    return any(frame.f_code in installed or _has_signal_arguments(frame) for frame in frames)


def _has_signal_arguments(frame: FrameType) -> bool:
    """Return whether the function of `frame` received a signal number and a frame."""
    names, rest, _, variables = inspect.getargvalues(frame)
    arguments = [variables.get(name) for name in names]
    if rest is not None and type(variables.get(rest)) is tuple:
        arguments += variables[rest]
    # `isinstance` would evaluate a lazy object of the application, such as Django's `request.user`.
    return (int, FrameType) in pairwise(map(type, arguments))
