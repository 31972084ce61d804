"""The results of reads, writes and watches.

Keys and values are always returned as `bytes`. Each partition counts its own revisions, and 0 is
never a valid revision.
"""

import json
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Literal

from kvorum._errors import DecodeError
from kvorum._interrupts import is_interrupt


def decode_value[T](key: bytes, value: bytes, decode: Callable[[bytes], T], subject: str = "") -> T:
    """Return `decode(value)`, or raise a `DecodeError` that names `subject` or `key`."""
    try:
        return decode(value)
    except Exception as error:
        if is_interrupt(error):
            raise
        reason = " ".join(str(error).split())
        raise DecodeError(
            f"cannot decode the value of {subject or repr(key)}: {type(error).__name__}: {reason}",
            key,
        ) from error


@dataclass(frozen=True, slots=True)
class Item:
    """A key with its value and metadata.

    Returned by reads; users do not construct it.

    Attributes:
        key: The key.
        value: The value.
        create_revision: The revision that created the key.
        mod_revision: The revision of the last write to the key.
        version: The number of writes since the key was created.
        lease: The id of the key's lease, or 0 if it has none.
    """

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int = 0

    @property
    def text(self) -> str:
        """The value as UTF-8 text. Raises `DecodeError` if it is not valid UTF-8."""
        return decode_value(self.key, self.value, bytes.decode)

    def json(self) -> Any:
        """Parse the value as JSON.

        Returns:
            The parsed value.

        Raises:
            DecodeError: The value is not valid JSON.

        Example::

            await kv.put("limits", '{"users": 5}')
            assert (await kv.get("limits")).json() == {"users": 5}
        """
        return decode_value(self.key, self.value, json.loads)


@dataclass(frozen=True, slots=True)
class Event:
    """A put or a delete of one key.

    Returned by watches and by `AsyncClient.history`; users do not construct it.

    Attributes:
        kind: `"put"` or `"delete"`.
        key: The key that changed.
        value: The new value; empty for a delete.
        revision: The revision of the change.
        previous: The item before the change, if it was requested and is not compacted.
        create_revision: The revision that created the key; 0 for a delete.
        version: The key's version after the change; 0 for a delete.
        lease: The id of the key's lease; 0 if it has none or was deleted.
        time: The time of the change on the leader's clock; None in a watch, or if it is unknown.
        user: The name of the user who made the change; empty in a watch, or if the user is
            anonymous or unknown.
        expired: Whether the key was deleted because its TTL or lease expired.
    """

    kind: Literal["put", "delete"]
    key: bytes
    value: bytes
    revision: int
    previous: Item | None = None
    create_revision: int = 0
    version: int = 0
    lease: int = 0
    time: datetime | None = None
    user: str = ""
    expired: bool = False

    @property
    def text(self) -> str:
        """The value as UTF-8 text. Raises `DecodeError` if it is not valid UTF-8."""
        return decode_value(self.key, self.value, bytes.decode)

    def json(self) -> Any:
        """Parse the value as JSON.

        Returns:
            The parsed value.

        Raises:
            DecodeError: The value is not valid JSON, or the event is a delete.

        Example::

            async with kv.watch("size") as watch:
                await kv.put("size", "3")
                assert (await watch.next()).json() == 3
        """
        return decode_value(self.key, self.value, json.loads)

    @property
    def item(self) -> Item | None:
        """The item after the change, or None for a delete."""
        if self.kind == "delete":
            return None
        return Item(
            self.key, self.value, self.create_revision, self.revision, self.version, self.lease
        )


@dataclass(frozen=True, slots=True)
class LevelEntry:
    """A key, or the common prefix of deeper keys, in a listing of one level of keys.

    Returned by `AsyncClient.list_level`; users do not construct it.

    Attributes:
        key: The whole key, or the common prefix up to and including the delimiter.
        item: The key's item, or None for a common prefix.
    """

    key: bytes
    item: Item | None

    @property
    def is_prefix(self) -> bool:
        """Whether this entry is a prefix of one or more keys, like a subdirectory."""
        return self.item is None


@dataclass(frozen=True, slots=True)
class PutResult:
    """The result of a put.

    Returned by `AsyncClient.put`; users do not construct it.

    Attributes:
        revision: The revision of the write.
        previous: The replaced item, if it was requested and the key existed.
    """

    revision: int
    previous: Item | None = None


@dataclass(frozen=True, slots=True)
class DeleteResult:
    """The result of deleting one key.

    Returned by `AsyncClient.delete`; users do not construct it. It is true if the key existed.

    Attributes:
        revision: The partition's revision after the delete.
        deleted: Whether the key existed.
        previous: The deleted item, if it was requested.
    """

    revision: int
    deleted: bool
    previous: Item | None = None

    def __bool__(self) -> bool:
        return self.deleted


@dataclass(frozen=True, slots=True)
class DeleteRangeResult:
    """The result of deleting a range.

    Returned by `AsyncClient.delete_range`; users do not construct it. It is true if any key was
    deleted.

    Attributes:
        revision: The partition's revision after the delete; 0 if the range spans partitions.
        deleted: The number of deleted keys.
        previous: The deleted items, if they were requested.
    """

    revision: int
    deleted: int
    previous: tuple[Item, ...] = ()

    def __bool__(self) -> bool:
        return self.deleted > 0


@dataclass(frozen=True, slots=True)
class ScanResult:
    """The result of a `Scan` operation in a txn.

    Part of `TxnResult`; users do not construct it.

    Attributes:
        revision: The revision that was read.
        items: The items found.
        count: The number of keys found.
        next_key: The key at which a truncated scan continues; otherwise empty.
    """

    revision: int
    items: tuple[Item, ...]
    count: int
    next_key: bytes = b""

    @property
    def more(self) -> bool:
        """Whether the scan was truncated before the end of the range."""
        return bool(self.next_key)


@dataclass(frozen=True, slots=True)
class TxnResult:
    """The result of a txn, an atomic if/then/else request like etcd's Txn.

    Returned by `AsyncClient.txn`; users do not construct it. It is true if the conditions held.

    Attributes:
        succeeded: True if the `then` branch ran, False if `otherwise` ran.
        revision: The partition's revision after the txn.
        results: One result for each operation of the branch that ran.
    """

    succeeded: bool
    revision: int
    results: tuple[OperationResult, ...]

    def __bool__(self) -> bool:
        return self.succeeded


OperationResult = (
    PutResult | DeleteResult | DeleteRangeResult | ScanResult | Item | int | TxnResult | None
)
"""The result of one txn operation. `Get` gives an `Item` or None; `Increment` gives an int."""
