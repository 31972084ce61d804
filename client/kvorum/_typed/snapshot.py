"""A snapshot whose values a codec converts."""

from collections.abc import AsyncIterator, Iterable

from kvorum._blocking import Blocking, blocking, iterating
from kvorum._kv.key_dict import KeyDict
from kvorum._kv.ranges.snapshot import Snapshot
from kvorum._typed.values import Codec, TypedItem, typed_item, typed_items
from kvorum._types import Bytes, Duration


class TypedSnapshot[T]:
    """A `Snapshot` that returns application objects.

    Created by `TypedClient.snapshot`; do not construct it directly. Each method has the arguments
    and errors of the `Snapshot` method of the same name.
    """

    def __init__(self, snapshot: Snapshot, codec: Codec[T]) -> None:
        self._snapshot = snapshot
        self._codec = codec

    async def get(self, key: Bytes, *, timeout: Duration | None = None) -> TypedItem[T] | None:
        """Read one key.

        Returns:
            The item, or None if the key was absent.

        Example::

            await kv.put("size", "3")
            snapshot = await kv.typed(JSON).snapshot()
            assert (await snapshot.get("size")).value == 3
        """
        return typed_item(await self._snapshot.get(key, timeout=timeout), self._codec)

    async def get_many(
        self, keys: Iterable[Bytes], *, timeout: Duration | None = None
    ) -> KeyDict[TypedItem[T] | None]:
        """Read many keys concurrently.

        Returns:
            The item for each key, or None for an absent key.

        Example::

            await kv.put("size", "3")
            snapshot = await kv.typed(JSON).snapshot()
            assert (await snapshot.get_many(["size", "color"]))["size"].value == 3
        """
        items = await self._snapshot.get_many(keys, timeout=timeout)
        return KeyDict((key, typed_item(item, self._codec)) for key, item in items.items())

    def scan(
        self,
        first: Bytes | None = None,
        /,
        end: Bytes | None = None,
        *,
        start: Bytes | None = None,
        prefix: Bytes | None = None,
        match: Bytes | None = None,
        limit: int = 0,
        reverse: bool = False,
        page_size: int = 1000,
        timeout: Duration | None = None,
    ) -> AsyncIterator[TypedItem[T]]:
        """Iterate over the items of a range in key order.

        Example::

            await kv.put_many({"age/ada": "36", "age/grace": "85"})
            ages = await kv.typed(JSON).snapshot(prefix="age/")
            assert [item.value async for item in ages.scan()] == [36, 85]
        """
        items = self._snapshot.scan(
            first,
            end,
            start=start,
            prefix=prefix,
            match=match,
            limit=limit,
            reverse=reverse,
            page_size=page_size,
            timeout=timeout,
        )
        return typed_items(items, self._codec)

    async def count(
        self,
        first: Bytes | None = None,
        /,
        end: Bytes | None = None,
        *,
        start: Bytes | None = None,
        prefix: Bytes | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Count the keys in a range.

        Returns:
            The number of keys.

        Example::

            await kv.put("size", "3")
            assert await (await kv.typed(JSON).snapshot()).count() == 1
        """
        return await self._snapshot.count(first, end, start=start, prefix=prefix, timeout=timeout)


class BlockingTypedSnapshot[T](Blocking[TypedSnapshot[T]]):
    """Blocking version of `TypedSnapshot`, with the same methods.

    Created by `BlockingTypedClient.snapshot`; do not construct it directly.
    """

    get = blocking(TypedSnapshot[T].get)
    get_many = blocking(TypedSnapshot[T].get_many)
    scan = iterating(TypedSnapshot[T].scan)
    count = blocking(TypedSnapshot[T].count)
