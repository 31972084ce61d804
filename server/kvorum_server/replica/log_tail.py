"""Keeps log entries on disk for a follower that is receiving a snapshot.

Sending a large snapshot takes time. Meanwhile, the leader may compact the entries that the follower
needs next out of its in-memory log. From the start of the first transfer, the leader therefore also
copies each applied entry into the storage engine, under a separate key prefix. After installing the
snapshot, the follower receives these copies until it can continue from the in-memory log.

The copies do not survive a restart, because startup deletes every key prefix that does not hold a
replica's data.
"""

from kvorum_server.consensus.log import entry_bytes
from kvorum_server.storage.engine import space_prefix
from kvorum_server.storage.overlay import Overlay
from kvorum_server.storage.record import decode_entries, encode_entries
from kvorum_server.types import Entry

INDEX_BYTES = 8


class LogTail:
    """An on-disk copy of the log entries that follow a snapshot, from which the snapshot's receiver
    can catch up after the log was compacted. ``start`` is the (index, term) of the snapshot's last
    entry.
    """

    def __init__(self, overlay: Overlay, space: int, start: tuple[int, int]) -> None:
        self.space = space
        self._overlay = overlay
        self._start = start
        self._last_index = start[0]

    def add(self, entry: Entry) -> None:
        """Append `entry`, which the replica has just applied, to this on-disk copy of the
        Raft log.
        """
        assert entry.index == self._last_index + 1, "the tail must be contiguous"
        self._overlay.put(self._key(entry.index), encode_entries((entry,)))
        self._last_index = entry.index

    def has_entry_after(self, index: int) -> bool:
        """Return whether this on-disk copy of the log contains the entry at ``index + 1``."""
        return self._start[0] <= index < self._last_index

    def after(self, index: int, bytes_max: int) -> tuple[int, tuple[Entry, ...]]:
        """Return the term of the log entry at `index`, and the entries that follow it, up to a
        total size of `bytes_max`.

        At least one entry is returned, even if it is larger.
        """
        assert self.has_entry_after(index)
        term = self._start[1] if index == self._start[0] else self._read(index).term
        entries: list[Entry] = []
        size = 0
        while index < self._last_index:
            index += 1
            entry = self._read(index)
            size += entry_bytes(entry)
            if size > bytes_max and entries:
                break
            entries.append(entry)
        return term, tuple(entries)

    def _key(self, index: int) -> bytes:
        return space_prefix(self.space) + index.to_bytes(INDEX_BYTES, "big")

    def _read(self, index: int) -> Entry:
        data = self._overlay.get(self._key(index))
        assert data is not None, "a tail entry is missing"
        (entry,) = decode_entries(data)
        return entry
