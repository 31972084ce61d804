"""When to compact the history, and how to reclaim its space.

Compaction is a cheap log command. It only raises the compacted revision C, and reads below C are
rejected from then on. Each replica later deletes the unreachable rows in small batches.
This cleanup is not logged, so apply must never depend on its progress. It keeps the events of C,
because etcd's clients may watch from the compacted revision, but not the versions they replaced.
"""

from collections import deque

from kvorum_server.config import KIB, Config
from kvorum_server.kv.rows import (
    EVENT_KEY,
    EVENT_ROW,
    INLINE,
    POINTER,
    REVISION,
    HistoryKind,
    events,
    is_tombstone,
    mod_revision,
)
from kvorum_server.storage.engine import RowSource
from kvorum_server.storage.overlay import Overlay
from kvorum_server.storage.rows import (
    CLEARED,
    PREFIX_BYTES,
    Table,
    escape,
    table_end,
    table_prefix,
)

EVENT_BYTES = 4 * KIB
"""Reading this many bytes of history counts as one more event toward the size of a batch.

With default options, a node can then delete 160 MiB of history per second, which is more than it
can write.
"""

SAMPLES = 16
"""The number of (time, revision) samples kept per ``history_age_ms``, to estimate revision ages."""

SLACK = 10
"""The history may exceed ``history_revisions_max`` by 1/SLACK, so that compaction is infrequent."""


class Cleaner:
    """Deletes one replica's compacted history in batches, and resumes after a restart.

    It visits event rows from the oldest up to the last entry that is entirely at or below the
    compacted revision, and deletes those that are entirely below it. The cost is proportional to
    the number of writes. A cursor row is written together with the deletions. Without it, every
    batch would have to skip the engine's tombstones for the rows deleted earlier.
    """

    __slots__ = (
        "_cleared_revision",
        "_cursor",
        "_cursor_key",
        "_event_prefix",
        "_history_prefix",
        "_last_kept",
        "_overlay",
    )

    def __init__(self, space: int, overlay: Overlay) -> None:
        self._overlay = overlay
        self._event_prefix = table_prefix(space, Table.EVENT)
        self._history_prefix = table_prefix(space, Table.HISTORY)
        self._cursor_key = table_prefix(space, Table.META) + CLEARED
        self._cursor = overlay.get(self._cursor_key) or b""
        self._cleared_revision = 0
        self._last_kept = b""
        """The key of the last event row that was visited but kept."""

    def advance(self, compacted_revision: int, events_max: int) -> bool:
        """Delete one batch of compacted history, and return whether more may be left.

        A batch is about `events_max` watch events up to `compacted_revision`, plus the key versions
        that they replaced; large events count as several. A storage row holds several events and is
        never deleted in part.
        """
        if self._cleared_revision == compacted_revision:
            return False
        assert compacted_revision > self._cleared_revision, (
            "the compacted revision must not decrease"
        )
        start = self._event_prefix + self._cursor
        first_kept = self._event_prefix + EVENT_KEY.pack(compacted_revision, 0)
        end = self._event_prefix + EVENT_KEY.pack(compacted_revision + 1, 0)
        if self._last_kept >= first_kept:
            start = self._last_kept + b"\x00"
        cleared = 0
        last_key = None
        for key, row in self._overlay.scan(start, end):
            cleared += self._clear(row, compacted_revision) + len(row) // EVENT_BYTES
            if key < first_kept:
                self._overlay.delete(key)
                last_key = key
            else:
                self._last_kept = key
            if cleared >= events_max:
                break
        else:
            self._cleared_revision = compacted_revision
        if last_key is not None:
            self._cursor = last_key[PREFIX_BYTES:] + b"\x00"
            self._overlay.put(self._cursor_key, self._cursor)
        return self._cleared_revision != compacted_revision

    def _clear(self, row: bytes, compacted_revision: int) -> int:
        """Delete the old key versions that compaction has made unreadable, for one stored batch of
        watch events (`row`). Only the keys of those events are checked. Return the number of
        events.

        Let C be `compacted_revision`. For an event (key, r) that superseded revision p:

        1. The history row (key, p) is deleted, because reads at C or above see (key, r) or a newer
           version.
        2. If the event is a deletion, its tombstone (key, r) is deleted too, because no older
           version remains.
        3. Otherwise, if (key, r) was superseded after C, it is still readable but is about to lose
           its event row. Its value is copied into its history row. If it was superseded at or below
           C, rule 1 removes it. A current version has its own row, and apply inlines it when it is
           superseded.
        """
        overlay = self._overlay
        found = events(row)
        for previous, key, version in found:
            versions_prefix = self._history_prefix + escape(key)
            if previous:
                overlay.delete(versions_prefix + REVISION.pack(previous))
            history_key = versions_prefix + REVISION.pack(mod_revision(version))
            if is_tombstone(version):
                overlay.delete(history_key)
                continue
            history = overlay.get(history_key)
            if history is not None and history[0] == HistoryKind.POINTER:
                superseding_revision = POINTER.unpack(history)[1]
                if superseding_revision > compacted_revision:
                    overlay.put(history_key, INLINE + version)
        return len(found)


class Retention:
    """Tracks the approximate age of revisions and decides when compaction is due."""

    __slots__ = ("_age_ms", "_revisions_max", "_samples")

    def __init__(self, config: Config) -> None:
        self._revisions_max = config.history_revisions_max
        self._age_ms = config.history_age_ms
        self._samples: deque[tuple[int, int]] = deque()
        """(log time, revision at that time) pairs, oldest first; see ``SAMPLES``."""

    def load(self, view: RowSource, space: int, oldest_revision: int, revision: int) -> None:
        """Rebuild the (time, revision) samples that are used to estimate the age of revisions. They
        are read from stored watch events, evenly spaced over the history.
        """
        prefix, end = table_prefix(space, Table.EVENT), table_end(space, Table.EVENT)
        step = max(1, (revision - oldest_revision) // SAMPLES)
        for sampled in range(oldest_revision, revision + 1, step):
            row = next(view.scan(prefix + EVENT_KEY.pack(sampled, 0), end), None)
            if row is not None:
                last_revision, _ = EVENT_KEY.unpack_from(row[0], PREFIX_BYTES)
                self.note(EVENT_ROW.unpack_from(row[1])[0], last_revision)

    def note(self, stamp: int, revision: int) -> None:
        """Record that the key-value store was at `revision` at the Raft log timestamp `stamp` (ms).
        These samples are used to estimate the age of revisions.
        """
        samples, age_ms = self._samples, self._age_ms
        if not age_ms:
            return
        if samples and (stamp - samples[-1][0] < age_ms // SAMPLES or revision == samples[-1][1]):
            return
        samples.append((stamp, revision))
        while len(samples) > 1 and stamp - samples[1][0] > age_ms:
            samples.popleft()

    def due(self, stamp: int, revision: int, compacted_revision: int) -> int | None:
        """Return the revision up to which the key history should be compacted now. Return None if
        the history is within its limits on age and number of revisions.
        """
        target = 0
        kept = self._revisions_max
        if kept and revision - compacted_revision > kept + kept // SLACK:
            target = revision - kept
        if self._age_ms:
            for sampled_stamp, sampled_revision in self._samples:
                if stamp - sampled_stamp <= self._age_ms:
                    break
                target = max(target, sampled_revision)
        return target if target > compacted_revision else None
