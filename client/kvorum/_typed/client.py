"""The key-value methods of a client, with values that a codec converts."""

import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from functools import partial, update_wrapper
from typing import Any, Literal, SupportsIndex

from kvorum._blocking import Blocking, blocking, entering, factory, iterating, plain
from kvorum._core.scan import Paged
from kvorum._errors import InvalidRequest
from kvorum._kv.conversion import converted_pages
from kvorum._kv.fences.fence import Holding
from kvorum._kv.key_dict import KeyDict
from kvorum._kv.ranges.snapshot import BlockingSnapshot, Snapshot
from kvorum._kv.watch import BlockingWatch, Places, Watch
from kvorum._operations import as_key
from kvorum._recipes.methods import RecipeMethods
from kvorum._recipes.optimistic import ATTEMPTS_MAX
from kvorum._recipes.view import BlockingView, View
from kvorum._transactions import methods
from kvorum._transactions.commit import Protocol
from kvorum._transactions.methods import TransactionMethods
from kvorum._transactions.transactions import BlockingTransaction, Transaction
from kvorum._typed.aliases import (
    BlockingTypedTransaction,
    TypedSnapshot,
    TypedTransaction,
    TypedView,
    TypedWatch,
)
from kvorum._typed.values import Codec, TypedEvent, TypedItem, is_modified, typed_item
from kvorum._types import (
    Bytes,
    DeleteResult,
    Duration,
    Item,
    MaybeNone,
    PutResult,
    Time,
    decode_value,
)


class TypedBase(RecipeMethods, TransactionMethods):
    """The part of `AsyncClient` that a `TypedClient` uses."""


class TypedClient[T]:
    """Reads and writes application objects instead of bytes, converting them with a `Codec`.

    Created by `AsyncClient.typed`; do not construct it directly. It shares that client's
    connections and needs no closing. Arguments and errors have the same meaning as in the
    `AsyncClient` method of the same name. For other operations and options, such as `delete_range`
    or `keys_only`, use the `AsyncClient`.
    """

    def __init__(self, client: TypedBase, codec: Codec[T]) -> None:
        if not isinstance(codec, Codec):
            # The blocking client wraps callable arguments, so their `repr` would be confusing.
            given = "a class or function" if callable(codec) else repr(codec)
            raise TypeError(
                f"typed() needs kvorum.JSON, kvorum.TEXT or a Codec(encode, decode), not {given}"
            )
        self._client = client
        self._codec = codec
        self._item = partial(TypedItem, codec=codec)

    async def get(
        self,
        key: Bytes,
        *,
        revision: int | Time = 0,
        max_staleness: Duration | None = None,
        timeout: Duration | None = None,
    ) -> TypedItem[T] | None:
        """Read one key, like `AsyncClient.get`.

        Returns:
            The item, or None if the key is absent. Reading its `value` may raise `DecodeError`.

        Example::

            await kv.put("limits", '{"users": 5}')
            assert (await kv.typed(JSON).get("limits")).value == {"users": 5}
        """
        item = await self._client.get(
            key, revision=revision, max_staleness=max_staleness, timeout=timeout
        )
        return typed_item(item, self._codec)

    async def get_many(
        self,
        keys: Iterable[Bytes],
        *,
        max_staleness: Duration | None = None,
        timeout: Duration | None = None,
    ) -> KeyDict[TypedItem[T] | None]:
        """Read many keys concurrently, like `AsyncClient.get_many`.

        Returns:
            The item for each key, or None for an absent key.

        Example::

            await kv.put("a", "1")
            items = await kv.typed(JSON).get_many(["a", "b"])
            assert items["a"].value == 1 and items["b"] is None
        """
        items = await self._client.get_many(keys, max_staleness=max_staleness, timeout=timeout)
        return KeyDict((key, typed_item(item, self._codec)) for key, item in items.items())

    async def delete(
        self, key: Bytes, *, holding: Holding = None, timeout: Duration | None = None
    ) -> DeleteResult:
        """Delete a key, like `AsyncClient.delete`.

        Returns:
            Whether the key existed, and the revision.

        Example::

            await kv.put("size", "3")
            assert (await kv.typed(JSON).delete("size")).deleted
        """
        return await self._client.delete(key, holding=holding, timeout=timeout)

    async def put(
        self,
        key: Bytes,
        value: T,
        *,
        lease: SupportsIndex | None = None,
        ttl: Duration | None = None,
        holding: Holding = None,
        timeout: Duration | None = None,
    ) -> PutResult:
        """Encode `value` and store it under `key`, like `AsyncClient.put`.

        Returns:
            The revision of the write.

        Example::

            await kv.typed(JSON).put("limits", {"users": 5})
            assert (await kv.get("limits")).text == '{"users":5}'
        """
        encoded = self._codec.encode(value)
        return await self._client.put(
            key, encoded, lease=lease, ttl=ttl, holding=holding, timeout=timeout
        )

    async def compare_and_set(
        self,
        key: Bytes,
        value: T,
        *,
        expected: TypedItem[T] | Item | None,
        lease: SupportsIndex | None = None,
        ttl: Duration | None = None,
        keep_ttl: bool | None = None,
        holding: Holding = None,
        timeout: Duration | None = None,
    ) -> PutResult:
        """Store `value` only if `key` has not changed since it was read.

        `expected` is the item that the read returned, or None to require that the key is absent.
        The other arguments are as in `AsyncClient.compare_and_set`.

        Returns:
            The revision of the write.

        Raises:
            Conflict: The key is not in the expected state.

        Example::

            sizes = kv.typed(JSON)
            await sizes.compare_and_set("size", 1, expected=None)
            await sizes.compare_and_set("size", 2, expected=await sizes.get("size"))
        """
        if not isinstance(expected, TypedItem | Item | None):
            # Equal objects can have different encodings, so a comparison by value is unreliable.
            raise TypeError(
                "the argument 'expected' must be the item that get() returned, or None if the "
                f"key must not exist, not {expected!r}"
            )
        return await self._client.compare_and_set(
            key,
            self._codec.encode(value),
            expected=expected.raw if isinstance(expected, TypedItem) else expected,
            lease=lease,
            ttl=ttl,
            keep_ttl=keep_ttl,
            holding=holding,
            timeout=timeout,
        )

    async def update(
        self,
        key: Bytes,
        function: Callable[[T | None], T | Awaitable[T | None] | None],
        *,
        keep_ttl: bool = True,
        attempts_max: int = ATTEMPTS_MAX,
        holding: Holding = None,
        timeout: Duration | None = None,
    ) -> TypedItem[T] | MaybeNone:
        """Apply `function` to the decoded value of `key`, retrying if another client writes
        concurrently. As in `AsyncClient.update`, the function receives None for an absent key, and
        returns None to leave the key unchanged.

        Returns:
            The item after the update, or None if the key is still absent.

        Raises:
            DecodeError: The stored value does not decode. Nothing was changed.
            InvalidRequest: `function` modified its argument, but returned None.

        Example::

            item = await kv.typed(JSON).update("hosts", lambda hosts: [*(hosts or []), "db1"])
            assert item.value == ["db1"]
        """
        codec = self._codec
        name = as_key(key)

        async def change(old: bytes | None) -> Bytes | None:
            value = None if old is None else decode_value(name, old, codec.decode)
            result = function(value)
            new = await result if inspect.isawaitable(result) else result
            if new is not None:
                return codec.encode(new)
            if old is not None and value is not None and is_modified(value, old, codec):
                raise InvalidRequest(
                    f"the function modified the value of {name!r} in place but returned None, so "
                    "nothing was written; return the new value, or leave the argument unchanged"
                )
            return None

        item = await self._client.update(
            key,
            change,
            keep_ttl=keep_ttl,
            attempts_max=attempts_max,
            holding=holding,
            timeout=timeout,
        )
        return typed_item(item, codec)

    def transaction(
        self,
        *,
        protocol: Protocol = "2pc",
        holding: Holding = None,
        timeout: Duration | None = None,
    ) -> TypedTransaction[T]:
        """Create a serializable transaction, like `AsyncClient.transaction`.

        Returns:
            A `TypedTransaction` to enter with `async with`.

        Example::

            async with kv.typed(JSON).transaction() as t:
                t.put("hosts", ["db1"])
        """
        transaction = self._client.transaction(protocol=protocol, holding=holding, timeout=timeout)
        return self._with_codec(transaction)

    def _with_codec(self, transaction: Transaction[Any, Any]) -> TypedTransaction[T]:
        transaction._convert = self._item
        transaction._encode = self._codec.encode
        return transaction

    async def run_transaction[R](
        self,
        function: Callable[[TypedTransaction[T]], Awaitable[R]],
        *,
        protocol: Protocol = "2pc",
        attempts_max: int = methods.ATTEMPTS_MAX,
        holding: Holding = None,
        timeout: Duration | None = None,
    ) -> R:
        """Run `function` in a transaction and retry it after conflicts, like
        `AsyncClient.run_transaction`.

        Returns:
            The return value of `function`.

        Example::

            async def add_host(t):
                t.put("hosts", [*(await t.get("hosts")).value, "db2"])

            await kv.put("hosts", '["db1"]')
            await kv.typed(JSON).run_transaction(add_host)
        """
        return await self._client.run_transaction(
            lambda t: function(self._with_codec(t)),
            protocol=protocol,
            attempts_max=attempts_max,
            holding=holding,
            timeout=timeout,
        )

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
        revision: int | Time = 0,
        max_staleness: Duration | None = None,
        page_size: int = 1000,
        timeout: Duration | None = None,
    ) -> AsyncIterator[TypedItem[T]]:
        """Iterate over the items of a range in key order, like `AsyncClient.scan`.

        Example::

            await kv.put_many({"age/ada": "36", "age/grace": "85"})
            assert [item.value async for item in kv.typed(JSON).scan(prefix="age/")] == [36, 85]
        """
        items = self._client.scan(
            first,
            end,
            start=start,
            prefix=prefix,
            match=match,
            limit=limit,
            reverse=reverse,
            revision=revision,
            max_staleness=max_staleness,
            page_size=page_size,
            timeout=timeout,
        )
        assert isinstance(items, Paged)
        return converted_pages(self._item, items.pages)

    async def snapshot(
        self,
        *,
        prefix: Bytes | None = None,
        start: Bytes | None = None,
        end: Bytes | None = None,
        timeout: Duration | None = None,
    ) -> TypedSnapshot[T]:
        """Fix the current state of a range for consistent reads, like `AsyncClient.snapshot`.

        Returns:
            A `TypedSnapshot`, which needs no closing.

        Example::

            await kv.put_many({"wallet/ada": "70", "wallet/bob": "30"})
            wallets = await kv.typed(JSON).snapshot(prefix="wallet/")
            assert sum([item.value async for item in wallets.scan()]) == 100
        """
        snapshot: Snapshot[Any] = await self._client.snapshot(
            prefix=prefix, start=start, end=end, timeout=timeout
        )
        snapshot._convert = self._item
        return snapshot

    def watch(
        self,
        key: Bytes | None = None,
        *,
        prefix: Bytes | None = None,
        start: Bytes | None = None,
        end: Bytes | None = None,
        from_revision: int | Places = 0,
        previous: bool = False,
        only: Literal["put", "delete"] | None = None,
        timeout: Duration | None = None,
    ) -> TypedWatch[T]:
        """Watch a key or a range for changes, like `AsyncClient.watch`.

        Returns:
            A `TypedWatch` to enter with `async with` and iterate over.

        Example::

            async with kv.typed(JSON).watch(prefix="config/") as watch:
                await kv.put("config/size", "3")
                async for event in watch:
                    assert event.value == 3
                    break
        """
        watch: Watch[Any] = self._client.watch(
            key,
            prefix=prefix,
            start=start,
            end=end,
            from_revision=from_revision,
            previous=previous,
            only=only,
            timeout=timeout,
        )
        watch._convert = partial(TypedEvent, codec=self._codec)
        return watch

    def view(
        self,
        key: Bytes | None = None,
        *,
        prefix: Bytes | None = None,
        start: Bytes | None = None,
        end: Bytes | None = None,
        max_staleness: Duration | None = None,
        timeout: Duration | None = None,
    ) -> TypedView[T]:
        """Create an in-memory copy of one `key` or of a range that is kept up to date, like
        `AsyncClient.view`.

        Returns:
            A `TypedView` to enter with `async with`.

        Example::

            await kv.put("config/size", "3")
            async with kv.typed(JSON).view(prefix="config/") as config:
                assert config["config/size"].value == 3
        """
        view: View[Any] = self._client.view(
            key=key,
            prefix=prefix,
            start=start,
            end=end,
            max_staleness=max_staleness,
            timeout=timeout,
        )
        view._convert = self._item
        return view


_run_transaction = blocking(TypedClient[Any].run_transaction)


class BlockingTypedClient[T](Blocking[TypedClient[T]]):
    """Blocking version of `TypedClient`, with the same methods.

    Created by `Client.typed`; do not construct it directly.
    """

    get = blocking(TypedClient[T].get)
    get_many = blocking(TypedClient[T].get_many)
    delete = blocking(TypedClient[T].delete)
    put = blocking(TypedClient[T].put)
    compare_and_set = blocking(TypedClient[T].compare_and_set)
    update = blocking(TypedClient[T].update)
    scan = iterating(TypedClient[T].scan)
    snapshot = blocking(TypedClient[T].snapshot, BlockingSnapshot)
    watch = entering(TypedClient[T].watch, BlockingWatch)
    view = factory(TypedClient[T].view, BlockingView)
    transaction = plain(TypedClient[T].transaction, BlockingTransaction)

    def run_transaction[R](
        self,
        function: Callable[[BlockingTypedTransaction[T]], R],
        *,
        protocol: Protocol = "2pc",
        attempts_max: int = methods.ATTEMPTS_MAX,
        holding: Holding = None,
        timeout: Duration | None = None,
    ) -> R:
        """Run the synchronous `function` in a transaction, and retry it after conflicts."""
        return _run_transaction(
            self,
            methods.with_twin(self, function),
            protocol=protocol,
            attempts_max=attempts_max,
            holding=holding,
            timeout=timeout,
        )

    update_wrapper(run_transaction, TypedClient.run_transaction)
