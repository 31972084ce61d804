"""The operations and comparisons of a txn, argument validation, and conversion to protobuf.

On the wire a range is `[key, range_end)`, and a `range_end` of one zero byte means the end of the
key space. Keys that start with a zero byte are reserved for the cluster and for recipes such as
locks. Users can neither name nor scan them; recipes use `RecipeKey`.
"""

import fnmatch
import math
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from operator import index
from typing import SupportsIndex

from kvorum._errors import InvalidRequest, LimitExceeded
from kvorum._types import Bytes, Duration
from kvorum_proto import command_pb2 as wire

RESERVED = b"\x00"
FIRST_KEY = b"\x01"
"""The lowest possible user key."""
TO_THE_END = b"\x00"

DELAY_SECONDS_MAX = 3653 * 86_400
"""Ten years. A longer delay is probably a Unix time."""
INT64_MIN, INT64_MAX = -(1 << 63), (1 << 63) - 1
UINT32_MAX = (1 << 32) - 1
DECIMAL = re.compile(rb"0|-?[1-9][0-9]{0,18}")
"""The format of the integers that `increment` accepts. A match may exceed 64 bits."""

_PLAIN_NUMBER = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?")
"""A number without leading zeros. Such texts do not sort in the order of their values."""
_NOT_NUMERIC = (
    'values are compared as bytes, so "4" > "29"; to bound a number, use increment with a minimum '
    "or maximum"
)

TXN_DEPTH_MAX = 32
"""The client's limit on nested txns. A node could not parse a very deep txn, which would fail all
requests in its frame.
"""
REQUEST_BYTES_CEILING = 7 << 20
"""The size limit of a request regardless of the server's options. A request must fit in a frame."""
REQUEST_BYTES_MAX = 2 << 20
"""The default of the server option `request_bytes_max`."""


def as_bytes(value: Bytes, name: str) -> bytes:
    """Convert `value` to bytes, encoding a `str` as UTF-8; raise `TypeError` for other types.

    >>> as_bytes("é", "key")
    b'\\xc3\\xa9'
    """
    if isinstance(value, (str, bytes, bytearray, memoryview)):
        if len(value) > REQUEST_BYTES_CEILING:  # check before copying
            raise LimitExceeded(
                f"{name} has {len(value)} bytes; the request size limit is {REQUEST_BYTES_MAX} "
                f"by default, and at most {REQUEST_BYTES_CEILING}"
            )
        return value.encode() if isinstance(value, str) else bytes(value)
    is_object = name.endswith("value") and isinstance(value, (dict, list))
    remedy = "convert it first, or use kv.typed(JSON)" if is_object else "convert it first"
    raise TypeError(f"{name} must be str or bytes, not {type(value).__name__}; {remedy}")


def as_payload(value: Bytes) -> bytes:
    """Like `as_bytes`, for the values of recipes, which `AsyncClient.typed` does not encode."""
    if isinstance(value, (dict, list)):
        raise TypeError(
            f"value must be str or bytes, not {type(value).__name__}; convert it first, for "
            "example with json.dumps"
        )
    return as_bytes(value, "value")


def reject_string(items: object, name: str) -> None:
    """Raise `TypeError` if `items`, which must be a collection, is one string."""
    if isinstance(items, (str, bytes)):
        raise TypeError(f"{name} is a single string; pass a list, even for one item")


def as_text(value: str, name: str) -> str:
    """Return `value`, or raise `InvalidRequest` if it cannot be encoded as UTF-8.

    Python decodes invalid bytes in arguments and environment variables to surrogates. The error
    omits the value, because it may be a secret.
    """
    try:
        str(value).encode()
    except UnicodeEncodeError:
        raise InvalidRequest(f"{name} has bytes that are not UTF-8") from None
    return value


class RecipeKey(bytes):
    """A key or prefix of a recipe. `as_key` rejects reserved keys unless they have this type.

    >>> isinstance(RecipeKey(b"\\x00lock\\x00") + b"1", RecipeKey)
    True
    """

    __slots__ = ()

    def __add__(self, rest: bytes) -> RecipeKey:  # type: ignore[override]
        return RecipeKey(super().__add__(rest))


def as_key(value: Bytes, name: str = "key") -> bytes:
    """Convert a key or range bound to bytes. Raise `InvalidRequest` if it is reserved.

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
    if isinstance(value, bool) or not isinstance(value, int):
        raise TypeError(f"{name} must be int, not {type(value).__name__}")
    if not INT64_MIN <= value <= INT64_MAX:
        raise InvalidRequest(f"{name} is {value}; it must fit into a signed 64-bit integer")
    return value


def as_whole(value: int, name: str, maximum: int = INT64_MAX) -> int:
    if as_int64(value, name) < 0 or value > maximum:
        raise InvalidRequest(f"{name} is {value}; it must be from 0 to {maximum}")
    return value


def common_prefix(keys: Sequence[bytes]) -> bytes:
    """Return the longest prefix of all `keys`, of which there must be at least one.

    >>> common_prefix([b"a/2", b"a/10", b"a/1"]), common_prefix([b"a", b"ab"])
    (b'a/', b'a')
    """
    lowest, highest = min(keys), max(keys)
    if highest.startswith(lowest):
        return lowest
    length = next(at for at, byte in enumerate(lowest) if byte != highest[at])
    return lowest[:length]


def prefix_end(prefix: bytes) -> bytes:
    """Return the exclusive upper bound of the range of keys that start with `prefix`.

    >>> prefix_end(b"user/"), prefix_end(b"a\\xff"), prefix_end(b"\\xff")
    (b'user0', b'b', b'\\x00')
    """
    stem = prefix.rstrip(b"\xff")
    if not stem:
        return TO_THE_END
    return stem[:-1] + bytes((stem[-1] + 1,))


def top_folder(key: bytes) -> bytes:
    """Return `key` up to the first slash after its first byte, or b"" if its first 64 bytes have no
    such slash.

    >>> top_folder(b"app/a/b"), top_folder(b"/app/a"), top_folder(b"name")
    (b'app/', b'/app/', b'')
    """
    return key[: key.find(b"/", 1, 64) + 1]


def range_of(start: Bytes | None, end: Bytes | None, prefix: Bytes | None) -> tuple[bytes, bytes]:
    """Convert `start` and `end`, or `prefix`, to the `(key, range_end)` of a request.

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
        raise InvalidRequest(
            "the range's end is empty; omit end to include all keys from the start of the range on"
        )
    return first or FIRST_KEY, last


def start_of(
    method: str, first: Bytes | None, start: Bytes | None, end: Bytes | None
) -> Bytes | None:
    """Return the start of a range that `method` got positionally (`first`) or by name (`start`).

    A positional start requires an `end`. Alone, it looks like a prefix or a single key.
    """
    if first is None:
        return start
    if start is not None:
        raise TypeError(
            f"{method}() got multiple values for argument 'start'; pass the first key either "
            "as the first positional argument or as start=, not both"
        )
    if end is None:
        raise InvalidRequest(
            f"{method}({first!r}) has a start but no end; pass prefix= for the keys that start "
            "with this text, or start= for all keys from it on"
        )
    return first


def glob_of(
    pattern: Bytes, key: bytes, range_end: bytes
) -> tuple[bytes, bytes, Callable[[bytes], object]]:
    """Return the part of a range in which keys can match `pattern`, and a test for a key.

    >>> key, range_end, matches = glob_of("app/?/*t", b"a", b"b")
    >>> key, range_end, bool(matches("app/é/a/host".encode())), bool(matches(b"app/a/hosts"))
    (b'app/', b'app0', True, False)
    """
    encoded = as_key(pattern, "match")
    if not encoded:
        raise InvalidRequest('the pattern is empty; "*" matches all keys')
    stem = re.split(rb"[*?[]", encoded)[0]
    ends = [end for end in (range_end, prefix_end(stem)) if end != TO_THE_END]
    first = max(key, stem)
    if ends and min(ends) <= first:
        # No key can match, but a request needs a valid range. Return a range of one key, and a test
        # that rejects every key.
        return key, key + b"\x00", lambda name: False
    match = re.compile(fnmatch.translate(encoded.decode(errors="surrogateescape"))).match
    return (
        first,
        min(ends, default=TO_THE_END),
        lambda name: match(name.decode(errors="surrogateescape")),
    )


def range_to_delete(
    start: Bytes | None, end: Bytes | None, prefix: Bytes | None, everything: bool
) -> tuple[bytes, bytes]:
    """Like `range_of`, but the range must cover all keys exactly if `everything` is set.

    The usual cause of a range that covers all keys is a prefix from an unset variable.
    """
    key, range_end = range_of(start, end, prefix)
    covers_all = (key, range_end) == (FIRST_KEY, TO_THE_END)
    if everything and not covers_all:
        raise InvalidRequest("give either a range or everything=True, not both")
    if covers_all and not everything:
        raise InvalidRequest(
            "the range to delete is empty or missing, so it covers every key; pass everything=True "
            "if that is intended"
        )
    return key, range_end


# --- Operations ---


@dataclass(frozen=True, slots=True)
class Put:
    """A txn operation that stores a value. Its result is a `PutResult`.

    Construct it and pass it to `AsyncClient.txn`.

    Attributes:
        key: The key.
        value: The value.
        previous: Include the replaced item in the result.
        lease: Attach the key to this lease, as in `AsyncClient.put`.
        ttl: Delete the key after this many seconds.
    """

    key: Bytes
    value: Bytes
    previous: bool = False
    lease: SupportsIndex | None = None
    ttl: Duration | None = None


@dataclass(frozen=True, slots=True)
class Get:
    """A txn operation that reads one key. Its result is an `Item`, or None if the key is absent.

    Construct it and pass it to `AsyncClient.txn`.

    Attributes:
        key: The key.
    """

    key: Bytes


@dataclass(frozen=True, slots=True)
class Delete:
    """A txn operation that deletes one key. Its result is a `DeleteResult`.

    Construct it and pass it to `AsyncClient.txn`.

    Attributes:
        key: The key.
        previous: Include the deleted item in the result.
    """

    key: Bytes
    previous: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class DeleteRange:
    """A txn operation that deletes a range atomically. Its result is a `DeleteRangeResult`.

    Construct it and pass it to `AsyncClient.txn`.

    Attributes:
        start: The first key of the range. Defaults to the start of the key space.
        end: The end of the range (exclusive). Defaults to the end of the key space.
        prefix: Select the keys with this prefix, instead of `start` and `end`.
        previous: Include the deleted items in the result.
        everything: Delete all keys. Without it, a range that covers all keys is rejected.
    """

    start: Bytes | None = None
    end: Bytes | None = None
    prefix: Bytes | None = None
    previous: bool = False
    everything: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Scan:
    """A txn operation that reads a range. Its result is a `ScanResult`.

    Construct it and pass it to `AsyncClient.txn`.

    Attributes:
        start: The first key of the range. Defaults to the start of the key space.
        end: The end of the range (exclusive). Defaults to the end of the key space.
        prefix: Select the keys with this prefix, instead of `start` and `end`.
        limit: The maximum number of items; 0 means no limit.
        reverse: Read in descending key order.
        keys_only: Omit the values.
        count_only: Return only the number of keys.
    """

    start: Bytes | None = None
    end: Bytes | None = None
    prefix: Bytes | None = None
    limit: int = 0
    reverse: bool = False
    keys_only: bool = False
    count_only: bool = False


@dataclass(frozen=True, slots=True)
class Increment:
    """A txn operation that adds to the decimal integer stored under a key. Its result is the new
    value.

    Construct it and pass it to `AsyncClient.txn`.

    Attributes:
        key: The key. An absent key counts as 0.
        by: The number to add.
        minimum: The lowest allowed result.
        maximum: The highest allowed result.
    """

    key: Bytes
    by: int = 1
    minimum: int | None = None
    maximum: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Txn:
    """A txn nested in another txn. Its result is a `TxnResult`.

    Construct it and pass it to `AsyncClient.txn`.

    Attributes:
        when: The conditions.
        then: The operations to run if all conditions hold.
        otherwise: The operations to run if any condition fails.
    """

    when: Sequence[Compare] = ()
    then: Sequence[Operation] = ()
    otherwise: Sequence[Operation] = ()


Operation = Put | Get | Delete | DeleteRange | Scan | Increment | Txn
"""An operation in a branch of a txn."""


# --- Compares ---


class Compare:
    """A condition of a txn.

    Created by comparing a `Field`, as in `kv.value(key) == "1"`; do not construct it directly.
    """

    __slots__ = ("message",)

    def __init__(self, message: wire.Compare) -> None:
        self.message = message

    def __reduce__(self) -> tuple[object, ...]:
        return Compare, (self.message,)

    def __repr__(self) -> str:
        return f"<Compare {self.message!s}>".replace("\n", " ")

    def __bool__(self) -> bool:
        raise TypeError(
            "a Compare has no truth value in Python, because it is evaluated by the cluster: "
            "pass it in txn(when=[...])"
        )


class Field:
    """A field of one key, or of every key in a range, for use in a txn condition.

    Created by the client's `value`, `version`, `create_revision` and `mod_revision` methods. The
    operators `==`, `!=`, `<` and `>` return a `Compare` instead of a bool, so a field cannot be
    hashed or tested for truth.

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
        raise TypeError(
            f"kv.{self._name}(key) has no truth value; compare it to build a condition, as in "
            f'kv.{self._name}(key) == "..."'
        )

    def _compare(self, relation: wire.Compare.Relation, other: object) -> Compare:
        message = wire.Compare(relation=relation, key=self._key, range_end=self._end)
        if self._name == "value":
            if not isinstance(other, (str, bytes)):
                raise TypeError(
                    f"a value must be compared with str or bytes, not {type(other).__name__}"
                    + (f"; {_NOT_NUMERIC}" if isinstance(other, (int, float)) else "")
                )
            is_ordered = relation in (wire.Compare.LESS, wire.Compare.GREATER)
            if is_ordered and isinstance(other, str) and _PLAIN_NUMBER.fullmatch(other):
                raise InvalidRequest(
                    f"cannot order a value by the number {other!r}: {_NOT_NUMERIC}; to compare "
                    f"text, pass bytes, as in {other.encode()!r}"
                )
            message.value = as_bytes(other, "value")
        else:
            if not isinstance(other, int):
                raise TypeError(
                    f"{self._name} must be compared with int, not {type(other).__name__}"
                )
            setattr(message, self._name, as_int64(other, self._name))
        return Compare(message)


# --- Conversion to protobuf ---


def write_increment(target: wire.Increment, operation: Increment) -> None:
    target.key = as_key(operation.key)
    target.by = as_int64(operation.by, "by")
    if operation.minimum is not None:
        target.minimum = as_int64(operation.minimum, "minimum")
    if operation.maximum is not None:
        target.maximum = as_int64(operation.maximum, "maximum")


def as_seconds(duration: Duration) -> float:
    """Convert `duration` to seconds.

    >>> as_seconds(timedelta(minutes=1)), as_seconds(1.5)
    (60.0, 1.5)
    """
    if duration is None or isinstance(duration, str):
        raise TypeError(f"{duration!r} is not a duration; give a number of seconds or a timedelta")
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def as_ttl_ms(ttl: Duration) -> int:
    """Convert `ttl` to a positive int64 of milliseconds. The cluster enforces narrower bounds.

    >>> as_ttl_ms(1.5)
    1500
    """
    ttl = as_seconds(ttl)
    if not 1 <= ttl * 1000 <= INT64_MAX:
        raise InvalidRequest(f"ttl is {ttl} s; it must be a positive number of seconds")
    return round(ttl * 1000)


def as_delay_ms(delay: Duration, name: str = "delay") -> int:
    """Convert the delay of a job to milliseconds. A negative delay becomes 0, because it usually
    comes from a time that has just passed.

    >>> as_delay_ms(1.5), as_delay_ms(-1)
    (1500, 0)
    """
    given: object = delay
    if isinstance(given, datetime):
        raise TypeError(f"{name} is a time; give a number of seconds or a timedelta")
    seconds = as_seconds(delay)
    if not seconds <= DELAY_SECONDS_MAX:  # also rejects NaN
        raise InvalidRequest(f"{name} is {seconds}; it must be a duration of at most ten years")
    return math.ceil(max(seconds, 0) * 1000)


TIMEOUT_SECONDS_MAX = 10**9
"""About 30 years. With a longer timeout, a deadline would lose the current time."""


def as_timeout(timeout: Duration) -> float:
    """Validate a timeout and return it in seconds. A negative timeout becomes 0, because it usually
    comes from a deadline that has already passed.

    >>> as_timeout(1.5), as_timeout(-0.001), as_timeout(math.inf)
    (1.5, 0, 1000000000)
    >>> as_timeout(10**400)
    Traceback (most recent call last):
    kvorum.InvalidRequest: timeout is too large; give a number of seconds that fits into a float
    """
    seconds = as_seconds(timeout)
    try:
        number = float(seconds)
    except OverflowError:
        raise InvalidRequest(
            "timeout is too large; give a number of seconds that fits into a float"
        ) from None
    if math.isnan(number):
        raise InvalidRequest(f"timeout is {seconds}; it must be a number of seconds")
    return min(max(seconds, 0), TIMEOUT_SECONDS_MAX)


def write_lifetime(target: wire.Put, lease: SupportsIndex | None, ttl: Duration | None) -> None:
    """Set the lease or the TTL of `target`. With neither, the key does not expire."""
    if lease is not None and ttl is not None:
        raise InvalidRequest("give either lease or ttl, not both")
    if lease is not None:
        target.lease = as_int64(index(lease), "lease")
    if ttl is not None:
        target.ttl_ms = as_ttl_ms(ttl)


def write_operation(target: wire.Operation, operation: Operation, depth: int = 1) -> None:
    """Encode `operation` into `target`. `depth` is the number of enclosing txns."""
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
            key, end = range_to_delete(
                operation.start, operation.end, operation.prefix, operation.everything
            )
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
                f"a txn operation must be Put, Get, Delete, DeleteRange, Scan, Increment or Txn, "
                f"not {type(operation).__name__}"
            )


def write_txn(target: wire.Txn, txn: Txn, depth: int = 1) -> None:
    if depth > TXN_DEPTH_MAX:
        raise LimitExceeded(f"txns are nested more than {TXN_DEPTH_MAX} deep")
    for compare in txn.when:
        if not isinstance(compare, Compare):
            raise TypeError(
                "the 'when' argument of a txn must contain conditions such as kv.version(key) == "
                f"0, not {compare!r}"
            )
        target.compares.append(compare.message)
    for operation in txn.then:
        write_operation(target.success.add(), operation, depth)
    for operation in txn.otherwise:
        write_operation(target.failure.add(), operation, depth)
