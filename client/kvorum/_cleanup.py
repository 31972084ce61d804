"""Context managers that enclose the application's code, and only clean up afterwards.

`contextlib.contextmanager` assigns to the `__traceback__` of an exception that passes through it.
That fails for a frozen dataclass, so the application would get another exception than its own.
These decorators close the generator instead, which must therefore clean up in a `finally` clause.
"""

import functools
from collections.abc import AsyncGenerator, Callable, Generator
from contextlib import AbstractAsyncContextManager, AbstractContextManager


class _Cleanup[T](AbstractContextManager[T, None]):
    def __init__(self, generator: Generator[T]) -> None:
        self._generator = generator

    def __enter__(self) -> T:
        return next(self._generator)

    def __exit__(self, *error: object) -> None:
        self._generator.close()


class _AsyncCleanup[T](AbstractAsyncContextManager[T, None]):
    def __init__(self, generator: AsyncGenerator[T]) -> None:
        self._generator = generator

    async def __aenter__(self) -> T:
        return await anext(self._generator)

    async def __aexit__(self, *error: object) -> None:
        await self._generator.aclose()


def cleanup_manager[**P, T](
    function: Callable[P, Generator[T]],
) -> Callable[P, AbstractContextManager[T, None]]:
    @functools.wraps(function)
    def create(*args: P.args, **kwargs: P.kwargs) -> AbstractContextManager[T, None]:
        return _Cleanup(function(*args, **kwargs))

    return create


def async_cleanup_manager[**P, T](
    function: Callable[P, AsyncGenerator[T]],
) -> Callable[P, AbstractAsyncContextManager[T, None]]:
    @functools.wraps(function)
    def create(*args: P.args, **kwargs: P.kwargs) -> AbstractAsyncContextManager[T, None]:
        return _AsyncCleanup(function(*args, **kwargs))

    return create
