"""The blocking wrappers of async iterators."""

import functools
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from typing import Any, Concatenate, cast

from kvorum._blocking.wrappers import Method, derive
from kvorum._core.scan import Paged
from kvorum._errors import ClientClosed
from kvorum._io.loop_thread import LoopCall, LoopThread


def iterating[A, **P, T](
    method: Callable[Concatenate[A, P], AsyncIterator[T]],
    kind: type[BlockingIterator[Any]] | None = None,
) -> Method[A, P, Iterator[T]]:
    """Expose a method that returns an async iterator, as one that returns an ordinary iterator."""
    derived: Method[A, P, Iterator[T]] = derive(
        method, lambda self, call: (kind or BlockingIterator)(call(), self._thread, self)
    )
    return derived


class BlockingIterator[T](Iterator[T]):
    """The blocking wrapper for an async iterator.

    A `Paged` iterator, such as a key scan, is fetched one page at a time. Any other iterator is
    fetched one item at a time, because items fetched in advance could become outdated.
    """

    def __init__(
        self, original: AsyncIterator[T], thread: LoopThread, source: object = None
    ) -> None:
        self._source = source
        """Keeps alive the twin that is iterated, because a view closes when it is dropped."""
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


class UntilClosed[T](BlockingIterator[T]):
    """An endless iterator that ends without an error if it or its client is closed meanwhile."""

    def __init__(self, original: AsyncIterator[T], thread: LoopThread, source: object) -> None:
        super().__init__(original, thread, source)
        thread.check_open()

    def _fetch_page(self, exhausted: Iterator[T]) -> None:
        try:
            super()._fetch_page(exhausted)
        except ClientClosed:
            if self._thread.is_closed or self._original is None:
                raise StopIteration from None
            raise


async def _next_page[T](iterator: AsyncIterator[T]) -> Iterable[T] | None:
    if isinstance(iterator, Paged):
        async for page in iterator.pages:
            return cast("Iterable[T]", page)
    else:
        async for item in iterator:
            return (item,)
    return None
