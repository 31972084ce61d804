"""Iterates over RocksDB rows in both directions, skipping runs of tombstones.

A *cursor* owns the iterators of one scan, or of one snapshot that several scans share. Iterators
keep the database open, so the engine must be able to release them while a caller still holds the
scan.
"""

from collections.abc import Callable, Iterator
from typing import TypeAlias

from rocksdict import RdictIter

from kvorum_server.storage.gaps import Gaps

TOMBSTONES_MAX = 100
"""The number of consecutive deleted keys (tombstones) that a scan steps over one by one. A longer
run is remembered, so that later scans can jump over it. Stepping over this many is cheap, even when
RocksDB is busy.
"""

Row: TypeAlias = tuple[bytes, bytes]
Present: TypeAlias = Callable[[], Gaps | None]
"""The type of a callback that returns the key ranges presently known to be empty, which a scan may
skip. The callback returns None if the database was written to after the scan started.
"""


class Cursor:
    """Holds the RocksDB iterators of a scan, so that the engine can free them at any time.

    There are two iterators, which see the same data. ``limited`` stops after TOMBSTONES_MAX
    consecutive deleted keys (tombstones). If that range of deleted keys is already known (see
    ``gaps.py``), the scan jumps over it. Otherwise ``iterator``, which has no such limit, finds the
    end of the range, and the range is recorded for later scans.

    ``bound`` is the upper bound of both iterators. It keeps them from reading tombstones beyond the
    scanned range. RocksDB holds only a pointer to these bytes, so the cursor keeps them alive.

    ``moves`` counts seeks, so that a scan can detect that another scan has moved a shared cursor.
    Using a released cursor is a bug and raises AttributeError.
    """

    __slots__ = ("__weakref__", "_fail", "bound", "iterator", "limited", "moves")

    def __init__(
        self,
        iterator: RdictIter,
        limited: RdictIter,
        bound: bytes,
        fail: Callable[[Exception], Exception],
    ) -> None:
        self.iterator = iterator
        self.limited = limited
        self.bound = bound
        self.moves = 0
        self._fail = fail

    def release(self) -> None:
        """Free the iterators, which would otherwise keep the database open. Call at most once."""
        del self.iterator, self.limited

    def check(self) -> None:
        """Raise EngineDamage if this cursor's RocksDB iterator stopped because of an error.

        On corrupt data, an iterator stops as if it had reached the last key. Without this check, a
        scan would return incomplete results, and the replica would diverge from the others.
        """
        # In rocksdict, only the low-level RdictIter has status(), which is why cursors use it.
        try:
            self.iterator.status()
        except Exception as error:
            raise self._fail(error) from error

    def hit_tombstone_limit(self) -> bool:
        """Return whether RocksDB stopped this cursor's scan early because of too many consecutive
        deleted keys (tombstones). Only the iterator in the attribute ``limited`` has such a limit.
        """
        try:
            self.limited.status()
        except Exception as error:
            if str(error).startswith("Result incomplete"):
                return True
            raise self._fail(error) from error
        return False


def walk(cursor: Cursor, start: bytes, present: Present) -> Iterator[Row]:
    """Yield (key, value) pairs in key order, from the key `start` to the upper bound of `cursor`.

    `present` is a callback that returns the key ranges that are presently known to be empty, or
    None. The scan jumps over those ranges to save time.
    """
    # Never keep an iterator in a local variable. Closing the engine must free all iterators, even
    # while this generator is suspended, and the engine can free only those in the cursor.
    while True:
        gaps = present()
        if gaps is not None:
            start = gaps.forwards(start)
        cursor.limited.seek(start)
        if cursor.limited.valid():
            while cursor.limited.valid():
                key = cursor.limited.key()
                yield key, cursor.limited.value()
                cursor.limited.next()
            start = key + b"\x00"
        if not cursor.hit_tombstone_limit():
            return
        gaps = present()
        if gaps is None or gaps.forwards(start) == start:
            cursor.iterator.seek(start)
            cursor.check()
            end = cursor.iterator.key() if cursor.iterator.valid() else cursor.bound
            if gaps is not None:
                gaps.found(start, end)
            start = end


def walk_backwards(cursor: Cursor, start: bytes, present: Present) -> Iterator[Row]:
    """Yield (key, value) pairs in descending key order. The scan covers the keys from `start`
    (inclusive) to ``cursor.bound`` (exclusive).
    """
    end = cursor.bound
    while start < end:
        gaps = present()
        if gaps is not None and (end := gaps.backwards(end)) <= start:
            return
        _seek_before(cursor.limited, end)
        while cursor.limited.valid():
            end = cursor.limited.key()
            if end < start:
                return
            yield end, cursor.limited.value()
            if end == start:
                return
            cursor.limited.prev()
        if not cursor.hit_tombstone_limit():
            return
        gaps = present()
        if gaps is None or gaps.backwards(end) == end:
            # Rows between the last gap and here may have been deleted. Do not scan the gap itself
            # again.
            first = start if gaps is None else gaps.last_end(end, start)
            last = _end_of_last(cursor, first, end)
            if gaps is not None:
                gaps.found(last, end)
            end = last


def _end_of_last(cursor: Cursor, start: bytes, end: bytes) -> bytes:
    """Return an exclusive upper bound for the keys stored in [start, end): the largest such key
    with a zero byte appended. Return `start` if the range has no keys.
    """
    # The reverse seek below finds the largest key. In an empty range, it would continue past
    # `start` through all earlier tombstones, because lower bounds on iterators do not work in
    # rocksdict. A forward seek therefore checks first that the range has a key.
    cursor.iterator.seek(start)
    cursor.check()
    if not cursor.iterator.valid() or cursor.iterator.key() >= end:
        return start
    _seek_before(cursor.iterator, end)
    cursor.check()
    last: bytes = cursor.iterator.key()
    return last + b"\x00"


def _seek_before(iterator: RdictIter, end: bytes) -> None:
    iterator.seek_for_prev(end)
    if iterator.valid() and iterator.key() == end:
        iterator.prev()


def walk_shared(cursor: Cursor, start: bytes, end: bytes, reverse: bool) -> Iterator[Row]:
    """Yield the (key, value) pairs in [start, end), using a `cursor` that other scans also use. If
    another scan moves the cursor, this scan seeks back to its own position before it continues.
    """
    _seek(cursor, end if reverse else start, reverse, past=reverse)
    while cursor.iterator.valid():
        moves, key = cursor.moves, cursor.iterator.key()
        if not start <= key < end:
            return
        yield key, cursor.iterator.value()
        if cursor.moves != moves:
            _seek(cursor, key, reverse, past=True)
        elif reverse:
            cursor.iterator.prev()
        else:
            cursor.iterator.next()
    cursor.check()


def _seek(cursor: Cursor, key: bytes, reverse: bool, *, past: bool) -> None:
    """Position `cursor` at `key` or, if that key is absent, at the next row in the scan direction.
    If `past` is true, a row at exactly `key` is skipped.
    """
    cursor.moves += 1
    iterator = cursor.iterator
    if reverse:
        iterator.seek_for_prev(key)
    else:
        iterator.seek(key)
    if past and iterator.valid() and iterator.key() == key:
        if reverse:
            iterator.prev()
        else:
            iterator.next()
