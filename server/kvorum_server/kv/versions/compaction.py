"""Decides when to compact the history of keys, and deletes the compacted history from storage.

Compaction is a cheap command in the log. It only raises the compacted revision C. Reads below C are
rejected from then on.

The cleanup runs later and does not go through the log, so the result of a command must never depend
on how far the cleanup has progressed.

The cleanup keeps the watch events of revision C itself, because etcd clients may start a watch at
C. The old values that were overwritten or deleted at C are not kept.

See ``kv/rows.py`` for the tables and their rows.
"""

from collections import deque
from typing import Final

from kvorum_server.config.options import KIB, Config
from kvorum_server.kv.rows import (
    EVENT_KEY,
    EVENT_ROW,
    HAS_TRAILER,
    INLINE,
    POINTER,
    REVISION,
    HistoryKind,
    events,
    is_tombstone,
    mod_revision,
)
from kvorum_server.kv.versions.large_values import (
    REFERENCE_BYTES,
    is_reference,
    value_bytes,
    value_row_key,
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
from kvorum_server.storage.time_slice import TimeSlice

# With default options, a node deletes up to 1,000 times this size per tick. That is about 160 MiB
# per second, more than the node can write.
EVENT_BYTES: Final = 4 * KIB
"""This many stored bytes count as one extra event towards ``compaction_slice_rows``."""

SAMPLES: Final = 16
"""About how many (time, revision) samples ``Retention`` takes per ``history_age_ms``."""

SLACK: Final = 10
"""The history may exceed ``history_revisions_max`` by 1/SLACK, so that compaction is infrequent."""


class Cleaner:
    """Deletes one replica's compacted history from storage, in batches.

    The history consists of watch events and old versions of keys. The cleaner reads the events,
    oldest first, to find the versions to delete. The cost is therefore proportional to the number
    of writes.

    The cleaner saves its position in storage, and continues from there after a restart.
    """

    __slots__ = (
        "_cleared_revision",
        "_copied_bytes",
        "_copied_for",
        "_cursor",
        "_cursor_key",
        "_event_prefix",
        "_history_prefix",
        "_holds",
        "_last_kept",
        "_overlay",
        "_partial",
        "_space",
        "copy_bytes_max",
        "freed_bytes",
        "intact_revision",
        "visited_revision",
    )

    def __init__(self, space: int, overlay: Overlay, compacted_revision: int) -> None:
        self.intact_revision = compacted_revision
        """The oldest revision of which no row has been deleted."""
        self._holds: dict[int, int] = {}
        """The number of unreleased calls of :meth:`hold`, by revision."""
        self._overlay = overlay
        self._space = space
        self._event_prefix = table_prefix(space, Table.EVENT)
        self._history_prefix = table_prefix(space, Table.HISTORY)
        self._cursor_key = table_prefix(space, Table.META) + CLEARED
        self._cursor = overlay.get(self._cursor_key) or b""
        """The key, without its table prefix, at which the deletion of event rows continues."""
        self._cleared_revision = 0
        """The last compacted revision whose cleanup has finished."""
        self._copied_bytes = self._copied_for = 0
        """The bytes that count towards ``copy_bytes_max``, and the compacted revision whose cleanup
        has copied them.
        """
        self.freed_bytes = 0
        """The approximate size of the deleted rows. ``multigroup/space.py`` resets it."""
        self.copy_bytes_max = 0
        """On a full disk, the bytes that the cleanup of one compaction may copy from events into
        history rows; otherwise 0, for no limit. At the limit, the cleanup waits for the next
        compaction.
        """
        self.visited_revision = 0
        """The last compacted revision whose cleanup has finished or reached ``copy_bytes_max``."""
        self._partial = (b"", 0)
        """The key of an event row that a time slice interrupted, and how many of its events are
        done.
        """
        self._last_kept = b""
        """The key of the last event row of the compacted revision that was visited. Such rows are
        kept, so the next batch must start after this key.
        """

    def hold(self, compacted_revision: int) -> None:
        """Keep the cleanup from passing `compacted_revision`, until :meth:`release`."""
        self._holds[compacted_revision] = self._holds.get(compacted_revision, 0) + 1

    def release(self, compacted_revision: int) -> None:
        self._holds[compacted_revision] -= 1
        if not self._holds[compacted_revision]:
            del self._holds[compacted_revision]

    def advance(self, compacted_revision: int, events_max: int) -> bool:
        """Delete the rows that about `events_max` compacted events have made obsolete. Return
        whether more may be left.
        """
        self.intact_revision = min(self._holds) if self._holds else compacted_revision
        has_more = self._delete_batch(self.intact_revision, events_max)
        return has_more or self.intact_revision < compacted_revision

    def _delete_batch(self, compacted_revision: int, events_max: int) -> bool:
        if self._cleared_revision == compacted_revision:
            return False
        assert compacted_revision > self._cleared_revision, (
            "the compacted revision must not decrease"
        )
        if self._copied_for != compacted_revision or not self.copy_bytes_max:
            self._copied_for = compacted_revision
            self._copied_bytes = 0
        if self._copied_bytes > self.copy_bytes_max:
            self.visited_revision = compacted_revision
            return False
        start = self._event_prefix + self._cursor
        # An event row holds events of one log entry, and its key starts with the last revision of
        # that entry. Process the rows up to and including `compacted_revision`.
        first_kept = self._event_prefix + EVENT_KEY.pack(compacted_revision, 0)
        end = self._event_prefix + EVENT_KEY.pack(compacted_revision + 1, 0)
        if self._last_kept >= first_kept:
            start = self._last_kept + b"\x00"
        cleared = 0
        last_key = None
        time_slice = TimeSlice(self._overlay.engine.clock)
        for key, row in self._overlay.scan(start, end):
            found = events(row)
            done = self._partial[1] if self._partial[0] == key else 0
            while done < len(found) and not time_slice.is_over():
                previous, user_key, version = found[done]
                self._clear(previous, user_key, version, compacted_revision)
                done += 1
            if done < len(found):
                self._partial = (key, done)
                break
            self._partial = (b"", 0)
            cleared += len(found) + len(row) // EVENT_BYTES
            if key < first_kept:
                self._overlay.delete(key)
                self.freed_bytes += len(row)
                last_key = key
            else:
                self._last_kept = key
            # Only the time slice interrupts a row, so the batch may exceed `events_max`.
            if cleared >= events_max or 0 < self.copy_bytes_max < self._copied_bytes:
                break
        else:
            self._cleared_revision = self.visited_revision = compacted_revision
        if last_key is not None:
            # Save the position together with the deletions. Without a saved position, every batch
            # would have to skip the storage engine's tombstones for rows deleted earlier.
            self._cursor = last_key[PREFIX_BYTES:] + b"\x00"
            self._overlay.put(self._cursor_key, self._cursor)
        return self._cleared_revision != compacted_revision

    def _clear(self, previous: int, key: bytes, version: bytes, compacted_revision: int) -> None:
        """Delete the rows that one event at or below `compacted_revision` has made obsolete."""
        overlay = self._overlay
        escaped = escape(key)
        versions_prefix = self._history_prefix + escaped
        if previous:
            # Delete the version that this event replaced. Reads at `compacted_revision` or later
            # see a newer version.
            replaced_key = versions_prefix + REVISION.pack(abs(previous))
            # A negative `previous` means that the replaced value has a row in the value table. The
            # next two branches only estimate the freed space. An overwritten value that is stored
            # in its event counts with that event.
            if previous < 0 or is_tombstone(version):
                replaced = overlay.get(replaced_key) or b""
                self.freed_bytes += len(replaced_key) + len(replaced)
                if previous < 0 and replaced:
                    self.freed_bytes += value_bytes(replaced[-REFERENCE_BYTES:])
            elif previous <= self._cleared_revision:
                # The event of the replaced value is already deleted, so its history row has the
                # value.
                self.freed_bytes += max(0, len(overlay.get(replaced_key) or b"") - len(version))
            overlay.delete(replaced_key)
        if previous < 0:
            overlay.delete(value_row_key(self._space, -previous, escaped))
        if is_reference(version):
            return  # its history row never points to the event
        history_key = versions_prefix + REVISION.pack(mod_revision(version))
        if is_tombstone(version):
            # The deletion marker is not needed, because no older version of the key remains.
            overlay.delete(history_key)
            return
        # The history row of a replaced version may only point to this event for its value. (A key's
        # current version is stored separately, and needs no action.)
        history = overlay.get(history_key)
        if history is not None and history[0] == HistoryKind.POINTER:
            superseding_revision = POINTER.unpack(history)[1]
            # If the version is still readable, copy it into its history row, because the event will
            # be deleted. Otherwise the version is deleted with the event that replaced it.
            if superseding_revision > compacted_revision:
                overlay.put(history_key, INLINE + version)
                self._copied_bytes += len(version)


class Retention:
    """Tracks the approximate age of revisions."""

    __slots__ = ("_age_ms", "_revisions_max", "_samples")

    def __init__(self, config: Config) -> None:
        self._revisions_max = config.history_revisions_max
        self._age_ms = config.history_age_ms
        self._samples: deque[tuple[int, int]] = deque()
        """(log time, revision) pairs, oldest first."""

    def load(self, view: RowSource, space: int, oldest_revision: int, revision: int) -> None:
        """Rebuild the samples from event rows that are evenly spaced over the history."""
        if not self._age_ms:
            return
        prefix = table_prefix(space, Table.EVENT)
        end = table_end(space, Table.EVENT)
        step = max(1, (revision - oldest_revision) // SAMPLES)
        for sampled in range(oldest_revision, revision + 1, step):
            row = next(view.scan(prefix + EVENT_KEY.pack(sampled, 0), end), None)
            if row is not None:
                last_revision, _ = EVENT_KEY.unpack_from(row[0], PREFIX_BYTES)
                # The modulo removes the flag bit from the stamp.
                self.note(EVENT_ROW.unpack_from(row[1])[0] % HAS_TRAILER, last_revision)

    def note(self, stamp: int, revision: int) -> None:
        """Record that the group was at `revision` at the log time `stamp`, if a sample is due."""
        samples = self._samples
        age_ms = self._age_ms
        if not age_ms:
            return
        if samples and (stamp - samples[-1][0] < age_ms // SAMPLES or revision == samples[-1][1]):
            return
        samples.append((stamp, revision))
        # Keep the newest sample that is older than the limit, because `due` compacts at it.
        while len(samples) > 1 and stamp - samples[1][0] > age_ms:
            samples.popleft()

    def due(self, stamp: int, revision: int, compacted_revision: int) -> int | None:
        """Return the revision to compact at, or None if the history is within its limits."""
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
