"""The interface of the storage engine: an ordered table of byte rows that holds replica state.

One engine serves all replicas of a node. The first four bytes of a row key are the *space* of its
replica. Each turn writes the rows and applied indexes of all groups in one batch, so data and
applied index always match. After a crash, the engine holds a prefix of its batches that includes
the last completed ``flush``. The rest is replayed from the write-ahead log.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Protocol

SPACE_BYTES = 4

RESERVED_SPACE = 0xFFFFFFFF
"""The last space is reserved for the engine's format number."""


@dataclass(frozen=True, slots=True)
class EngineStats:
    """Sizes for limits and status. ``pressure`` is in [0, 1]; writes are rejected at 1."""

    disk_bytes: int
    memory_bytes: int
    pressure: float


class EngineSnapshot(Protocol):
    """A point-in-time view of the rows. It costs nothing until the engine is written to."""

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a row, or None if it is absent."""
        ...

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Iterate lazily over the rows in [start, end), in key order or in reverse."""
        ...

    def close(self) -> None:
        """Release the snapshot. Idempotent. Scans that have started may continue."""
        ...


class Engine(Protocol):
    """The table of rows. All methods except ``flush`` run in the thread that runs the turns.

    A failed read or write raises :class:`~.errors.EngineDamage`, which stops the process. A reader
    that spans several turns holds a scan, or a snapshot if it needs several scans. Both are
    isolated from later writes and keep old rows alive, so they must be released after use.
    """

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a row, or None if it is absent."""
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
        """Return a view that later writes do not change."""
        ...

    def flush(self) -> None:
        """Make all previous writes durable. Slow; releases the GIL and runs in its own thread."""
        ...

    def drop(self, space: int) -> None:
        """Delete all rows of a space."""
        ...

    def spaces(self) -> list[int]:
        """Return the spaces that have at least one row, in ascending order."""
        ...

    def stats(self) -> EngineStats:
        """Return sizes and backlog. This is cheap enough to call on every tick."""
        ...

    def take_room(self, free_bytes: int) -> int:
        """Return how much of `free_bytes` new rows may use."""
        ...

    def can_flush(self, free_bytes: int) -> bool:
        """Return whether the unflushed rows fit in `free_bytes`."""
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
