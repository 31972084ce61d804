"""A transaction whose values a codec converts."""

from collections.abc import AsyncIterator, Iterable
from types import TracebackType
from typing import Self, SupportsIndex

from kvorum._blocking import (
    Blocking,
    BlockingContext,
    attribute,
    blocking,
    direct,
    iterating,
    plain,
)
from kvorum._kv.jobs import AnyJob
from kvorum._kv.key_dict import KeyDict
from kvorum._kv.new_jobs import AnyQueue
from kvorum._transactions.blocks import ExitOfBlock, TransactionBlock
from kvorum._transactions.transactions import Transaction
from kvorum._typed.values import Codec, TypedItem, typed_item, typed_items
from kvorum._types import Bytes, Duration


class TypedTransaction[T]:
    """A `Transaction` that reads and writes application objects.

    Created by `TypedClient.transaction`; do not construct it directly. Each method has the
    arguments and errors of the `Transaction` method of the same name.
    """

    def __init__(self, transaction: Transaction, codec: Codec[T]) -> None:
        self._transaction = transaction
        self._codec = codec
        self._blocks = transaction._blocks  # for `ExitOfBlock`

    async def __aenter__(self) -> Self:
        await self._transaction.__aenter__()
        return self

    @ExitOfBlock
    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
        *,
        _block: TransactionBlock | None = None,
    ) -> None:
        await Transaction.__aexit__(self._transaction, kind, error, traceback, _block=_block)

    @property
    def id(self) -> str:
        """The id to pass to `AsyncClient.transaction_outcome`.

        Raises:
            InvalidRequest: The commit has not started, or the transaction wrote nothing.
        """
        return self._transaction.id

    async def get(self, key: Bytes) -> TypedItem[T] | None:
        """Read a key, including this transaction's own writes.

        Returns:
            The item, or None if the key is absent.

        Example::

            await kv.put("size", "3")
            async with kv.typed(JSON).transaction() as t:
                assert (await t.get("size")).value == 3
        """
        return typed_item(await self._transaction.get(key), self._codec)

    async def get_many(self, keys: Iterable[Bytes]) -> KeyDict[TypedItem[T] | None]:
        """Read many keys concurrently.

        Returns:
            The item for each key, or None for an absent key.

        Example::

            await kv.put("size", "3")
            async with kv.typed(JSON).transaction() as t:
                assert (await t.get_many(["size", "color"]))["size"].value == 3
        """
        items = await self._transaction.get_many(keys)
        return KeyDict((key, typed_item(item, self._codec)) for key, item in items.items())

    def scan(
        self,
        first: Bytes | None = None,
        /,
        end: Bytes | None = None,
        *,
        start: Bytes | None = None,
        prefix: Bytes | None = None,
        limit: int = 0,
        reverse: bool = False,
    ) -> AsyncIterator[TypedItem[T]]:
        """Iterate over a range in key order, including this transaction's earlier writes.

        Example::

            async with kv.typed(JSON).transaction() as t:
                t.put("cart/tea", 1)
                assert [item.value async for item in t.scan(prefix="cart/")] == [1]
        """
        items = self._transaction.scan(
            first, end, start=start, prefix=prefix, limit=limit, reverse=reverse
        )
        return typed_items(items, self._codec)

    def put(
        self,
        key: Bytes,
        value: T,
        *,
        lease: SupportsIndex | None = None,
        ttl: Duration | None = None,
        keep_ttl: bool | None = None,
    ) -> None:
        """Encode `value` now, and store it when the transaction commits.

        Example::

            async with kv.typed(JSON).transaction() as t:
                t.put("hosts", ["db1"])
            assert (await kv.get("hosts")).json() == ["db1"]
        """
        self._transaction.put(
            key, self._codec.encode(value), lease=lease, ttl=ttl, keep_ttl=keep_ttl
        )

    def delete(self, key: Bytes) -> None:
        """Delete a key when the transaction commits.

        Example::

            await kv.put("size", "3")
            async with kv.typed(JSON).transaction() as t:
                t.delete("size")
            assert await kv.get("size") is None
        """
        self._transaction.delete(key)

    def increment(
        self,
        key: Bytes,
        by: int = 1,
        *,
        minimum: int | None = None,
        maximum: int | None = None,
        ttl: Duration | None = None,
    ) -> None:
        """Add to a decimal integer when the transaction commits. The codec is not used.

        Example::

            async with kv.typed(JSON).transaction() as t:
                t.increment("orders")
            assert (await kv.typed(JSON).get("orders")).value == 1
        """
        self._transaction.increment(key, by, minimum=minimum, maximum=maximum, ttl=ttl)

    def enqueue(
        self,
        queue: AnyQueue | Blocking[AnyQueue],
        value: T,
        *,
        delay: Duration = 0,
        group: Bytes | None = None,
        key: Bytes | None = None,
        remember: Duration | None = None,
    ) -> None:
        """Encode `value` now, and append it to `queue` when the transaction commits.

        Example::

            async with kv.typed(JSON).transaction() as t:
                t.enqueue(kv.queue("greetings"), {"to": "ada"})
        """
        self._transaction.enqueue(
            queue, self._codec.encode(value), delay=delay, group=group, key=key, remember=remember
        )

    def finish(self, job: AnyJob | Blocking[AnyJob]) -> None:
        """Delete `job` when the transaction commits.

        Example::

            await kv.queue("builds").put("main")
            async with kv.queue("builds").take() as job, kv.typed(JSON).transaction() as t:
                t.finish(job)
                t.put("build", {"passed": True})
        """
        self._transaction.finish(job)


class BlockingTypedTransaction[T](BlockingContext[TypedTransaction[T]]):
    """Blocking version of `TypedTransaction`, with the same methods and properties.

    Created by `BlockingTypedClient.transaction`; do not construct it directly.
    """

    id = attribute(TypedTransaction[T].id)
    get = blocking(TypedTransaction[T].get)
    get_many = blocking(TypedTransaction[T].get_many)
    scan = iterating(TypedTransaction[T].scan)
    put = direct(TypedTransaction[T].put)
    delete = direct(TypedTransaction[T].delete)
    increment = direct(TypedTransaction[T].increment)
    enqueue = plain(TypedTransaction[T].enqueue)
    finish = plain(TypedTransaction[T].finish)
