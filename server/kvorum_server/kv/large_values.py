"""Stores large values apart from their keys, so that counting and listing keys does not read them.

Normally a key's value and metadata are stored in one row of the table named *current*. From feature
level 5 (the cluster-wide format version), a large value and its metadata are stored in a second
table, named *large*. The row in the current table then holds only a *summary*: the key's create
revision, mod revision, version counter and lease id.

A summary is shorter than any row with complete metadata, so it is recognized by its length.

A large value that was written below level 5 stays in the current table until its key is written
again.
"""

from kvorum_server.kv.cache import RowCache
from kvorum_server.kv.rows import SUMMARY, VERSION
from kvorum_server.storage.engine import RowSource
from kvorum_server.storage.rows import (
    PREFIX_BYTES,
    DamagedRows,
    Table,
    table_prefix,
    unescape,
)

LARGE_VALUES_LEVEL = 5
"""The first cluster-wide format version in which large values are stored apart from their keys."""

LARGE_VERSION_BYTES = VERSION.size + 1024
"""The size in bytes, including metadata, from which a value is stored in the table for large
values.

Replicas must agree on this threshold, so it cannot change.
"""

SUMMARY_BYTES = SUMMARY.size


def large_key(space: int, current_key: bytes) -> bytes:
    """Return the storage key under which a large value is stored.

    `current_key` is the storage key of the value's metadata. The result is `current_key` with its
    prefix replaced by that of the table for large values. `space` is the number that prefixes all
    storage keys of the replica.
    """
    return table_prefix(space, Table.LARGE) + current_key[PREFIX_BYTES:]


def value_key(space: int, current_key: bytes, row: bytes) -> bytes | None:
    """Return the key of the row that holds the value of `row`, or None if `row` is complete."""
    return large_key(space, current_key) if len(row) == SUMMARY_BYTES else None


def with_value(view: RowSource, space: int, current_key: bytes, row: bytes) -> bytes:
    """Return the complete version for `row`. Raise DamagedRows if its value is missing."""
    key = value_key(space, current_key, row)
    if key is None:
        return row
    version = view.get(key)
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
        if len(row) != SUMMARY_BYTES:
            return row
        cached = self._cache.peek(current_key)
        if cached is not None and cached.startswith(row):
            return cached
        self.reads += 1
        return with_value(self._view, self._space, current_key, row)
