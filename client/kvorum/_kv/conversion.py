"""Convert the items and events that a snapshot, watch, view or transaction returns.

Each of these classes is generic in its result, and has a function `_convert` that produces it. The
default is `unchanged`. `TypedClient` replaces it before the application receives the object.
"""

from collections.abc import AsyncIterator, Callable, Iterable
from typing import Any

from kvorum._core.scan import Paged
from kvorum._interrupts import ResumableMap


def unchanged(value: Any) -> Any:
    return value


def converted[T, R](convert: Callable[[T], R], value: T | None) -> R | None:
    return None if value is None else convert(value)


def converted_pages[T, R](convert: Callable[[T], R], pages: AsyncIterator[Iterable[T]]) -> Paged[R]:
    """Return an iterator over the converted items of `pages`."""

    async def with_conversion() -> AsyncIterator[Iterable[Any]]:
        async for page in pages:
            # Keep the page lazy, because a transaction validates every item that is consumed.
            yield ResumableMap(convert, page)

    return Paged[Any](pages if convert is unchanged else with_conversion())
