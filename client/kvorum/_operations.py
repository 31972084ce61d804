"""What a txn is made of: operations, compares, ranges, and their wire forms.

On the wire a range is [key, range_end); a range_end of one zero byte means "to the end". Keys that
begin with a zero byte are reserved for the cluster and for the recipes of this library, such as
locks. Users can neither name them nor meet them in a range; a recipe says RecipeKey.
"""

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass
from operator import index
from typing import SupportsIndex, TypeAlias, Union

from kvorum._errors import InvalidRequest, LimitExceeded
from kvorum._types import Bytes
from kvorum_proto import command_pb2 as wire

RESERVED = b"\x00"
"""What reserved keys begin with."""
FIRST_KEY = b"\x01"
"""All keys of users are at or behind this one."""
TO_THE_END = b"\x00"
"""The range_end that stands for the end of the key space."""

INT64_MIN, INT64_MAX = -(1 << 63), (1 << 63) - 1
UINT32_MAX = (1 << 32) - 1
DECIMAL = re.compile(rb"0|-?[1-9][0-9]{0,18}")
"""A value that can be incremented, unless it exceeds 64 bits."""

TXN_DEPTH_MAX = 32
"""What nodes allow is their affair (``transaction_depth_max``), but a message that is nested much
deeper cannot be read, nor can the requests of others that came with it.
"""
REQUEST_BYTES_MAX = 2 << 20
"""What nodes take as one request."""


def as_bytes(value: Bytes, name: str) -> bytes:
    """UTF-8 for str, the same for bytes; TypeError for the rest, numbers included.

    >>> as_bytes("é", "key")
    b'\\xc3\\xa9'
    """
    if isinstance(value, (str, bytes, bytearray, memoryview)):
        if len(value) > REQUEST_BYTES_MAX:  # nothing is copied that cannot be sent
            raise LimitExceeded(
                f"{name} has {len(value)} bytes; a request holds at most {REQUEST_BYTES_MAX}"
            )
        return value.encode() if isinstance(value, str) else bytes(value)
    raise TypeError(f"{name} must be str or bytes, not {type(value).__name__}; convert it first")


def as_text(value: str, name: str) -> str:
    """The same, when it can be sent; InvalidRequest for what Python makes of bytes in arguments and
    variables that are not UTF-8. The value is not repeated: it may be a secret.
    """
    try:
        str(value).encode()
    except UnicodeEncodeError:
        raise InvalidRequest(f"{name} has bytes that are not UTF-8") from None
    return value


class RecipeKey(bytes):
    """A reserved key, or the beginning of some, that a recipe of this library uses.

    Every method takes it where it takes a key; only as plain bytes it would be refused.

    >>> isinstance(RecipeKey(b"\\x00lock\\x00") + b"1", RecipeKey)
    True
    """

    __slots__ = ()

    def __add__(self, rest: bytes) -> "RecipeKey":  # type: ignore[override]
        return RecipeKey(super().__add__(rest))


def as_key(value: Bytes, name: str = "key") -> bytes:
    """The same for keys and the ends of ranges; raises InvalidRequest for reserved ones.

    >>> as_key("a"), as_key(RecipeKey(b"\\x00lock"))
    (b'a', b'\\x00lock')
    """
    if isinstance(value, RecipeKey):
        return value
    key = as_bytes(value, name)
    if key.startswith(RESERVED):
        raise InvalidRequest(f"{name} {key!r} begins with a zero byte; such keys are reserved")
    return key


def as_int64(value: int, name: str) -> int:
    """The number, when it fits into 64 bits with a sign; LimitExceeded is for the cluster to
    say.
    """
    if isinstance(value, bool) or not isinstance(value, int):
        raise TypeError(f"{name} must be int, not {type(value).__name__}")
    if not INT64_MIN <= value <= INT64_MAX:
        raise InvalidRequest(f"{name} is {value}; it must fit into a signed 64-bit integer")
    return value


def as_whole(value: int, name: str, most: int = INT64_MAX) -> int:
    """The number, when it is a revision, a limit or the like."""
    if as_int64(value, name) < 0 or value > most:
        raise InvalidRequest(f"{name} is {value}; it must be from 0 to {most}")
    return value


def prefix_end(prefix: bytes) -> bytes:
    """The first key after all keys with a prefix.

    >>> prefix_end(b"user/"), prefix_end(b"a\\xff"), prefix_end(b"\\xff")
    (b'user0', b'b', b'\\x00')
    """
    stem = prefix.rstrip(b"\xff")
    if not stem:
        return TO_THE_END
    return stem[:-1] + bytes((stem[-1] + 1,))


def range_of(start: Bytes | None, end: Bytes | None, prefix: Bytes | None) -> tuple[bytes, bytes]:
    """(key, range_end) of the wire for the three ways to name a range.

    >>> range_of(None, None, "user/"), range_of("a", "c", None), range_of(None, None, None)
    ((b'user/', b'user0'), (b'a', b'c'), (b'\\x01', b'\\x00'))
    """
    if prefix is not None:
        if start is not None or end is not None:
            raise InvalidRequest("give either prefix or start and end, not both")
        stem = as_key(prefix, "prefix")
        return stem or FIRST_KEY, prefix_end(stem)
    first = as_key(start, "start") if start is not None else b""
    last = as_key(end, "end") if end is not None else TO_THE_END
    if end is not None and not last:
        raise InvalidRequest("end is empty; leave it out to reach the end of the key space")
    return first or FIRST_KEY, last


# --- Operations ---


@dataclass(frozen=True, slots=True)
class Put:
    """Stores a value; answers PutResult. ``lease`` and ``ttl`` as in :meth:`AsyncClient.put`."""

    key: Bytes
    value: Bytes
    previous: bool = False
    lease: SupportsIndex | None = None
    ttl: float | None = None


@dataclass(frozen=True, slots=True)
class Get:
    """Reads one key; answers Item, or None when it is absent."""

    key: Bytes


@dataclass(frozen=True, slots=True)
class Delete:
    """Deletes one key; answers DeleteResult."""

    key: Bytes
    previous: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class DeleteRange:
    """Deletes a range, whole or not at all; answers DeleteRangeResult."""

    start: Bytes | None = None
    end: Bytes | None = None
    prefix: Bytes | None = None
    previous: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Scan:
    """Reads a range, one page of it; answers ScanResult."""

    start: Bytes | None = None
    end: Bytes | None = None
    prefix: Bytes | None = None
    limit: int = 0
    reverse: bool = False
    keys_only: bool = False
    count_only: bool = False


@dataclass(frozen=True, slots=True)
class Increment:
    """Adds to the decimal integer under a key (absent = 0); answers the sum."""

    key: Bytes
    by: int = 1
    minimum: int | None = None
    maximum: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Txn:
    """A txn inside a txn; answers TxnResult."""

    when: Sequence["Compare"] = ()
    then: Sequence["Operation"] = ()
    otherwise: Sequence["Operation"] = ()


Operation: TypeAlias = Union[Put, Get, Delete, DeleteRange, Scan, Increment, "Txn"]
"""What a branch of a txn may hold."""


# --- Compares ---


class Compare:
    """One condition of a txn. Make it with ``kv.value(key) == ...`` and the like."""

    __slots__ = ("message",)

    def __init__(self, message: wire.Compare) -> None:
        self.message = message

    def __reduce__(self) -> tuple[object, ...]:
        return Compare, (self.message,)

    def __repr__(self) -> str:
        return f"<Compare {self.message!s}>".replace("\n", " ")

    def __bool__(self) -> bool:
        raise TypeError("a Compare is judged by the cluster: pass it in txn(when=[...])")


class Field:
    """A field of a key, or of every key of [key, end), to be compared: its operators build a
    Compare instead of answering True or False, so it can neither be hashed nor tested for truth.

    >>> isinstance(Field("version", "a") == 0, Compare)
    True
    """

    __slots__ = ("_end", "_key", "_name")
    __hash__ = None  # type: ignore[assignment]

    def __init__(self, name: str, key: Bytes, end: Bytes | None = None) -> None:
        self._name = name
        self._key = as_key(key)
        self._end = as_key(end, "end") if end is not None else b""

    def __reduce__(self) -> tuple[object, ...]:
        return Field, (self._name, self._key, self._end or None)

    def __eq__(self, other: object) -> Compare:  # type: ignore[override]
        return self._compare(wire.Compare.EQUAL, other)

    def __ne__(self, other: object) -> Compare:  # type: ignore[override]
        return self._compare(wire.Compare.NOT_EQUAL, other)

    def __lt__(self, other: Bytes | int) -> Compare:
        return self._compare(wire.Compare.LESS, other)

    def __gt__(self, other: Bytes | int) -> Compare:
        return self._compare(wire.Compare.GREATER, other)

    def __bool__(self) -> bool:
        raise TypeError(f'compare it first: kv.{self._name}(key) == "..."')

    def _compare(self, relation: wire.Compare.Relation, other: object) -> Compare:
        message = wire.Compare(relation=relation, key=self._key, range_end=self._end)
        if self._name == "value":
            if not isinstance(other, (str, bytes)):
                raise TypeError(
                    f"a value is compared with str or bytes, not {type(other).__name__}"
                )
            message.value = as_bytes(other, "value")
        else:
            if not isinstance(other, int):
                raise TypeError(f"{self._name} is compared with int, not {type(other).__name__}")
            setattr(message, self._name, as_int64(other, self._name))
        return Compare(message)


# --- Wire forms ---


def write_increment(target: wire.Increment, operation: Increment) -> None:
    """Fills an Increment message."""
    target.key = as_key(operation.key)
    target.by = as_int64(operation.by, "by")
    if operation.minimum is not None:
        target.minimum = as_int64(operation.minimum, "minimum")
    if operation.maximum is not None:
        target.maximum = as_int64(operation.maximum, "maximum")


def as_ttl_ms(ttl: float) -> int:
    """Milliseconds for the wire; how short and how long is for the cluster to say.

    >>> as_ttl_ms(1.5)
    1500
    """
    if not 1 <= ttl * 1000 <= INT64_MAX:
        raise InvalidRequest(f"ttl is {ttl} s; it must be a positive number of seconds")
    return round(ttl * 1000)


def as_timeout(seconds: float) -> float:
    """How long somebody will wait. Below 0 is no time at all, as 0 is: that is what remains of a
    deadline that has passed.

    >>> as_timeout(1.5), as_timeout(-0.001)
    (1.5, 0)
    >>> as_timeout(10**400)
    Traceback (most recent call last):
    kvorum.InvalidRequest: timeout is a whole number beyond all time
    """
    try:
        number = float(seconds)
    except OverflowError:
        raise InvalidRequest("timeout is a whole number beyond all time") from None
    if math.isnan(number):
        raise InvalidRequest(f"timeout is {seconds}; it must be a number of seconds")
    return max(seconds, 0)


def write_lifetime(target: wire.Put, lease: SupportsIndex | None, ttl: float | None) -> None:
    """Says in a Put message how long the key shall live; nothing = until it is deleted."""
    if lease is not None and ttl is not None:
        raise InvalidRequest("give either lease or ttl, not both")
    if lease is not None:
        target.lease = as_int64(index(lease), "lease")
    if ttl is not None:
        target.ttl_ms = as_ttl_ms(ttl)


def write_operation(target: wire.Operation, operation: Operation, depth: int = 1) -> None:
    """Fills an Operation message from a value; ``depth`` counts the txns around it."""
    match operation:
        case Put():
            target.put.key = as_key(operation.key)
            target.put.value = as_bytes(operation.value, "value")
            target.put.previous = operation.previous
            write_lifetime(target.put, operation.lease, operation.ttl)
        case Get():
            target.range.key = as_key(operation.key)
        case Delete():
            target.delete.key = as_key(operation.key)
            target.delete.previous = operation.previous
        case DeleteRange():
            key, end = range_of(operation.start, operation.end, operation.prefix)
            target.delete_range.key, target.delete_range.range_end = key, end
            target.delete_range.previous = operation.previous
            target.delete_range.atomic = True
        case Scan():
            key, end = range_of(operation.start, operation.end, operation.prefix)
            target.range.key, target.range.range_end = key, end
            target.range.limit = as_whole(operation.limit, "limit", UINT32_MAX)
            target.range.reverse = operation.reverse
            target.range.keys_only = operation.keys_only
            target.range.count_only = operation.count_only
        case Increment():
            write_increment(target.increment, operation)
        case Txn():
            target.txn.SetInParent()
            write_txn(target.txn, operation, depth + 1)
        case _:
            raise TypeError(
                f"a txn holds Put, Get, Delete, DeleteRange, Scan, Increment and Txn, "
                f"not {type(operation).__name__}"
            )


def write_txn(target: wire.Txn, txn: Txn, depth: int = 1) -> None:
    """Fills a Txn message from a value."""
    if depth > TXN_DEPTH_MAX:
        raise LimitExceeded(f"txns stand in each other more than {TXN_DEPTH_MAX} deep")
    for compare in txn.when:
        if not isinstance(compare, Compare):
            raise TypeError(f"when holds compares such as kv.version(key) == 0, not {compare!r}")
        target.compares.append(compare.message)
    for operation in txn.then:
        write_operation(target.success.add(), operation, depth)
    for operation in txn.otherwise:
        write_operation(target.failure.add(), operation, depth)
