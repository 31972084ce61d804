"""Scans RocksDB rows forwards or backwards, and skips long runs of deleted keys (tombstones).

RocksDB cannot close while any of its iterators exists. Scans therefore keep their iterators in a
:class:`Cursor`. When the storage engine closes, it frees the iterators of all cursors, even those
of unfinished scans.
"""

from collections.abc import Callable, Iterator

from rocksdict import RdictIter

from kvorum_server.storage.gaps import Gaps

TOMBSTONES_MAX = 100
"""The longest run of tombstones that is cheap to step over. Later scans jump over a longer one."""

type Row = tuple[bytes, bytes]
type Present = Callable[[], Gaps | None]
"""Returns the empty key ranges that a scan may skip (see ``gaps.py``). Returns None after a write,
because the gaps may no longer match the scan's view.
"""


class Cursor:
    """A pair of RocksDB iterators that read the same point-in-time view of the database.

    :meth:`pin` calls `create` to get ``iterator``. `fail` converts an error of RocksDB to the
    exception to raise.
    """

    __slots__ = ("__weakref__", "_create", "_fail", "bound", "iterator", "limited", "moves")

    def __init__(
        self,
        create: Callable[[], RdictIter],
        limited: RdictIter,
        bound: bytes,
        fail: Callable[[Exception], Exception],
    ) -> None:
        self._create: Callable[[], RdictIter] | None = create
        self.iterator: RdictIter
        """The iterator that steps over any number of tombstones. It exists after :meth:`pin`."""
        self.limited = limited
        """The iterator that stops after TOMBSTONES_MAX consecutive tombstones."""
        # RocksDB holds only a pointer to these bytes, so the cursor must keep them alive.
        self.bound = bound
        """The exclusive upper bound of both iterators. It keeps them from stepping over deleted
        keys beyond the scanned range.
        """
        self.moves = 0
        """A counter of seeks. The scans of a snapshot can share a cursor. They use this counter to
        detect that another read has moved the cursor.
        """
        self._fail = fail

    def pin(self) -> None:
        """Create ``iterator``, which few scans need. The engine must call this before a write,
        because an iterator sees the rows as of its creation.
        """
        if self._create is not None:
            self.iterator = self._create()
            self._create = None

    def release(self) -> None:
        """Free the iterators. Using them afterwards, or a second call, raises AttributeError."""
        if self._create is None:  # `pin` has created `iterator`
            del self.iterator
        self._create = None
        del self.limited

    def check(self) -> None:
        """Raise EngineDamage if the iterator stopped because of an error. Corruption looks like the
        end of the keys, so a scan would otherwise be incomplete and the replica would diverge.
        """
        # In rocksdict, only the low-level RdictIter has status(), which is why cursors use it.
        try:
            self.iterator.status()
        except Exception as error:
            raise self._fail(error) from error

    def hit_tombstone_limit(self) -> bool:
        """Return whether ``limited`` stopped because of too many consecutive tombstones."""
        try:
            self.limited.status()
        except Exception as error:
            if str(error).startswith("Result incomplete"):
                return True
            raise self._fail(error) from error
        return False


def walk(cursor: Cursor, start: bytes, present: Present) -> Iterator[Row]:
    """Yield the rows in [start, cursor.bound), skipping the gaps that `present` returns."""
    # Never keep an iterator in a local variable, where the closing engine could not free it.
    while True:
        gaps = present()
        if gaps is not None:
            start = gaps.forwards(start)
        cursor.limited.seek(start)
        if cursor.limited.valid():
            # `key` returns None at the end, which saves a call of `valid` per row.
            while (found := cursor.limited.key()) is not None:
                key = found
                yield key, cursor.limited.value()
                cursor.limited.next()
            start = key + b"\x00"
        if not cursor.hit_tombstone_limit():
            return
        # The scan has reached a long run of deleted keys. If the run is a known gap, the next
        # iteration jumps over it. Otherwise find the end of the run, and record it for later scans.
        gaps = present()
        if gaps is None or gaps.forwards(start) == start:
            cursor.pin()
            cursor.iterator.seek(start)
            cursor.check()
            end = cursor.iterator.key() if cursor.iterator.valid() else cursor.bound
            if gaps is not None:
                gaps.found(start, end)
            start = end


def walk_backwards(cursor: Cursor, start: bytes, present: Present) -> Iterator[Row]:
    """Yield the rows in [start, cursor.bound) in descending key order."""
    end = cursor.bound
    while start < end:
        gaps = present()
        if gaps is not None:
            end = gaps.backwards(end)
            if end <= start:
                return
        _seek_before(cursor.limited, end)
        while cursor.limited.valid():
            end = cursor.limited.key()
            if end < start:
                return
            yield end, cursor.limited.value()
            if end == start:
                return  # `prev` would step over the tombstones before the range
            cursor.limited.prev()
        if not cursor.hit_tombstone_limit():
            return
        gaps = present()
        if gaps is None or gaps.backwards(end) == end:
            # Search for the previous row only as far as the nearest gap, which the next iteration
            # jumps over.
            first = start if gaps is None else gaps.last_end(end, start)
            last = _end_of_last(cursor, first, end)
            if gaps is not None:
                gaps.found(last, end)
            end = last


def _end_of_last(cursor: Cursor, start: bytes, end: bytes) -> bytes:
    """Return the successor of the largest key in [start, end), or `start` if there is none."""
    # The reverse seek below finds the largest key. In an empty range, it would continue past
    # `start` through all earlier tombstones, because lower bounds on iterators do not work in
    # rocksdict. A forward seek therefore checks first that the range has a key.
    cursor.pin()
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
    """Yield the rows in [start, end). Other reads may move `cursor` between two rows."""
    _seek(cursor, end if reverse else start, reverse, past=reverse)  # `end` is exclusive
    while cursor.iterator.valid():
        moves = cursor.moves
        key = cursor.iterator.key()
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
