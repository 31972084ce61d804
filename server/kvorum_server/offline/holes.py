"""Reads around the corrupt blocks of a database.

A *hole* is a range of row keys that cannot be scanned. It includes the rows of intact files in that
range, because the corrupt block may hold newer versions of them or their deletions.
"""

from collections.abc import Callable, Iterator
from typing import NamedTuple

from kvorum_server.storage.engine import SPACE_BYTES, RowSource, space_prefix
from kvorum_server.storage.errors import EngineDamage

SEARCH_BYTES_MAX = 256
"""The number of bytes by which the end key of a hole may be longer than its start key. A longer end
key is rounded up.
"""


class Hole(NamedTuple):
    """The row keys in [start, end)."""

    start: bytes
    end: bytes


def moved(hole: Hole, old_space: int, space: int) -> Hole:
    """Return the range of `space` that corresponds to `hole` in `old_space`."""
    start = space_prefix(space) + hole.start[SPACE_BYTES:]
    if hole.end >= space_prefix(old_space + 1):
        return Hole(start, space_prefix(space + 1))
    return Hole(start, space_prefix(space) + hole.end[SPACE_BYTES:])


def readable_rows(
    rows: RowSource, start: bytes, end: bytes, holes: list[Hole]
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the readable rows in [start, end), and append the holes between them to `holes`."""
    while start < end:
        try:
            for key, row in rows.scan(start, end):
                yield key, row
                start = key + b"\x00"
            return
        except EngineDamage:
            resume = _end_of_hole(rows, start, end)
        if holes and holes[-1].end == start:
            holes[-1] = Hole(holes[-1].start, resume)
        elif resume > start:  # otherwise the error did not recur, and the scan is retried
            holes.append(Hole(start, resume))
        start = resume


def _end_of_hole(rows: RowSource, start: bytes, end: bytes) -> bytes:
    """Return the end of the hole at `start`, or `start` if a scan from there now succeeds.

    The keys of a corrupt block are unknown, so this searches for the lowest key from which a scan
    no longer fails with the same error. An error names its file and offset, so the search cannot
    confuse two corrupt blocks.
    """
    error = _error_at(rows, start, end)
    if error is None:  # the read has failed only once
        return start

    def is_before_end(key: bytes) -> bool:
        return key <= start or (key < end and _error_at(rows, key, end) == error)

    # Build the highest key that is still in the hole, one byte at a time. Its successor, which is
    # that key with a zero byte appended, ends the hole.
    prefix = b""
    while is_before_end(prefix + b"\x00"):
        # If the key has become too long, end the hole after all keys that start with `prefix`.
        if len(prefix) > len(start) + SEARCH_BYTES_MAX:
            stem = prefix.rstrip(b"\xff")
            return min(end, stem[:-1] + bytes([stem[-1] + 1]))
        prefix = _longest_step(prefix, is_before_end)
    return min(end, prefix + b"\x00")


def _longest_step(prefix: bytes, holds: Callable[[bytes], bool]) -> bytes:
    """Return `prefix` plus the highest byte for which `holds` is true.

    `holds` must be true for the byte 0.
    """
    low, high = 0, 256
    while high - low > 1:
        middle = (low + high) // 2
        if holds(prefix + bytes([middle])):
            low = middle
        else:
            high = middle
    return prefix + bytes([low])


def _error_at(rows: RowSource, start: bytes, end: bytes) -> str | None:
    try:
        next(rows.scan(start, end), None)
    except EngineDamage as damage:
        return damage.reason
    return None
