"""The overlay, through which the commands of one turn see each other's changes.

A point access is one dictionary lookup. Only a scan updates the sorted list of keys.
"""

from bisect import bisect_left, insort
from collections.abc import Iterator
from itertools import islice

from kvorum_server.storage.engine import Engine


class Overlay:
    """The write buffer that all state machines of a node share.

    >>> from tests.kit.memory_engine import MemoryEngine
    >>> engine = MemoryEngine()
    >>> engine.write({b"a": b"1", b"b": b"2"})
    >>> overlay = Overlay(engine)
    >>> overlay.put(b"c", b"3"); overlay.delete(b"a")
    >>> list(overlay.scan(b"a", b"z")), overlay.get(b"a")
    ([(b'b', b'2'), (b'c', b'3')], None)
    >>> overlay.flush(); engine.get(b"c")
    b'3'
    """

    __slots__ = ("_keys", "_rows", "engine", "prefetched", "prefetched_ranges")

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self._rows: dict[bytes, bytes | None] = {}
        self._keys: list[bytes] = []
        """The keys that `_rows` had at the last scan, in order."""
        self.prefetched: dict[bytes, bytes | None] | None = None
        """Rows that ``kv/prefetch.py`` has read in advance for the running entry or query."""
        self.prefetched_ranges: dict[tuple[bytes, bytes], list[tuple[bytes, bytes]]] | None = None
        """The key ranges that were read in advance, each with all its rows, by (start, end)."""

    def __len__(self) -> int:
        return len(self._rows)

    def get(self, key: bytes) -> bytes | None:
        # Most lookups miss, and catching KeyError would cost three times as much.
        if key in self._rows:
            return self._rows[key]
        prefetched = self.prefetched
        if prefetched is not None and key in prefetched:
            return prefetched[key]
        return self.engine.get(key)

    def peek(self, key: bytes) -> tuple[bool, bytes | None]:
        """Return ``(True, get(key))``, or ``(False, None)`` if that would need a disk read."""
        if key in self._rows:
            return True, self._rows[key]
        return self.engine.peek(key)

    def put(self, key: bytes, value: bytes) -> None:
        self._rows[key] = value

    def delete(self, key: bytes) -> None:
        self._rows[key] = None

    def needs_engine(self, start: bytes, end: bytes) -> bool:
        """Return whether a scan of [start, end) must read the engine. It need not if the buffer has
        replaced the only rows that the engine may have there, such as the key of a released lock.
        """
        key = self.engine.skip_empty(start)
        while key < end and key in self._rows:
            key = self.engine.skip_empty(key + b"\x00")
        return key < end

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the rows in [start, end) as of this call, optionally in reverse."""
        self._sort_keys()
        changed = self._keys[bisect_left(self._keys, start) : bisect_left(self._keys, end)]
        below: Iterator[tuple[bytes, bytes]]
        rows = self.prefetched_ranges.get((start, end)) if self.prefetched_ranges else None
        if rows is not None:
            below = iter(rows[::-1] if reverse else rows)
        elif not changed or self.needs_engine(start, end):
            below = self.engine.scan(start, end, reverse=reverse)
        else:
            below = iter(())
        if not changed:
            return below
        if reverse:
            changed.reverse()
        return _merge([(key, self._rows[key]) for key in changed], below, reverse)

    def _sort_keys(self) -> None:
        added = len(self._rows) - len(self._keys)
        if added > len(self._keys):
            self._keys = sorted(self._rows)
        elif added:
            # No key is removed before `flush`, so the new ones are the last of the dictionary.
            for key in islice(reversed(self._rows), added):
                insort(self._keys, key)

    def changes(self) -> list[tuple[bytes, bytes | None]]:
        """Return the buffered rows. A value of None is a deletion."""
        return list(self._rows.items())

    def flush(self) -> None:
        if self._rows:
            self.engine.write(self._rows)
            self._rows = {}
            self._keys = []


def _merge(
    above: list[tuple[bytes, bytes | None]], below: Iterator[tuple[bytes, bytes]], reverse: bool
) -> Iterator[tuple[bytes, bytes]]:
    """Merge the changes `above` into the stored rows `below`, both in scan order. A value of None
    deletes a row.
    """
    row = next(below, None)
    for key, value in above:
        while row is not None and (row[0] > key if reverse else row[0] < key):
            yield row
            row = next(below, None)
        if row is not None and row[0] == key:
            row = next(below, None)
        if value is not None:
            yield key, value
    if row is not None:
        yield row
        yield from below
