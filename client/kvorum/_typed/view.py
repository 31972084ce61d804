"""`TypedView`: an automatically updated local cache of a key range, with decoded values."""

from collections.abc import AsyncIterator, ItemsView, Iterator, KeysView, ValuesView
from types import TracebackType
from typing import Self

from kvorum._blocking import Reopening, attribute, blocking, iterating
from kvorum._kv.key_dict import KeyMapping
from kvorum._recipes.view import BlockingView, KeyWithItem, View
from kvorum._typed.values import Codec, TypedItem
from kvorum._types import Bytes, Duration, Item


class TypedView[T](KeyMapping[TypedItem[T]]):
    """A `View` that maps each key to a `TypedItem`, whose value is decoded by a codec.

    Created by `TypedClient.view`; do not construct it directly. Decoded values are cached, so
    readers share the decoded object and must not modify it. If a value does not decode, only
    reading its `value` raises `DecodeError`; the view continues to be updated.
    """

    def __init__(self, view: View, codec: Codec[T]) -> None:
        self._view = view
        self._codec = codec
        self._decoded: dict[bytes, TypedItem[T]] = {}

    async def __aenter__(self) -> Self:
        await self._view.__aenter__()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self._view.__aexit__(kind, error, traceback)

    def __getitem__(self, key: Bytes) -> TypedItem[T]:
        return self._typed(self._view[key])

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._view)

    def __len__(self) -> int:
        return len(self._view)

    def __repr__(self) -> str:
        return f"<TypedView of {self._view!r}>"

    def _typed(self, raw: Item) -> TypedItem[T]:
        item = self._decoded.get(raw.key)
        if item is None or item.raw is not raw:
            if len(self._decoded) > 2 * len(self._view):  # most entries are of deleted keys
                self._decoded = {}
            item = TypedItem(raw, self._codec)
            self._decoded[raw.key] = item
        return item

    def _snapshot(self) -> dict[bytes, TypedItem[T]]:
        items = self._view._readable_items().copy()  # the event loop's thread may change the view
        return {key: self._typed(raw) for key, raw in items.items()}

    @property
    def revision(self) -> int:
        """The revision up to which this view includes all changes. Each partition has its own
        revision; this is the lowest of them.
        """
        return self._view.revision

    @property
    def stale_for(self) -> float:
        """The seconds without a message from the cluster, like `View.stale_for`. A large value
        means that the view may be out of date.
        """
        return self._view.stale_for

    @property
    def reloads(self) -> int:
        """How often the view had to read all its keys again, because the cluster had compacted
        changes that the view had not received yet.
        """
        return self._view.reloads

    async def wait_for(
        self, revision: int | None = None, *, timeout: Duration | None = None
    ) -> None:
        """Wait until the view includes all changes up to a revision, like `View.wait_for`.

        Args:
            revision: The revision, which is allowed only if the view covers one partition. By
                default, wait for all writes that were acknowledged before the call.
            timeout: The deadline in seconds. Defaults to the view's `timeout`.

        Example::

            async with kv.typed(JSON).view(key="size") as view:
                await kv.put("size", "3")
                await view.wait_for()
                assert view["size"].value == 3
        """
        await self._view.wait_for(revision, timeout=timeout)

    def changes(self) -> AsyncIterator[int]:
        """Yield the view's revision, first immediately and then whenever the view has changed.

        Example::

            async with kv.typed(JSON).view(key="size") as view:
                await kv.put("size", "3")
                async for _ in view.changes():
                    if "size" in view:
                        break
        """
        return self._view.changes()


class BlockingTypedView[T](Reopening[TypedView[T]], KeyMapping[TypedItem[T]]):
    """Blocking version of `TypedView`, with the same methods and properties.

    Created by `BlockingTypedClient.view`; do not construct it directly. The view can change while a
    thread reads it, so iterate over `items()` or `values()`, which return consistent snapshots.
    """

    revision = attribute(TypedView[T].revision)
    stale_for = attribute(TypedView[T].stale_for)
    reloads = attribute(TypedView[T].reloads)
    wait_for = blocking(TypedView[T].wait_for)
    changes = iterating(TypedView[T].changes)

    def _is_open(self) -> bool:
        return self._original._view._follower is not None and not self._original._view._is_closed

    def _mark_closed(self) -> None:
        self._original._view._is_closed = True

    def _is_new(self) -> bool:
        return self._original._view._follower is None

    def _load(self) -> None:
        self._open_until_dropped(self._original._view._open, self._original._view._close)

    def __getitem__(self, key: Bytes) -> TypedItem[T]:
        # A key from `keys()` carries the item of that snapshot.
        if isinstance(key, KeyWithItem):
            return self._state()._original._typed(key.item)
        return self._state()._original[key]

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._state()._original)

    def __len__(self) -> int:
        return len(self._state()._original)

    def keys(self) -> KeysView[bytes]:
        """Return a snapshot of the keys in this view.

        For a key from this snapshot, `view[key]` returns the item as it was at the time of the
        snapshot. `dict(view)` is therefore consistent even if the view changes during the copy.

        Example::

            kv.put("size", "3")
            with kv.typed(JSON).view(key="size") as view:
                assert dict(view)[b"size"].value == 3
        """
        return BlockingView(self._state()._original._view, self._thread).keys()

    def items(self) -> ItemsView[bytes, TypedItem[T]]:
        """Return a snapshot of this view as `(key, TypedItem)` pairs.

        Example::

            kv.put("size", "3")
            with kv.typed(JSON).view(key="size") as view:
                assert [(key, item.value) for key, item in view.items()] == [(b"size", 3)]
        """
        return self._state()._original._snapshot().items()

    def values(self) -> ValuesView[TypedItem[T]]:
        """Return a snapshot of the `TypedItem` of every key in this view.

        Example::

            kv.put("size", "3")
            with kv.typed(JSON).view(key="size") as view:
                assert [item.value for item in view.values()] == [3]
        """
        return self._state()._original._snapshot().values()
