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

``copy`` returns a backup.
"""

import random
from collections.abc import Iterator, Mapping
from weakref import WeakSet

from kvorum_server.storage.engine import space_prefix
from kvorum_server.storage.errors import EngineDamage
from kvorum_server.storage.memory import MemoryEngine, MemorySnapshot

Row = tuple[bytes, bytes]


class CorruptSnapshot(MemorySnapshot):
    """A snapshot with some corrupt rows."""

    __slots__ = ("_corrupt",)

    def __init__(
        self,
        rows: dict[bytes, bytes],
        keys: list[bytes],
        readers: "WeakSet[object]",
        corrupt: frozenset[bytes],
    ) -> None:
        super().__init__(rows, keys, readers)
        self._corrupt = corrupt

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a row, or raise EngineDamage if it is corrupt."""
        _check_readable(key, self._corrupt)
        return super().get(key)

    def scan(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[Row]:
        """Yield rows in order, and raise EngineDamage at the first corrupt one."""
        return _readable(super().scan(start, end, reverse=reverse), self._corrupt)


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
        "_corrupt",
        "_durable",
        "_fallback_state",
        "_flushed",
        "_randomness",
        "was_corrupt",
    )

    def __init__(self, randomness: random.Random) -> None:
        super().__init__()
        self._randomness = randomness
        self._durable: dict[bytes, bytes] = {}
        self._batches: list[dict[bytes, bytes | None]] = []
        self._flushed = 0
        self._fallback_state: dict[bytes, bytes] = {}
        self._corrupt: frozenset[bytes] = frozenset()
        self.was_corrupt = False
        """Whether any row was corrupt since the last crash. Old snapshots may still have it."""

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a row or None, or raise EngineDamage if it is corrupt."""
        if self._corrupt:
            _check_readable(key, self._corrupt)
        return super().get(key)

    def scan(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[Row]:
        """Yield rows in order, and raise EngineDamage at the first corrupt one."""
        rows = super().scan(start, end, reverse=reverse)
        return _readable(rows, self._corrupt) if self._corrupt else rows

    def snapshot(self) -> MemorySnapshot:
        """Return a view that later writes do not change."""
        if self._corrupt:
            return CorruptSnapshot(self._rows, self._keys, self._readers, self._corrupt)
        return super().snapshot()

    def drop(self, space: int) -> None:
        """Delete all rows of one replica, even corrupt ones. `space` identifies its key prefix."""
        rows = super().scan(space_prefix(space), space_prefix(space + 1))
        self.write(dict.fromkeys(key for key, _ in rows))

    def write(self, rows: Mapping[bytes, bytes | None]) -> None:
        """Write `rows` atomically. They are guaranteed to be durable only after a flush."""
        super().write(rows)
        if self._corrupt:
            self._corrupt -= rows.keys()
        self._batches.append(dict(rows))

    def start_flush(self) -> int:
        """Start a flush and return the number of writes that it will cover."""
        return self._flushed + len(self._batches)

    def finish_flush(self, flush_position: int) -> None:
        """Finish the flush that returned `flush_position`. Do not call this after a crash."""
        assert flush_position <= self._flushed + len(self._batches), (
            "a flush cannot cover writes that have not happened"
        )
        done = max(0, flush_position - self._flushed)
        for batch in self._batches[:done]:
            _apply(self._durable, batch)
        del self._batches[:done]
        self._flushed += done

    def flush(self) -> None:
        """Make all writes durable immediately."""
        self.finish_flush(self.start_flush())

    def crash(self) -> None:
        """Discard the unflushed writes after a random batch boundary."""
        unflushed = len(self._batches)
        kept = self._randomness.choice((0, unflushed, self._randomness.randint(0, unflushed)))
        for batch in self._batches[:kept]:
            _apply(self._durable, batch)
        self._flushed += kept
        self._batches.clear()
        self.was_corrupt = self.is_corrupt
        self._recover(self._durable)

    # --- Corruption ---

    @property
    def is_corrupt(self) -> bool:
        """Whether any row is corrupt."""
        return bool(self._corrupt)

    def corrupt_rows(self, rows: int) -> None:
        """Corrupt up to `rows` random durable rows."""
        keys = sorted(self._durable)
        self._corrupt |= frozenset(self._randomness.sample(keys, min(rows, len(keys))))
        self.was_corrupt = self.is_corrupt

    def save_fallback_state(self) -> None:
        """Save the current durable state as the one that ``lose`` may revert to."""
        self._fallback_state = dict(self._durable)

    def lose(self) -> None:
        """Revert to the saved state or an empty one. No process may be running."""
        self._batches.clear()
        self._durable = dict(self._randomness.choice((self._fallback_state, {})))
        self._corrupt = frozenset()
        self._recover(self._durable)

    def copy(self, randomness: random.Random) -> "SimulatedEngine":
        """Return an independent engine with the durable state of this one."""
        clone = SimulatedEngine(randomness)
        clone._durable = dict(self._durable)
        clone._recover(clone._durable)
        return clone

    def _recover(self, rows: Mapping[bytes, bytes]) -> None:
        super().__init__()
        super().write(rows)


def _check_readable(key: bytes, corrupt: frozenset[bytes]) -> None:
    if key in corrupt:
        raise EngineDamage("read", "the simulated engine", "Corruption: block checksum mismatch")


def _readable(rows: Iterator[Row], corrupt: frozenset[bytes]) -> Iterator[Row]:
    for row in rows:
        _check_readable(row[0], corrupt)
        yield row


def _apply(rows: dict[bytes, bytes], batch: Mapping[bytes, bytes | None]) -> None:
    for key, value in batch.items():
        if value is None:
            rows.pop(key, None)
        else:
            rows[key] = value
