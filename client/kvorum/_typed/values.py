"""Codecs, and the items and events that use one.

A value is decoded when it is first accessed, in the caller's thread. A value that does not decode
therefore fails only that access, and never a scan, a watch or a view.
"""

import json
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Literal

from kvorum._types import Bytes, Event, Item, decode_value


@dataclass(frozen=True)
class Codec[T]:
    """A pair of functions that convert between application objects and stored values.

    Construct it and pass it to `AsyncClient.typed`. `TEXT` and `JSON` are built in. For a pydantic
    model, use `Codec(Model.model_dump_json, Model.model_validate_json)`.

    Attributes:
        encode: Converts an object to `str` or `bytes`.
        decode: Converts `bytes` to an object, and raises any exception if they are invalid.

    Example::

        ports = kv.typed(Codec(str, int))
        await ports.put("port", 8080)
        assert (await ports.get("port")).value == 8080
    """

    encode: Callable[[T], Bytes]
    decode: Callable[[bytes], T]

    def __post_init__(self) -> None:
        if not callable(self.encode) or not callable(self.decode):
            raise TypeError("a Codec needs two functions, as in Codec(json.dumps, json.loads)")


def _encode_json(value: Any) -> str:
    # NaN and Infinity are not JSON, so programs in other languages could not read them.
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"), allow_nan=False)


def _encode_text(value: str) -> str:
    if not isinstance(value, str):
        raise TypeError(f"the TEXT codec accepts only str, not {type(value).__name__}")
    return value


TEXT: Codec[str] = Codec(_encode_text, bytes.decode)
"""The codec for UTF-8 text."""

JSON: Codec[Any] = Codec(_encode_json, json.loads)
"""The codec for JSON values: dicts, lists, strings, numbers, booleans and None."""


class TypedItem[T]:
    """A key with its decoded value and metadata.

    Returned by the reads of `TypedClient`; do not construct it directly.

    Attributes:
        raw: The stored `Item`, whose value is `bytes`.
        key: The key.
        create_revision: The revision that created the key.
        mod_revision: The revision of the last write to the key.
        version: The number of writes since the key was created.
        lease: The id of the key's lease, or 0 if it has none.
    """

    def __init__(self, raw: Item, codec: Codec[T]) -> None:
        self.raw = raw
        self.key = raw.key
        self.create_revision = raw.create_revision
        self.mod_revision = raw.mod_revision
        self.version = raw.version
        self.lease = raw.lease
        self._codec = codec

    @cached_property
    def value(self) -> T:
        """The value, which is decoded on the first access.

        Raises:
            DecodeError: The codec cannot decode the stored value.
        """
        return decode_value(self.key, self.raw.value, self._codec.decode)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, TypedItem) and self.raw == other.raw

    def __hash__(self) -> int:
        return hash(self.raw)

    def __repr__(self) -> str:
        return f"TypedItem({self.raw!r})"


def is_modified[T](value: T, stored: bytes, codec: Codec[T]) -> bool:
    """Return whether `value` has provably changed since it was decoded from `stored`."""

    def encoded(candidate: T) -> Bytes | None:
        try:
            return codec.encode(candidate)
        except Exception:  # noqa: BLE001 - a codec may decode values that it cannot encode
            return None

    # Not every class defines `==`, and `stored` may be formatted differently.
    original = encoded(codec.decode(stored))
    # The second comparison detects a codec whose results vary, such as one that encrypts.
    return encoded(value) != original and encoded(codec.decode(stored)) == original


def typed_item[T](raw: Item | None, codec: Codec[T]) -> TypedItem[T] | None:
    return None if raw is None else TypedItem(raw, codec)


class TypedEvent[T]:
    """A put or delete with decoded values.

    Returned by `TypedWatch`; do not construct it directly.

    Attributes:
        raw: The `Event`, whose value is `bytes`.
        kind: `"put"` or `"delete"`.
        key: The key that changed.
        revision: The revision of the change.
        item: The item after the change, or None for a delete.
        previous: The item before the change, if it was requested and is not compacted.
    """

    def __init__(self, raw: Event, codec: Codec[T]) -> None:
        self.raw = raw
        self.kind: Literal["put", "delete"] = raw.kind
        self.key = raw.key
        self.revision = raw.revision
        self.item = typed_item(raw.item, codec)
        self.previous = typed_item(raw.previous, codec)

    @property
    def value(self) -> T | None:
        """The decoded new value, or None for a delete.

        Raises:
            DecodeError: The codec cannot decode the stored value.
        """
        return None if self.item is None else self.item.value

    def __repr__(self) -> str:
        return f"TypedEvent({self.raw!r})"
