"""A simulated storage engine that randomly loses unflushed writes in a crash.

After a crash, the real engine holds a prefix of its batches that includes the last completed flush.
This engine can recover any such prefix. It favors losing everything and losing nothing, because
those cases expose most bugs.

Writes continue during a flush. ``start_flush`` returns the number of batches written so far, and
``finish_flush`` makes those batches durable. ``flush`` does both.

There are two kinds of corruption. *Corrupt* rows raise EngineDamage when read and never return a
wrong value, because the real engine checksums every block. *Lost* files revert the engine to an
older or empty state. That state looks valid, so a node can detect the loss only by comparing it
with the write-ahead log.

While ``read_seconds`` is set, each read of a row outside a small cache advances ``clock``.
After ``charge_writes``, each written row advances it too.

After ``mount``, durable rows use the space of a disk. Deleted and overwritten rows keep their space
until ``rewrite``, or until new rows have caused enough background compaction.

``copy`` returns a backup.
"""

import random
from collections import deque
from collections.abc import Iterator, Mapping, Sized
from weakref import WeakSet

from kvorum_server.storage.engine import DataSize, EngineStats, space_prefix
from kvorum_server.storage.errors import EngineDamage
from tests.kit.memory_engine import MemoryEngine, MemorySnapshot
from tests.simulator.world.disk import SimulatedDisk

Row = tuple[bytes, bytes]

CACHED_ROWS_MAX = 8
CACHED_BLOCKS_MAX = 256
BLOCK_ROWS = 8
"""The number of rows that a scan gets from one disk read."""
READAHEAD_ROWS = 256
"""The same for a bulk scan."""
REWRITE_STEPS = 4
"""A rewrite needs free space for this part of the live rows."""

BAD_CHECKSUM = "Corruption: block checksum mismatch"
BAD_SECTOR = "IO error: While pread offset 0 len 8192: 000009.sst: Input/output error"
"""RocksDB's messages for the two causes of an unreadable row."""


class SimulatedSnapshot(MemorySnapshot):
    """A snapshot that has the corrupt rows and the slow reads of its engine."""

    __slots__ = ("_corrupt", "_engine", "scan_rows")

    def __init__(
        self,
        rows: dict[bytes, bytes],
        keys: list[bytes],
        readers: WeakSet[object],
        corrupt: Mapping[bytes, str],
        engine: SimulatedEngine,
    ) -> None:
        super().__init__(rows, keys, readers)
        self._corrupt = corrupt
        self._engine = engine
        self.scan_rows = BLOCK_ROWS

    def clock(self) -> float:
        """See ``Engine``."""
        return self._engine.clock()

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a row, or raise EngineDamage if it is corrupt."""
        _check_readable(key, self._corrupt)
        row = super().get(key)
        self._engine.waited += self._engine.read_seconds
        return row

    def scan(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[Row]:
        """Yield rows in order, and raise EngineDamage at the first corrupt one."""
        rows = self._engine.slowed(super().scan(start, end, reverse=reverse), self.scan_rows)
        return _readable(rows, self._corrupt) if self._corrupt else rows


class SimulatedEngine(MemoryEngine):
    """An engine that outlives its node. After ``crash``, it holds the recovered state.

    >>> engine = SimulatedEngine(random.Random(3))
    >>> engine.write({b"a": b"1"}); engine.flush()
    >>> engine.write({b"b": b"2", b"c": b"3"})
    >>> engine.crash()
    >>> engine.get(b"a"), engine.get(b"b") == engine.get(b"c") or "torn"
    (b'1', True)
    """

    __slots__ = (
        "_batches",
        "_buffered",
        "_cached",
        "_cached_blocks",
        "_corrupt",
        "_disk",
        "_durable",
        "_durable_bytes",
        "_fallback_state",
        "_flushed",
        "_garbage_bytes",
        "_is_holding",
        "_randomness",
        "_reserve_bytes",
        "_row_seconds",
        "_unflushed",
        "_unflushed_bytes",
        "read_seconds",
        "waited",
        "was_corrupt",
    )

    def __init__(self, randomness: random.Random) -> None:
        super().__init__()
        self._randomness = randomness
        self._durable: dict[bytes, bytes] = {}
        self._batches: list[dict[bytes, bytes | None]] = []
        self._flushed = 0
        self._disk: SimulatedDisk | None = None
        self._reserve_bytes, self._is_holding = 0, False
        self._durable_bytes = self._garbage_bytes = self._unflushed_bytes = 0
        self._unflushed: dict[bytes, int] = {}
        """The size of the newest unflushed version of each row."""
        self._fallback_state: dict[bytes, bytes] = {}
        self._corrupt: Mapping[bytes, str] = {}
        """The error of each corrupt row. Snapshots share this mapping, so it is never modified."""
        self.was_corrupt = False
        """Whether any row was corrupt since the last crash. Old snapshots may still have it."""
        self.read_seconds = 0.0
        self.waited = 0.0
        """The total time for which reads and writes have blocked the event loop."""
        self._row_seconds = 0.0
        self._buffered: Sized = ()
        self._cached: deque[bytes] = deque(maxlen=CACHED_ROWS_MAX)
        self._cached_blocks: deque[bytes] = deque(maxlen=CACHED_BLOCKS_MAX)

    def clock(self) -> float:
        """See ``Engine``."""
        return self.waited + len(self._buffered) * self._row_seconds

    def charge_writes(self, row_seconds: float, overlay: Sized) -> None:
        """Make each written row take `row_seconds`.

        A row counts as soon as it is in `overlay`, because a turn checks its time slice after each
        entry, but writes to the engine only at its end.
        """
        self._row_seconds, self._buffered = row_seconds, overlay

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a row or None, or raise EngineDamage if it is corrupt."""
        if self._corrupt:
            _check_readable(key, self._corrupt)
        if self._needs_disk(key):
            self.waited += self.read_seconds
            self._cached.append(key)
        return super().get(key)

    def peek(self, key: bytes) -> tuple[bool, bytes | None]:
        """See ``Engine``."""
        return (False, None) if self._needs_disk(key) else (True, self.get(key))

    def get_many(self, keys: list[bytes]) -> list[bytes | None]:
        """Read rows as a thread does, without blocking the event loop."""
        waited = self.waited
        rows = super().get_many(keys)
        self.waited = waited
        return rows

    def _needs_disk(self, key: bytes) -> bool:
        # Bloom filters answer for absent rows.
        return self.read_seconds > 0 and key in self._rows and key not in self._cached

    def scan(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[Row]:
        """Yield rows in order, and raise EngineDamage at the first corrupt one."""
        rows = self.slowed(super().scan(start, end, reverse=reverse), BLOCK_ROWS)
        return _readable(rows, self._corrupt) if self._corrupt else rows

    def slowed(self, rows: Iterator[Row], rows_per_read: int) -> Iterator[Row]:
        """Return `rows`, with the delays of a slow disk."""

        def delayed() -> Iterator[Row]:
            for number, row in enumerate(rows):
                if number % rows_per_read == 0 and row[0] not in self._cached_blocks:
                    self.waited += self.read_seconds
                    self._cached_blocks.append(row[0])
                yield row

        return delayed() if self.read_seconds else rows

    def snapshot(self) -> SimulatedSnapshot:
        """Return a view that later writes do not change."""
        return SimulatedSnapshot(self._rows, self._keys, self._readers, self._corrupt, self)

    def bulk_snapshot(self) -> MemorySnapshot:
        """See ``Engine``."""
        snapshot = self.snapshot()
        if isinstance(snapshot, SimulatedSnapshot):
            snapshot.scan_rows = READAHEAD_ROWS
        return snapshot

    def drop(self, space: int) -> None:
        """Delete all rows of one replica, even corrupt ones. `space` identifies its key prefix."""
        rows = super().scan(space_prefix(space), space_prefix(space + 1))
        waited = self.waited
        self.write(dict.fromkeys(key for key, _ in rows))
        self.waited = waited  # the real engine deletes the range in one step

    def write(self, rows: Mapping[bytes, bytes | None]) -> None:
        """Write `rows` atomically. They are guaranteed to be durable only after a flush."""
        if self._disk is not None:
            self._adjust(self._disk.free_bytes(), _size(rows))
        super().write(rows)
        self.waited += len(rows) * self._row_seconds
        if self._corrupt:
            self._corrupt = {key: error for key, error in self._corrupt.items() if key not in rows}
        self._batches.append(dict(rows))
        self._count_unflushed(rows)

    def start_flush(self) -> int:
        """Start a flush and return the number of writes that it will cover."""
        return self._flushed + len(self._batches)

    def finish_flush(self, flush_position: int) -> None:
        """Finish the flush that returned `flush_position`. Do not call this after a crash."""
        assert flush_position <= self._flushed + len(self._batches), (
            "a flush cannot cover writes that have not happened"
        )
        done = max(0, flush_position - self._flushed)
        self._store(done)

    def flush(self) -> None:
        """Make all writes durable immediately."""
        self.finish_flush(self.start_flush())

    def crash(self) -> None:
        """Discard the unflushed writes after a random batch boundary."""
        unflushed = len(self._batches)
        kept = self._randomness.choice((0, unflushed, self._randomness.randint(0, unflushed)))
        if self._disk is None or self.fits(self._flushed + kept):
            self._store(kept)
        self._batches.clear()
        self.was_corrupt = self.is_corrupt
        self._recover(self._durable)

    # --- Disk space ---

    def mount(self, disk: SimulatedDisk, reserve_bytes: int = 0) -> None:
        """Keep the files on `disk`, in place of those of any other engine."""
        self._disk = disk
        self._reserve_bytes, self._is_holding = reserve_bytes, False
        self._use_disk()

    def data_size(self) -> DataSize:
        """See ``Engine``."""
        if self._disk is None:
            return super().data_size()
        return DataSize(self._disk.engine_bytes, self._unflushed_bytes)

    def stats(self) -> EngineStats:
        """See ``Engine``."""
        disk_bytes = 0 if self._disk is None else self._disk.engine_bytes
        return EngineStats(disk_bytes=disk_bytes, memory_bytes=self._bytes)

    def usable_bytes(self, free_bytes: int) -> int:
        """See ``Engine``."""
        return self._adjust(free_bytes, 0)

    def _adjust(self, free_bytes: int, incoming_bytes: int) -> int:
        """Return the usable space after writing `incoming_bytes`. Below the reserve, flush the
        earlier rows and hold the later ones, as the real engine does (``storage/space_guard.py``).
        """
        unflushed = self._unflushed_bytes + incoming_bytes
        usable = max(0, free_bytes - 2 * unflushed - self._durable_bytes // REWRITE_STEPS)
        must_hold = usable < self._reserve_bytes
        if must_hold and not self._is_holding and self.fits(self.start_flush()):
            self.flush()
        self._is_holding = must_hold
        return usable

    def can_flush(self, free_bytes: int) -> bool:
        """See ``Engine``. Held rows need a margin of twice their size for a later rewrite."""
        margin = 2 * self._unflushed_bytes if self._is_holding else 0
        return self._unflushed_bytes + margin <= free_bytes

    def fits(self, flush_position: int) -> bool:
        """Return whether the disk has space for the flush that returned `flush_position`."""
        assert self._disk is not None
        return _size(self._merged(flush_position - self._flushed)) <= self._disk.free_bytes()

    def rewrite(self) -> bool:
        """Free the space of deleted rows. Return False if the disk is too full for that."""
        assert self._disk is not None
        if self._disk.free_bytes() < self._durable_bytes // REWRITE_STEPS:
            return False
        self._garbage_bytes = 0
        self._use_disk()
        return True

    def _merged(self, batches: int) -> dict[bytes, bytes | None]:
        return {key: value for batch in self._batches[:batches] for key, value in batch.items()}

    def _store(self, batches: int) -> None:
        """Make the oldest `batches` batches durable."""
        rows = self._merged(batches)
        replaced, added = _size({key: self._durable.get(key) for key in rows}), _size(rows)
        self._durable_bytes += added - replaced
        self._garbage_bytes = max(0, self._garbage_bytes - added) + replaced
        self._use_disk()
        _apply(self._durable, rows)
        del self._batches[:batches]
        self._flushed += batches
        self._unflushed, self._unflushed_bytes = {}, 0
        for batch in self._batches:
            self._count_unflushed(batch)

    def _count_unflushed(self, rows: Mapping[bytes, bytes | None]) -> None:
        for key, value in rows.items():
            size = 0 if value is None else len(key) + len(value)
            self._unflushed_bytes += size - self._unflushed.get(key, 0)
            self._unflushed[key] = size

    def _use_disk(self) -> None:
        if self._disk is not None:
            self._disk.engine_bytes = self._durable_bytes + self._garbage_bytes

    # --- Corruption ---

    @property
    def is_corrupt(self) -> bool:
        """Whether any row is corrupt."""
        return bool(self._corrupt)

    def corrupt_rows(self, rows: int, error: str = BAD_CHECKSUM) -> None:
        """Make the reads of up to `rows` random durable rows fail with `error`."""
        keys = sorted(self._durable)
        chosen = self._randomness.sample(keys, min(rows, len(keys)))
        self._corrupt = {**self._corrupt, **dict.fromkeys(chosen, error)}
        self.was_corrupt = self.is_corrupt

    def end_read_errors(self) -> None:
        """Make the corrupt rows readable again, with their original values."""
        self._corrupt = {}

    def save_fallback_state(self) -> None:
        """Save the current durable state as the one that ``lose`` may revert to."""
        self._fallback_state = dict(self._durable)

    def lose(self) -> None:
        """Revert to the saved state or an empty one. No process may be running."""
        self._batches.clear()
        self._durable = dict(self._randomness.choice((self._fallback_state, {})))
        self._corrupt = {}
        self._recover(self._durable)

    def copy(self, randomness: random.Random) -> SimulatedEngine:
        """Return an independent engine with the durable state of this one."""
        clone = SimulatedEngine(randomness)
        clone._durable = dict(self._durable)
        clone._recover(clone._durable)
        return clone

    def _recover(self, rows: Mapping[bytes, bytes]) -> None:
        super().__init__()
        super().write(rows)
        self._durable_bytes, self._unflushed, self._unflushed_bytes = self._bytes, {}, 0


def _size(rows: Mapping[bytes, bytes | None]) -> int:
    return sum(len(key) + len(value) for key, value in rows.items() if value is not None)


def _check_readable(key: bytes, corrupt: Mapping[bytes, str]) -> None:
    if key in corrupt:
        raise EngineDamage("read", "the simulated engine", corrupt[key])


def _readable(rows: Iterator[Row], corrupt: Mapping[bytes, str]) -> Iterator[Row]:
    for row in rows:
        _check_readable(row[0], corrupt)
        yield row


def _apply(rows: dict[bytes, bytes], batch: Mapping[bytes, bytes | None]) -> None:
    for key, value in batch.items():
        if value is None:
            rows.pop(key, None)
        else:
            rows[key] = value
