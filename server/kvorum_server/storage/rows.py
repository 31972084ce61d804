"""Defines the layout of the storage keys that all state machines use.

The key of a row has three parts:

1. The space (4 bytes).
2. The *table* (1 byte): the kind of row.
3. The rest, which each state machine defines for its own tables.

A user key in the third part is *escaped*: each zero byte becomes ``00 FF``, and ``00 01``
terminates the key.
"""

import enum
import struct
from dataclasses import dataclass
from typing import Final, Self

from kvorum_proto.levels import FORMAT_7_LEVEL
from kvorum_server.storage.engine import SPACE_BYTES
from kvorum_server.storage.errors import NewerFormat, StorageError

ROWS_FORMAT: Final = 7
"""Incremented whenever the meaning of a row changes. See ``tests/scripts/mvcc/rows.txt``."""

# The next five constants name rows of `Table.META`.
SWEEP: Final = b"sweep"
"""The row that lists the rest of a large delete (``kv/commands/sweep.py``)."""

HIDDEN: Final = b"hidden"
"""The row with the revision below which the history is hidden from etcd's API."""

RENEWED: Final = b"renewed"
"""The row with the log time of the last keep-alive of a key with a TTL."""

FREEZE: Final = b"freeze"
"""The row with the freeze epoch (``freeze.py``)."""

CLEARED: Final = b"cleared"
"""The row that records how far compacted history has been deleted. Each replica deletes at its own
pace, so ``replica/state_hash.py`` omits this row.
"""

PREFIX_BYTES: Final = SPACE_BYTES + 1
"""The length of the space and the table in a row key."""

KEY_END: Final = b"\x00\x01"

_PREFIX: Final = struct.Struct(">IB")
_META: Final = struct.Struct(">HQQQqq")


class Table(enum.IntEnum):
    """The kind of a row. The values are stored, so never renumber them.

    ``kv/rows.py`` describes a partition's tables. The tables from ``MEMBER`` on belong to the
    catalog (``placement/catalog.py``).
    """

    META = 0
    CURRENT = 1
    HISTORY = 2
    EVENT = 3
    SESSION = 4
    LEASE = 5
    LEASE_KEY = 6
    PREPARED = 7
    DECIDED = 8
    PHASE = 9
    REQUEST = 10
    LARGE = 11
    VALUE = 12
    TTL = 13
    TTL_DEADLINE = 14
    TTL_OWNER = 15
    MEMBER = 16
    EXPECTED_MEMBER = 17
    REMOVED_MEMBER = 18
    PLACEMENT = 19
    REPORT = 20
    USER = 21
    ROLE = 22
    AUTH = 23
    REVOKED_CERTIFICATE = 24
    BACKUP = 25
    TOKEN = 26
    ARCHIVE = 27


class DamagedRows(StorageError):
    """A replica's stored rows are invalid or contradict each other, so they cannot be the result of
    applying its log.
    """

    def __init__(self, space: int, reason: str) -> None:
        super().__init__(f"the stored data of a replica is damaged (storage id {space}): {reason}")
        self.space = space
        self.reason = reason


def rows_format(level: int) -> int:
    """Return the row format of the feature `level`. The format is stored, so that an older release
    rejects rows that it would misread.

    >>> [rows_format(level) for level in range(4, 11)]
    [1, 2, 3, 4, 5, 6, 7]
    """
    # An older release also rejects log entries of a newer feature level, but that check misses
    # entries that are already applied or that arrive as part of a snapshot.
    if level >= FORMAT_7_LEVEL:
        return 7
    # Each of the levels 5 to 9 introduced one format.
    return max(1, level - 3)


def table_prefix(space: int, table: Table) -> bytes:
    """Return the prefix of the row keys of `table` in `space`.

    >>> table_prefix(1, Table.HISTORY)
    b'\\x00\\x00\\x00\\x01\\x02'
    """
    return _PREFIX.pack(space, table)


def table_end(space: int, table: Table) -> bytes:
    """Return the exclusive upper bound of the row keys of `table` in `space`."""
    return _PREFIX.pack(space, table + 1)


def escape(key: bytes) -> bytes:
    """Return the escaped form of `key`. Escaped keys sort in the same order as the original keys.

    Plain ``key + revision`` would interleave the versions of ``b"a\\x00"`` with those of ``b"a"``.

    >>> escape(b"a"), escape(b"a\\x00b")
    (b'a\\x00\\x01', b'a\\x00\\xffb\\x00\\x01')
    """
    return key.replace(b"\x00", b"\x00\xff") + KEY_END


def unescape(escaped: bytes) -> bytes:
    """Return the original key from the output of :func:`escape`.

    >>> unescape(escape(b"a\\x00b"))
    b'a\\x00b'
    """
    assert escaped.endswith(KEY_END), "an escaped key must end with KEY_END"
    return escaped[:-2].replace(b"\x00\xff", b"\x00")


def is_single_key(key: bytes, range_end: bytes) -> bool:
    """Return whether a client's range can contain only `key`."""
    if not range_end:
        return True
    # For an empty `key`, this `range_end` is a single zero byte, which selects all keys.
    return bool(key) and range_end == key + b"\x00"


def table_range(space: int, table: Table, key: bytes, range_end: bytes) -> tuple[bytes, bytes]:
    """Return the row keys [start, end) of a client's range; empty if start >= end.

    An empty `range_end` selects only `key`, and a single zero byte all keys from `key` on.
    """
    prefix = table_prefix(space, table)
    start = prefix + escape(key)
    if not range_end:
        return start, prefix + escape(key + b"\x00")
    if range_end == b"\x00":
        return start, table_end(space, table)
    return start, prefix + escape(range_end)


@dataclass(slots=True)  # not frozen, because every write creates one
class MetaRow:
    """The index, term and log time of the last applied entry, and the current and compacted
    revisions (0 in the catalog). It is written atomically with each entry's changes.

    This row sorts first and starts with the row format, so that the format can be checked before
    any other row is read.
    """

    index: int
    term: int
    stamp: int
    revision: int
    compacted_revision: int
    format: int

    def __init__(
        self,
        index: int = 0,
        term: int = 0,
        stamp: int = 0,
        revision: int = 0,
        compacted_revision: int = 0,
        format: int = 1,
    ) -> None:
        # Hand-written for speed: mypyc does not compile generated constructors.
        self.index = index
        self.term = term
        self.stamp = stamp
        self.revision = revision
        self.compacted_revision = compacted_revision
        self.format = format

    @staticmethod
    def key(space: int) -> bytes:
        return table_prefix(space, Table.META)

    def encode(self) -> bytes:
        return _META.pack(
            self.format, self.index, self.term, self.stamp, self.revision, self.compacted_revision
        )

    @classmethod
    def decode(cls, space: int, row: bytes) -> Self:
        """Decode `row`. Raise NewerFormat if it is too new, or DamagedRows if it is invalid."""
        found = int.from_bytes(row[:2], "big")
        if found > ROWS_FORMAT:
            raise NewerFormat(
                f"the stored state of a replica (RocksDB key prefix {space})", found, ROWS_FORMAT
            )
        if found == 0 or len(row) != _META.size:
            raise DamagedRows(
                space,
                f"the replica's metadata has {len(row)} bytes (expected {_META.size}) and "
                f"format version {found} (expected 1 to {ROWS_FORMAT})",
            )
        _, index, term, stamp, revision, compacted_revision = _META.unpack(row)
        return cls(index, term, stamp, revision, compacted_revision, found)
