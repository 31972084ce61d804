"""A watch whose events have decoded values."""

from collections.abc import AsyncIterator, Iterator
from functools import partial
from types import TracebackType
from typing import Self

from kvorum._blocking import BlockingContext, BlockingIterator, attribute, releasing
from kvorum._interrupts import ResumableMap
from kvorum._io.loop_thread import LoopThread
from kvorum._kv.watch import BlockingWatch, Watch
from kvorum._typed.values import Codec, TypedEvent, converted
from kvorum._types import Duration


class TypedWatch[T]:
    """A `Watch` that delivers each change as a `TypedEvent`, whose value is decoded by a codec.

    Created by `TypedClient.watch`; do not construct it directly.
    """

    def __init__(self, watch: Watch, codec: Codec[T]) -> None:
        self._watch = watch
        self._codec = codec

    async def __aenter__(self) -> Self:
        await self._watch.__aenter__()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> TypedEvent[T]:
        return TypedEvent(await anext(self._watch), self._codec)

    async def close(self) -> None:
        """Close the watch and end any iteration over it. Idempotent.

        Example::

            await kv.typed(JSON).watch("config").close()
        """
        await self._watch.close()

    async def next(self, timeout: Duration | None = None) -> TypedEvent[T] | None:
        """Return the next event, or None if none arrives in time.

        Args:
            timeout: The time to wait in seconds; 0 does not wait, and None waits forever.

        Example::

            async with kv.typed(JSON).watch("size") as watch:
                await kv.put("size", "3")
                assert (await watch.next(timeout=10)).value == 3
        """
        event = await self._watch.next(timeout)
        return None if event is None else TypedEvent(event, self._codec)

    async def present(self) -> AsyncIterator[TypedEvent[T]]:
        """Iterate over the keys that exist when the watch starts, as `"put"` events in key order.

        Example::

            await kv.put("size", "3")
            async with kv.typed(JSON).watch("size") as watch:
                assert [event.value async for event in watch.present()] == [3]
        """
        async for event in self._watch.present():
            yield TypedEvent(event, self._codec)

    @property
    def places(self) -> dict[int, int]:
        """The revision at which to resume, by partition number. Pass it as `from_revision`."""
        return self._watch.places

    @property
    def stale_for(self) -> float:
        """The seconds without a message from a serving node, like `Watch.stale_for`."""
        return self._watch.stale_for


class BlockingTypedWatch[T](BlockingContext[TypedWatch[T]]):
    """Blocking version of `TypedWatch`, with the same methods and properties.

    Created by `BlockingTypedClient.watch`; do not construct it directly.
    """

    def __init__(self, original: TypedWatch[T], thread: LoopThread) -> None:
        super().__init__(original, thread)
        self._events = BlockingWatch(original._watch, thread)
        self._convert = partial(TypedEvent, codec=original._codec)
        self._typed_events: ResumableMap[TypedEvent[T]] = ResumableMap(self._convert, self._events)

    close = releasing(TypedWatch[T].close)
    places = attribute(TypedWatch[T].places)
    stale_for = attribute(TypedWatch[T].stale_for)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> TypedEvent[T]:
        return self._typed_events.next_from(self._events)

    def next(self, timeout: Duration | None = None) -> TypedEvent[T] | None:
        """Return the next event, or None if none arrives in time.

        Args:
            timeout: The time to wait in seconds; 0 does not wait, and None waits forever.

        Example::

            with kv.typed(JSON).watch("size") as watch:
                kv.put("size", "3")
                assert watch.next(timeout=10).value == 3
        """
        # The read is lazy, so that no signal can arrive before `next_from` has the event.
        events = filter(None, map(self._events.next, [timeout]))
        try:
            return self._typed_events.next_from(events)
        except StopIteration:
            return None

    def present(self) -> Iterator[TypedEvent[T]]:
        """Iterate over the keys that exist when the watch starts, as `"put"` events in key order.

        Example::

            kv.put("size", "3")
            with kv.typed(JSON).watch("size") as watch:
                assert [event.value for event in watch.present()] == [3]
        """
        events = converted(self._original._watch.present(), self._convert)
        return BlockingIterator(events, self._thread)
