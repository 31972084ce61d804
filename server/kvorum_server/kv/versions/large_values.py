"""Stores values of 1 KiB or more apart from their keys. The layout depends on the feature level of
the entry that wrote the value, and a key changes its layout only when it is written again.

* From level 6, the value is stored once, in the *value* table, under its mod revision and key. The
  current, history and event rows hold a *reference*: a version header with ``REFERENCE_CHUNK`` and
  the value's length in place of the event's position. The value's row is never modified, and is
  deleted when the revision that replaced it is compacted.
* At level 5, the *large* table holds the current version, and the current row holds a *summary*,
  which is recognized by its length. The event has a second copy of the value.
* Below level 5, the value is stored like a small one.

Counting, listing or deleting keys thus reads no large values. RocksDB's blob files are not used,
because the binding's iterator loads every blob that it passes, and their garbage collection needs
an unpredictable amount of free space.

A reference followed by its value is a complete version. That form exists only in memory.
See ``kv/rows.py`` for the tables, the version header and chunks.
"""

from typing import Final

from kvorum_server.kv.rows import REVISION, SUMMARY, VERSION, mod_revision
from kvorum_server.kv.versions.cache import RowCache
from kvorum_server.storage.engine import RowSource
from kvorum_server.storage.rows import (
    PREFIX_BYTES,
    DamagedRows,
    Table,
    table_prefix,
    unescape,
)

LARGE_VERSION_BYTES: Final = VERSION.size + 1024
"""The size, including the header, from which a version is large. Replicas must agree on it."""

SUMMARY_BYTES: Final = SUMMARY.size
REFERENCE_BYTES: Final = VERSION.size

REFERENCE_CHUNK: Final = 0xFFFF
"""The chunk number that marks a reference. The events of one entry never fill that many chunks."""


def has_value_row(version: bytes) -> bool:
    """Return whether `version` is a reference, with or without its value."""
    # Bytes 32 and 33 of the header are the chunk number.
    return len(version) >= REFERENCE_BYTES and version[32] == 0xFF and version[33] == 0xFF


def is_reference(version: bytes) -> bool:
    return len(version) == REFERENCE_BYTES and has_value_row(version)


def value_bytes(reference: bytes) -> int:
    size: int = VERSION.unpack_from(reference)[5]
    return size


def value_row_key(space: int, revision: int, escaped: bytes) -> bytes:
    return table_prefix(space, Table.VALUE) + REVISION.pack(revision) + escaped


def large_key(space: int, current_key: bytes) -> bytes:
    return table_prefix(space, Table.LARGE) + current_key[PREFIX_BYTES:]


def value_key(space: int, current_key: bytes, row: bytes) -> bytes | None:
    """Return the key of the row that holds the value of `row`, or None if `row` is complete."""
    if is_reference(row):
        return value_row_key(space, mod_revision(row), current_key[PREFIX_BYTES:])
    return large_key(space, current_key) if len(row) == SUMMARY_BYTES else None


def with_value(view: RowSource, space: int, current_key: bytes, row: bytes) -> bytes:
    """Return the complete version for `row`. Raise DamagedRows if its value is missing."""
    key = value_key(space, current_key, row)
    if key is None:
        return row
    version = view.get(key)
    if version is not None and is_reference(row):
        version = row + version if len(version) == value_bytes(row) else None
    if version is None or not version.startswith(row):
        raise DamagedRows(
            space,
            f"the value of the key {unescape(current_key[PREFIX_BYTES:])!r} is missing from "
            "storage, or belongs to another revision of that key",
        )
    return version


class Values:
    """Adds large values to the rows of `view`, from `cache` if possible.

    ``reads`` counts the values that were read from `view`. Each may have waited for the disk.
    """

    __slots__ = ("_cache", "_space", "_view", "reads")

    def __init__(self, view: RowSource, space: int, cache: RowCache) -> None:
        self._view = view
        self._space = space
        self._cache = cache
        self.reads = 0

    def complete(self, current_key: bytes, row: bytes) -> bytes:
        """Return the complete version for `row`, which need not be the key's newest."""
        if len(row) != SUMMARY_BYTES and not is_reference(row):
            return row
        cached = self._cache.peek(current_key)
        # The cached version is usable if it has the same header as `row` and includes the value.
        if cached is not None and len(cached) > len(row) and cached.startswith(row):
            return cached
        self.reads += 1
        return with_value(self._view, self._space, current_key, row)
