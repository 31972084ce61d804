"""Use a lock as a function decorator, and reject functions whose body would run without it."""

import functools
import inspect
from collections.abc import Callable
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncContextDecorator,
    ContextDecorator,
)
from typing import Any, cast


def decorate_async[F: Callable[..., Any]](
    lock: AbstractAsyncContextManager[object], function: F
) -> F:
    _check_function(function, is_async=True)

    @functools.wraps(function)
    async def call(*args: Any, **kwargs: Any) -> Any:
        async with lock:
            return _checked_result(function, await function(*args, **kwargs))

    return cast("F", call)


# `BlockingLock` and `BlockingLeadership` use this function as their `__call__` method.
def decorate_blocking[F: Callable[..., Any]](
    self: AbstractContextManager[object], function: F
) -> F:
    """Decorate a plain function, so that each call holds the lock."""
    _check_function(function, is_async=False)

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        with self:
            return _checked_result(function, function(*args, **kwargs))

    return cast("F", call)


def _check_function(function: Callable[..., Any], *, is_async: bool) -> None:
    name = _name_of(function)
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError(f"a lock cannot decorate the generator {name}; use a 'with' block in it")
    if is_async and not inspect.iscoroutinefunction(function):
        raise TypeError(
            f"{name} is a plain function; put the lock directly above an 'async def', or use a "
            "lock of kvorum.Client"
        )
    if not is_async and inspect.iscoroutinefunction(function):
        raise TypeError(
            f"{name} is an async function; decorate it with a lock of kvorum.AsyncClient"
        )


def _checked_result(function: Callable[..., Any], result: object) -> object:
    """Return `result`, unless it has a body that would start after the release.

    `_check_function` cannot detect this for a plain function that wraps an async one. Such a
    wrapper may return the coroutine, or it may run the coroutine, as asgiref's `async_to_sync`
    does.
    """
    if inspect.iscoroutine(result):
        result.close()  # avoids a warning that it was never awaited
        kind = "coroutine"
    elif isinstance(result, ContextDecorator | AsyncContextDecorator) and hasattr(result, "gen"):
        # Only the result of a `contextmanager` or `asynccontextmanager` function has `gen`.
        kind = "context manager"
    elif inspect.isasyncgen(result) or _is_unstarted_generator(result):
        kind = "generator"
    else:
        return result
    raise TypeError(
        f"{_name_of(function)} returned a {kind}, whose body would run after the lock is released; "
        "remove the lock decorator, and use a 'with' or 'async with' block in that body"
    )


def _is_unstarted_generator(result: object) -> bool:
    # A generator expression is an ordinary result: its iterable was evaluated under the lock.
    if not inspect.isgenerator(result) or result.gi_code.co_name == "<genexpr>":
        return False
    return inspect.getgeneratorstate(result) == inspect.GEN_CREATED


def _name_of(function: Callable[..., Any]) -> str:
    return getattr(function, "__qualname__", repr(function))
