"""Keeps revisions for undo after they have become due for compaction.

A revision is due if it is outside the ``history_*`` limits, or if etcd's ``Compact`` has *hidden*
it. A due revision is kept while it is younger than ``undo_age_ms``, and fits into the partition's
budget together with all later revisions.

Each event row has a stamp and a running total of bytes, so a binary search finds the boundary.
This module only decides which compaction the leader proposes.
"""

from bisect import bisect_left
from typing import Final, NamedTuple

from kvorum_server.config.options import Config
from kvorum_server.kv.rows import EVENT_KEY, EVENT_ROW, HAS_TRAILER
from kvorum_server.kv.versions.mvcc import Versions
from kvorum_server.kv.versions.timeline import trailer_of
from kvorum_server.storage.engine import RowSource
from kvorum_server.storage.rows import Table, table_end, table_prefix

STEPS: Final = 64
"""Compactions are spaced by about 1/STEPS of the budget or of ``undo_age_ms``, so that they are
infrequent.
"""


class StoredEntry(NamedTuple):
    """The fields of a log entry's first event row."""

    stamp: int = 0
    """The entry's log time, whereas ``time_us`` is its Unix time."""
    time_us: int = 0
    earlier_bytes: int = 0
    """The running total of the history's size before this entry."""
    has_size: bool = False
    """False for an entry from below feature level 7, which is not kept for undo."""


class UndoHistory:
    """Measures the history of one replica, and postpones its compactions."""

    def __init__(self, versions: Versions, view: RowSource, config: Config) -> None:
        self._versions = versions
        self._view = view
        self.age_ms = config.undo_age_ms if config.undo_bytes_max else 0
        """How long revisions are kept for undo, or 0 if undo is disabled."""
        self._oldest = StoredEntry()
        self._oldest_after = self._timed_revision = -1
        """The compacted revisions for which ``_oldest`` and ``_time_us`` are cached."""
        self._time_us = 0
        self.budget_bytes = config.undo_bytes_max
        """This partition's share of ``undo_bytes_max``; set by ``multigroup/space.py``."""

    def size_bytes(self) -> int:
        """Return the uncompressed size of the history, without entries from below level 7."""
        if self._versions.revision == self._versions.compacted_revision:
            return 0
        return self._total_bytes() - self._oldest_entry().earlier_bytes

    def oldest_time_us(self) -> int:
        """Return the wall-clock time of the oldest readable revision, or 0 if it has none."""
        compacted = self._versions.compacted_revision
        if self._timed_revision != compacted or not self._time_us:
            self._time_us = self._entry(compacted).time_us
            self._timed_revision = compacted
        return self._time_us

    def reach_ms(self, log_time: int) -> int:
        """Estimate how far back undo can reach, if writes continue at the average rate of the
        retained history. The result is at most ``age_ms``.
        """
        size_bytes = self.size_bytes()
        oldest = self._oldest_entry()
        # Assume that the budget limits the history only if it was compacted and uses over half of
        # the budget. A smaller history may just be new, or compacted by a user.
        is_limited = self._versions.compacted_revision and 2 * size_bytes > self.budget_bytes
        if not is_limited or not oldest.has_size:
            return self.age_ms
        span_ms = max(0, log_time - oldest.stamp)
        # The ``history_*`` limits can keep more than the budget.
        return min(self.age_ms, int(span_ms * max(1.0, self.budget_bytes / size_bytes)))

    def limit(self, due_revision: int, log_time: int) -> int:
        """Return the revision to compact at now, which is at most `due_revision`, or 0 for none."""
        compacted = self._versions.compacted_revision
        age_ms = self.age_ms
        if due_revision <= compacted:
            return 0
        if not age_ms or not self.budget_bytes:
            return due_revision
        stamp_min = log_time - age_ms
        bytes_min = self._total_bytes() - self.budget_bytes
        if _is_kept(self._oldest_entry(), stamp_min - age_ms // STEPS, bytes_min):
            return 0
        bytes_min += self.budget_bytes // STEPS

        def is_kept(revision: int) -> bool:
            return _is_kept(self._entry(revision), stamp_min, bytes_min)

        if not is_kept(due_revision):
            return due_revision
        # Find the last revision that need not be kept.
        return compacted + bisect_left(range(compacted + 1, due_revision), True, key=is_kept)

    def _total_bytes(self) -> int:
        return self._versions.timeline.total_bytes(self._versions.revision)

    def _oldest_entry(self) -> StoredEntry:
        compacted = self._versions.compacted_revision
        if self._oldest_after != compacted and self._total_bytes():
            self._oldest = self._entry(compacted + 1)
            self._oldest_after = compacted
        return self._oldest

    def _entry(self, revision: int) -> StoredEntry:
        """Return the first entry that wrote `revision` or a later one."""
        space = self._versions.space
        start = table_prefix(space, Table.EVENT) + EVENT_KEY.pack(revision, 0)
        for _, row in self._view.scan(start, table_end(space, Table.EVENT)):
            trailer = trailer_of(row)
            stamp = EVENT_ROW.unpack_from(row)[0] % HAS_TRAILER
            has_size = trailer.entry_bytes > 0
            return StoredEntry(stamp, trailer.time_us, trailer.earlier_bytes, has_size)
        return StoredEntry()


def _is_kept(entry: StoredEntry, stamp_min: int, bytes_min: int) -> bool:
    return entry.has_size and entry.stamp >= stamp_min and entry.earlier_bytes >= bytes_min
