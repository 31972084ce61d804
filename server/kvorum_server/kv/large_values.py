"""Stores large values apart from their keys, so that counting and listing keys does not read them.

Normally a key's value and metadata are stored in one row of the table named *current*. From feature
level 5 (the cluster-wide format version), a large value and its metadata are stored in a second
table, named *large*. The row in the current table then holds only a *summary*: the key's create
revision, mod revision, version counter and lease id.

A summary is shorter than any row with complete metadata, so it is recognized by its length.

A large value that was written below level 5 stays in the current table until its key is written
again.
"""

from collections.abc import Iterator

from kvorum_server.kv.rows import SUMMARY, VERSION
from kvorum_server.storage.engine import RowSource
from kvorum_server.storage.rows import (
    PREFIX_BYTES,
    DamagedRows,
    Table,
    table_end,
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


def read_current(view: RowSource, space: int, current_key: bytes) -> bytes | None:
    """Return the newest version of a user key, including its value, or None if the key does not
    exist. `current_key` is the key's storage key in the table of current versions.

    Raise DamagedRows if the value is stored separately and is missing.
    """
    row = view.get(current_key)
    if row is None or len(row) != SUMMARY_BYTES:
        return row
    return _checked(space, current_key, row, view.get(large_key(space, current_key)))


def scan_current(
    view: RowSource, space: int, start: bytes, end: bytes, *, reverse: bool, values: bool
) -> Iterator[tuple[bytes, bytes]]:
    """Iterate over the table that holds the latest value of each key, from the storage key `start`
    up to but excluding `end`.

    Each item is (storage key, encoded metadata and value). If `values` is false, the item for a
    large value has only the metadata.

    `view` is the storage to read. The caller must not modify it during the iteration.
    """
    if start >= end:
        return iter(())
    rows = view.scan(start, end, reverse=reverse)
    return _with_values(view, space, rows, start, end, reverse) if values else rows


def _with_values(
    view: RowSource,
    space: int,
    rows: Iterator[tuple[bytes, bytes]],
    start: bytes,
    end: bytes,
    reverse: bool,
) -> Iterator[tuple[bytes, bytes]]:
    # Both tables have the same order, so a second scan is faster than one lookup per value.
    large: Iterator[tuple[bytes, bytes]] | None = None
    for key, row in rows:
        if len(row) != SUMMARY_BYTES:
            yield key, row
            continue
        wanted = large_key(space, key)
        if large is None and reverse:
            large = view.scan(large_key(space, start), wanted + b"\x00", reverse=True)
        elif large is None:
            is_open = len(end) == PREFIX_BYTES  # the range extends to the end of the table
            bound = table_end(space, Table.LARGE) if is_open else large_key(space, end)
            large = view.scan(wanted, bound)
        found = next(large, None)
        yield key, _checked(space, key, row, found[1] if found and found[0] == wanted else None)


def _checked(space: int, current_key: bytes, summary: bytes, version: bytes | None) -> bytes:
    if version is None or not version.startswith(summary):
        raise DamagedRows(
            space,
            f"the value of the key {unescape(current_key[PREFIX_BYTES:])!r} is missing from "
            "storage, or belongs to another revision of that key",
        )
    return version
