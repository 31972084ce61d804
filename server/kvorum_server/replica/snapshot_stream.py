"""Streaming of snapshots, in chunks, to a replica that is new, lags or has lost its state.

The chunks use the same peer stream as all other messages, so the simulator can delay, drop,
duplicate and interrupt them. Installation is a single write-ahead log record (see
``multigroup/replica_registry.py``).

An interrupted transfer restarts from the beginning. On a link with high latency,
``snapshot_window`` limits the throughput.
"""

import itertools
from collections import deque
from collections.abc import Iterator

import google_crc32c

from kvorum_server.config.options import MIB, Config
from kvorum_server.storage.engine import SPACE_BYTES, EngineSnapshot, space_prefix
from kvorum_server.storage.rows import MetaRow
from kvorum_server.types import ReplicaId, SnapshotChunk, SnapshotMeta

RESEND_TICKS = 8
"""The ticks without progress after which unacknowledged data is sent again."""

BYTES_PER_EXTRA_TICK = 4 * MIB
"""A transfer's timeout grows by one tick for this many bytes, about six seconds per GiB by default.

A failed transfer restarts from the beginning, so a large one is worth a longer wait.
"""

META_KEY = MetaRow.key(0)[SPACE_BYTES:]
"""The key, without its space, of the row that holds the applied index."""

Row = tuple[bytes, bytes]


def chain_checksum(checksum: int, rows: tuple[Row, ...]) -> int:
    """Return the CRC-32C `checksum` extended with `rows`, including their lengths. Chaining it
    across chunks also detects a lost chunk.

    >>> chain_checksum(0, ((b"ab", b"c"),)) == chain_checksum(0, ((b"a", b"bc"),))
    False
    """
    parts: list[bytes] = []
    for key, value in rows:
        parts += (len(key).to_bytes(4, "big"), key, len(value).to_bytes(4, "big"), value)
    return int(google_crc32c.extend(checksum, b"".join(parts)))


def size_of(rows: tuple[Row, ...]) -> int:
    return sum(len(key) + len(value) for key, value in rows)


class SnapshotSender:
    """Sends one snapshot to one follower, chunk by chunk.

    A chunk holds at most ``snapshot_chunk_bytes``; a larger row gets its own chunk. Only
    unacknowledged chunks are kept in memory, at most ``snapshot_window`` of them.

    The rows are read from `view`, a point-in-time view of the storage engine. The engine cannot
    free old rows until :meth:`close` releases that view.
    """

    def __init__(
        self, *, transfer: int, meta: SnapshotMeta, view: EngineSnapshot, space: int, config: Config
    ) -> None:
        self.transfer = transfer
        self.meta = meta
        self._config = config
        self._view = view
        self._rows: Iterator[Row] | None = view.scan(space_prefix(space), space_prefix(space + 1))
        """The unread rows, or None after the last chunk."""
        self._next: tuple[Row, ...] = ()
        """The row that did not fit in the previous chunk."""
        self._checksum = 0
        self._produced = 0
        """The number of the next new chunk."""
        self._acknowledged_bytes = 0
        self._unacknowledged: deque[SnapshotChunk] = deque()
        self._resend_from: int | None = None
        self._idle_ticks = 0

    @property
    def finished(self) -> bool:
        return self._rows is None and not self._unacknowledged

    @property
    def has_progress(self) -> bool:
        return self._acknowledged_bytes > 0

    @property
    def timeout_ticks(self) -> int:
        """The ticks without progress after which this transfer fails."""
        extra_ticks = self._acknowledged_bytes // BYTES_PER_EXTRA_TICK
        return self._config.snapshot_timeout_ticks + extra_ticks

    @property
    def chunks_in_flight(self) -> int:
        return len(self._unacknowledged)

    @property
    def can_produce(self) -> bool:
        if self._resend_from is not None:
            return True
        return self._rows is not None and len(self._unacknowledged) < self._config.snapshot_window

    def next_chunk(self, term: int) -> SnapshotChunk:
        assert self.can_produce
        if self._resend_from is not None:
            return self._resend(self._resend_from)
        assert self._rows is not None
        rows: list[Row] = []
        size = 0
        last = True
        for key, value in itertools.chain(self._next, self._rows):
            size += len(key) + len(value)
            if rows and size > self._config.snapshot_chunk_bytes:
                self._next = ((key, value),)
                last = False
                break
            rows.append((key[SPACE_BYTES:], value))
        if last:
            self._rows = None
        slice_of_rows = tuple(rows)
        self._checksum = chain_checksum(self._checksum, slice_of_rows)
        chunk = SnapshotChunk(
            term, self.transfer, self._produced, self.meta, slice_of_rows, self._checksum, last
        )
        self._produced += 1
        self._unacknowledged.append(chunk)
        return chunk

    def _resend(self, number: int) -> SnapshotChunk:
        first = self._unacknowledged[0].number
        assert first <= number < self._produced
        self._resend_from = number + 1 if number + 1 < self._produced else None
        return self._unacknowledged[number - first]

    def acknowledge(self, next_number: int) -> bool:
        """Release the chunks before `next_number`. Return False to abandon the transfer."""
        first = self._unacknowledged[0].number if self._unacknowledged else self._produced
        if next_number < first or next_number > self._produced:
            # Ignore an outdated or invalid number, except 0. A follower that requests chunk 0 again
            # has started over, but acknowledged chunks are not kept and cannot be resent.
            return next_number != 0 or first == 0
        if next_number > first:
            self._idle_ticks = 0
            while self._unacknowledged and self._unacknowledged[0].number < next_number:
                self._acknowledged_bytes += size_of(self._unacknowledged.popleft().rows)
            if self._resend_from is not None and self._resend_from < next_number:
                self._resend_from = next_number if next_number < self._produced else None
        return True

    def tick(self) -> bool:
        """Count a tick without progress, and return False if the transfer has timed out."""
        self._idle_ticks += 1
        if self._idle_ticks % RESEND_TICKS == 0 and self._unacknowledged:
            self._resend_from = self._unacknowledged[0].number
        return self._idle_ticks < self.timeout_ticks

    def close(self) -> None:
        self._rows = None
        self._unacknowledged.clear()
        self._resend_from = None
        self._view.close()


class SnapshotReceiver:
    """Receives the chunks of one snapshot in order. ``next_number`` is the expected chunk.

    The rows go to the new `space`, so the replica's state stays intact until the snapshot is
    installed. The new rows are deleted if the transfer is abandoned, or at startup after a crash.
    """

    def __init__(self, *, source: ReplicaId, chunk: SnapshotChunk, space: int) -> None:
        self.source = source
        self.transfer = chunk.transfer
        self.meta = chunk.meta
        self.space = space
        self.next_number = 0
        self.complete = False
        self.reported = False
        """Whether ``SnapshotTransfers.arrived`` has returned this receiver."""
        self._meta_rows: tuple[Row, ...] = ()
        self._checksum = 0
        self._received_bytes = 0
        self.idle_ticks = 0
        """The ticks since the last chunk was accepted."""

    def accept(self, chunk: SnapshotChunk) -> tuple[Row, ...] | None:
        """Verify `chunk`, and return the rows to store. Their keys have no space prefix.

        Return () for a duplicate or out-of-order chunk, and None for a corrupt one.
        """
        assert chunk.transfer == self.transfer
        if chunk.number != self.next_number or self.complete:
            return ()
        checksum = chain_checksum(self._checksum, chunk.rows)
        if checksum != chunk.checksum or chunk.meta != self.meta:
            return None
        self._checksum = checksum
        self.next_number += 1
        self.complete = chunk.last
        self.idle_ticks = 0
        self._received_bytes += size_of(chunk.rows)
        # Hold back the row with the applied index until the last chunk, because that row marks the
        # data as complete. After a crash, the engine may have only the earlier chunks on disk, and
        # they must not be mistaken for a complete snapshot.
        self._meta_rows += tuple(row for row in chunk.rows if row[0] == META_KEY)
        rows = tuple(row for row in chunk.rows if row[0] != META_KEY)
        return rows + self._meta_rows if chunk.last else rows

    def tick(self, timeout_ticks: int) -> bool:
        """Count a tick without a chunk, and return False if the sender has timed out."""
        self.idle_ticks += 1
        extra_ticks = self._received_bytes // BYTES_PER_EXTRA_TICK
        return self.complete or self.idle_ticks < timeout_ticks + extra_ticks
