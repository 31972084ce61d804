"""An in-memory engine, used as the reference implementation and in simulations.

``flush`` does nothing, and all rows are lost when the process exits. The simulator's engine adds
crash behaviour on top.
"""

from bisect import bisect_left, insort
from collections.abc import Collection, Iterator, Mapping
from weakref import WeakSet

from kvorum_server.storage.engine import SPACE_BYTES, DataSize, EngineStats, space_prefix


class MemorySnapshot:
    """A point-in-time view of a :class:`MemoryEngine`."""

    __slots__ = ("__weakref__", "_keys", "_readers", "_rows")

    def __init__(
        self, rows: dict[bytes, bytes], keys: list[bytes], readers: WeakSet[object]
    ) -> None:
        self._rows = rows
        self._keys = keys
        self._readers = readers
        readers.add(self)

    def clock(self) -> float:
        """Return 0, because reads never wait."""
        return 0.0

    def get(self, key: bytes) -> bytes | None:
        """Return the value stored under `key` in this snapshot, or None if the key is absent."""
        assert self in self._readers, "read from a closed snapshot"
        return self._rows.get(key)

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Iterate lazily over the rows in [start, end), in key order or in reverse."""
        assert self in self._readers, "read from a closed snapshot"
        rows = _scan(self._rows, self._keys, start, end, reverse)
        self._readers.add(rows)
        return rows

    def close(self) -> None:
        """Release the snapshot. Idempotent. Scans that have started continue."""
        self._readers.discard(self)


class MemoryEngine:
    """Stores all rows in one dictionary, with a sorted list of keys for scans.

    A point read is one dictionary lookup, and a scan starts with a binary search. Snapshots and
    unfinished scans share both structures with the engine, and the next write copies them first.
    Readers are tracked through weak references, so an abandoned scan causes no copy.

    >>> engine = MemoryEngine()
    >>> engine.write({b"a": b"1", b"b": b"2", b"c": b"3"})
    >>> before = engine.snapshot()
    >>> engine.write({b"a": None, b"b": b"changed"})
    >>> list(engine.scan(b"a", b"z"))
    [(b'b', b'changed'), (b'c', b'3')]
    >>> list(before.scan(b"a", b"c", reverse=True))
    [(b'b', b'2'), (b'a', b'1')]
    """

    __slots__ = ("_bytes", "_keys", "_readers", "_rows")

    def __init__(self) -> None:
        self._rows: dict[bytes, bytes] = {}
        self._keys: list[bytes] = []
        self._readers: WeakSet[object] = WeakSet()
        self._bytes = 0

    def get(self, key: bytes) -> bytes | None:
        """Return the value stored under `key`, or None if the key is absent."""
        return self._rows.get(key)

    def clock(self) -> float:
        """Return 0, because reads never wait."""
        return 0.0

    def peek(self, key: bytes) -> tuple[bool, bytes | None]:
        """Return ``(True, get(key))``, because no row needs a disk read."""
        return True, self.get(key)

    def skip_empty(self, start: bytes) -> bytes:
        """Return the first key from `start`, or a key above all rows."""
        position = bisect_left(self._keys, start)
        return self._keys[position] if position < len(self._keys) else max(start, b"\xff" * 8)

    def get_many(self, keys: list[bytes]) -> list[bytes | None]:
        """Return the value of each key."""
        return [self.get(key) for key in keys]

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the rows in [start, end) as of this call, optionally in reverse."""
        rows = _scan(self._rows, self._keys, start, end, reverse)
        self._readers.add(rows)
        return rows

    def write(self, rows: Mapping[bytes, bytes | None]) -> None:
        """Write `rows` atomically. A value of None deletes the row if it exists."""
        self._copy_on_write()
        table, keys = self._rows, self._keys
        for key, value in rows.items():
            old = table.get(key)
            if old is not None:
                self._bytes -= len(key) + len(old)
            if value is not None:
                if old is None:
                    insort(keys, key)
                table[key] = value
                self._bytes += len(key) + len(value)
            elif old is not None:
                del keys[bisect_left(keys, key)]
                del table[key]
        assert len(table) == len(keys), "the key list does not match the rows"

    def snapshot(self) -> MemorySnapshot:
        """Return a view that later writes do not change."""
        return MemorySnapshot(self._rows, self._keys, self._readers)

    def bulk_snapshot(self) -> MemorySnapshot:
        """Return ``snapshot()``."""
        return self.snapshot()

    def flush(self) -> None:
        """Do nothing, because this storage engine keeps its data only in memory."""

    def drop(self, space: int) -> None:
        """Delete one replica's rows: those whose keys start with the 4-byte integer `space`."""
        start, end = space_prefix(space), space_prefix(space + 1)
        self.write(dict.fromkeys(key for key, _ in self.scan(start, end)))

    def take_dropped_bytes(self, live_spaces: Collection[int]) -> int:
        """Return 0, because this engine has no files."""
        return 0

    def spaces(self) -> list[int]:
        """Return the numbers of the key prefixes that have rows, in ascending order. Each replica
        stores its rows under its own numbered prefix.
        """
        return sorted({int.from_bytes(key[:SPACE_BYTES], "big") for key in self._keys})

    def stats(self) -> EngineStats:
        """Return the total size of all keys and values as the memory use."""
        return EngineStats(disk_bytes=0, memory_bytes=self._bytes)

    def pressure(self) -> float:
        """Return 0, because this engine has no background work."""
        return 0.0

    def data_size(self) -> DataSize:
        """Return the total size of all keys and values in this in-memory storage engine."""
        # Report the size as file_bytes, because the storage quota limits that field.
        return DataSize(self._bytes, 0)

    def usable_bytes(self, free_bytes: int) -> int:
        """Return all of `free_bytes`, because this engine needs no space for compaction."""
        return free_bytes

    def can_flush(self, free_bytes: int) -> bool:
        """Return whether `free_bytes` of disk space is enough for a flush. The result is always
        True, because this in-memory engine writes nothing to disk.
        """
        return True

    def close(self) -> None:
        """Do nothing, because there are no resources to release."""

    def check_invariants(self) -> None:
        """Assert that the key list and byte count match the rows. For tests and simulations."""
        assert self._keys == sorted(self._rows), "the key list must equal the sorted row keys"
        size = sum(len(key) + len(value) for key, value in self._rows.items())
        assert self._bytes == size, "the byte count does not match the rows"

    def _copy_on_write(self) -> None:
        """Copy the whole in-memory table if a scan or snapshot is still reading it. Call this
        before each write, so that those readers do not see the change.
        """
        if self._readers:
            self._rows = self._rows.copy()
            self._keys = self._keys.copy()
            self._readers = WeakSet()


def _scan(
    rows: dict[bytes, bytes], keys: list[bytes], start: bytes, end: bytes, reverse: bool
) -> Iterator[tuple[bytes, bytes]]:
    low = bisect_left(keys, start)
    high = bisect_left(keys, end)
    indexes = range(high - 1, low - 1, -1) if reverse else range(low, high)
    return ((keys[index], rows[keys[index]]) for index in indexes)
