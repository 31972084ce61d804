"""The interface of the storage engine.

One engine serves all replicas of a node. ``rows.py`` defines the layout of its keys.

The node writes the changed rows and the applied log indexes of all its replicas in one atomic
batch, so the data always matches the applied index. A crash can lose only the most recent batches,
and never one that was written before the last completed ``flush``. The node restores the lost
changes by replaying the write-ahead log.
"""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Protocol

ROW_BYTES = 1024
"""The bytes that count as one more row in limits on work. A row of 3 KiB counts as four."""

SPACE_BYTES = 4

RESERVED_SPACE = 0xFFFFFFFF
"""The space of the engine's format version. No replica may use it."""


@dataclass(frozen=True, slots=True)
class EngineStats:
    disk_bytes: int
    memory_bytes: int


@dataclass(frozen=True, slots=True)
class DataSize:
    """The amount of data in a storage engine, for the storage quota.

    ``file_bytes`` omits obsolete files that a reader, such as a backup, still holds open.
    """

    file_bytes: int
    unflushed_bytes: int


class RowSource(Protocol):
    """The engine, a snapshot of it, or an ``Overlay``."""

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a row, or None if it does not exist."""
        ...

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the rows in [start, end), in ascending or reverse key order."""
        ...


class EngineSnapshot(Protocol):
    """A read-only, point-in-time view of the engine."""

    def clock(self) -> float:
        """See ``Engine.clock``."""
        ...

    def get(self, key: bytes) -> bytes | None: ...

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Iterate lazily over the rows in [start, end), in key order or in reverse."""
        ...

    def close(self) -> None:
        """Release the snapshot. Idempotent. Scans that have started may continue."""
        ...


class Engine(Protocol):
    """A sorted map from byte keys to byte values.

    Only ``flush``, ``can_flush`` and ``get_many`` may run outside the node's main thread. A failed
    read or write raises :class:`~.errors.EngineDamage`, which stops a running node.

    Scans and snapshots do not see later writes, so a long read can pause while the node does other
    work. Use a snapshot if several scans must see the same data. Release both after use, because
    they keep the engine from freeing old rows.
    """

    def get(self, key: bytes) -> bytes | None: ...

    def clock(self) -> float:
        """Return the time in seconds by which ``time_slice.py`` limits a loop that reads rows.

        The clock advances at least while a read waits for the disk.
        """
        ...

    def peek(self, key: bytes) -> tuple[bool, bytes | None]:
        """Return ``(True, get(key))``, or ``(False, None)`` if that would need a disk read."""
        ...

    def skip_empty(self, start: bytes) -> bytes:
        """Return the end of the range from `start` that is known to have no rows, or else `start`.
        This needs no disk read.

        The result is a hint, which may differ between replicas.
        """
        ...

    def get_many(self, keys: list[bytes]) -> list[bytes | None]:
        """Return the value of each key. Releases the GIL."""
        ...

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Iterate lazily over the rows in [start, end) as of this call, optionally in reverse."""
        ...

    def write(self, rows: Mapping[bytes, bytes | None]) -> None:
        """Write `rows` atomically. A value of None deletes the row."""
        ...

    def snapshot(self) -> EngineSnapshot:
        """Return a snapshot, which costs nothing until the next write."""
        ...

    def bulk_snapshot(self) -> EngineSnapshot:
        """Return a snapshot whose scans read ahead and bypass the cache, to read whole tables."""
        ...

    def flush(self) -> None:
        """Make all previous writes durable. Slow; releases the GIL and runs in its own thread."""
        ...

    def drop(self, space: int) -> None: ...

    def take_dropped_bytes(self, live_spaces: Collection[int]) -> int:
        """Estimate how many bytes of the files belong to the spaces dropped since the last call.

        `live_spaces` are the spaces that are still in use, and that share those files.
        """
        ...

    def spaces(self) -> list[int]:
        """Return the spaces that have rows, in ascending order."""
        ...

    def stats(self) -> EngineStats: ...

    def pressure(self) -> float:
        """Return the backlog of flushes and compactions, from 0 to 1.

        At 1, the node rejects clients' commands, except those marked as ``Proposed.urgent``
        (``events.py``). ``write`` still succeeds.
        """
        ...

    def data_size(self) -> DataSize: ...

    def usable_bytes(self, free_bytes: int) -> int:
        """Return how many of the disk's `free_bytes` remain after reserving compaction space."""
        ...

    def can_flush(self, free_bytes: int) -> bool:
        """Return whether the unflushed rows fit in `free_bytes` of disk space."""
        ...

    def close(self) -> None:
        """Release files and locks. Unflushed rows may be lost. Idempotent."""
        ...


def space_prefix(space: int) -> bytes:
    """Return the prefix of all row keys in `space`.

    >>> space_prefix(1)
    b'\\x00\\x00\\x00\\x01'
    """
    return space.to_bytes(SPACE_BYTES, "big")
