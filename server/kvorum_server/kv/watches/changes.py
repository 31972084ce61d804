"""The source of watch events for a group.

The positions of events derive from the log, so they are the same on every replica and across
restarts. A watch can therefore resume on any replica.
"""

from bisect import bisect_right
from collections.abc import Iterator
from typing import Final

from kvorum_proto.command_pb2 import EventTrailer
from kvorum_server.kv.rows import EVENT_KEY, REVISION, events, mod_revision
from kvorum_server.kv.versions.history import History
from kvorum_server.kv.versions.mvcc import PARTS_PER_EVENT, Versions
from kvorum_server.kv.versions.timeline import author_of, trailer_of
from kvorum_server.storage.engine import Engine
from kvorum_server.storage.rows import CLEARED, PREFIX_BYTES, Table, escape, table_end, table_prefix
from kvorum_server.storage.time_slice import TimeSlice

Position = tuple[int, int]
"""(revision, index within that revision)."""

Change = tuple[Position, bytes, bytes, int]
"""An event: position, key, encoded version, and previous revision (0 if the key did not exist)."""

MARK_EVENTS: Final = 1024
"""A revision with more events than this is large: ``Changes`` remembers where its rows start."""


class Changes:
    """Reads the watch events of one group in order. The newest events come from memory, and older
    ones from the storage engine.

    Before reading events, the caller must write all applied log entries to the storage engine,
    because this class does not read the overlay.
    """

    __slots__ = (
        "_current_prefix",
        "_engine",
        "_event_end",
        "_event_prefix",
        "_history",
        "_marks",
        "_recent_from",
        "_trailer",
        "_trailer_revisions",
        "_versions",
        "oldest_revision",
        "values",
        "visible_revision",
    )

    def __init__(self, versions: Versions, history: History, engine: Engine) -> None:
        self._versions = versions
        self._history = history
        self._engine = engine
        self.values = versions.values(engine)
        self._current_prefix = table_prefix(versions.space, Table.CURRENT)
        self._event_prefix = table_prefix(versions.space, Table.EVENT)
        self._event_end = table_end(versions.space, Table.EVENT)
        self._recent_from: Position = (0, 0)
        """The position of the first buffered event."""
        self._marks: list[tuple[Position, bytes]] = []
        """The *marks* of the last large revision that was read: for some of its event rows, the
        position of the first event and the row key.
        """
        self._trailer = EventTrailer()
        self._trailer_revisions = (0, 0)
        """The first and the last revision to which ``_trailer`` is known to apply."""
        self.oldest_revision = versions.compacted_revision + 1
        """The first revision after the last compaction, as of the last call of :meth:`listen`.

        A watch without ``WatchFilter.includes_compacted`` fails if it needs events from before this
        revision.
        """
        self.visible_revision = versions.visible_revision
        """The last compacted or hidden revision, as of the last call of :meth:`listen`."""

    @property
    def next_position(self) -> Position:
        """The position of the next event that will be written."""
        return self._versions.revision + 1, 0

    def oldest_stored_revision(self) -> int:
        """Return the first revision whose watch events are all stored and not hidden.

        This is normally the revision of the last compaction, because compaction keeps the events of
        that revision. A watch with the option ``WatchFilter.includes_compacted`` may start there.
        """
        cursor = self._engine.get(table_prefix(self._versions.space, Table.META) + CLEARED)
        last_deleted: int = EVENT_KEY.unpack_from(cursor)[0] if cursor else 0
        # Releases up to 0.2.0 also deleted the events of the compacted revision.
        return max(self.visible_revision, last_deleted + 1)

    def listen(self) -> None:
        """Start a new, empty buffer of recent events. Call this when the first watch starts, and
        each time the buffered events have been delivered.
        """
        # `Versions` adds the events of each write to this buffer, so that watches need not read new
        # events from storage.
        self._versions.recent = []
        self._versions.replaced = {}
        self._recent_from = self.next_position
        # Update these revisions only now, after the buffered events were delivered. Otherwise a
        # compaction in the same batch of log entries could fail a watch that was up to date. The
        # delay is safe, because compacted data is not deleted until a later turn.
        self.oldest_revision = self._versions.compacted_revision + 1
        self.visible_revision = self._versions.visible_revision

    def ignore(self) -> None:
        self._versions.recent = None
        self._versions.replaced = {}

    def since(self, position: Position) -> Iterator[Change]:
        """Yield the events from `position` on, which must not precede
        :meth:`oldest_stored_revision`.
        """
        assert position[0] >= self.oldest_revision - 1, "the position is compacted"
        start = self._event_prefix + EVENT_KEY.pack(position[0], 0)
        last_revision = number = 0
        # Within a large revision, resume at the last marked row instead of decoding all earlier
        # rows again. `_event_end` sorts after every row key, so the search includes a mark at
        # `position`. The loop increments `number` before using it, hence the subtraction.
        marks_before = bisect_right(self._marks, (position, self._event_end))
        if marks_before and self._marked_revision() == position[0]:
            (last_revision, number), start = self._marks[marks_before - 1]
            number -= 1
        for row_key, row_events in self._read(position, start):
            for superseded, key, version in row_events:
                revision = mod_revision(version)
                if revision != last_revision:
                    last_revision = revision
                    number = 0
                else:
                    number += 1
                if row_key and number >= MARK_EVENTS:
                    self._mark((revision, number), row_key)
                row_key = b""  # only a row's first event can be a mark
                if (revision, number) >= position:
                    yield (revision, number), key, version, abs(superseded)

    def _marked_revision(self) -> int:
        first_position, _ = self._marks[0]
        return first_position[0]

    def _mark(self, position: Position, row_key: bytes) -> None:
        if self._marks and self._marked_revision() != position[0]:
            self._marks = []
        if not self._marks or self._marks[-1][0] < position:
            self._marks.append((position, row_key))

    def is_buffered(self, position: Position) -> bool:
        return self._versions.recent is not None and position == self._recent_from

    def time_slice(self) -> TimeSlice:
        return TimeSlice(self._engine.clock)

    def _read(
        self, position: Position, start: bytes
    ) -> Iterator[tuple[bytes, list[tuple[int, bytes, bytes]]]]:
        """Yield the key and the events of each event row. The key of a buffered row is empty."""
        recent = self._versions.recent
        if recent is not None and position == self._recent_from:
            for parts in recent:
                # An event's header starts with its previous revision.
                buffered = [
                    (REVISION.unpack_from(parts[at])[0], parts[at + 1], parts[at + 2])
                    for at in range(0, len(parts), PARTS_PER_EVENT)
                ]
                yield b"", buffered
            return
        for row_key, row in self._engine.scan(start, self._event_end):
            yield row_key, events(row)

    def complete(self, key: bytes, version: bytes) -> bytes:
        """Return the `version` of an event with its value (see ``versions/large_values.py``)."""
        return self.values.complete(self._current_prefix + escape(key), version)

    def is_expiry(self, revision: int) -> bool:
        """Return whether `revision` deleted expired keys. This reads one row per log entry."""
        first, last = self._trailer_revisions
        if not first <= revision <= last:
            start = self._event_prefix + EVENT_KEY.pack(revision, 0)
            row_key, row = next(self._engine.scan(start, self._event_end))
            self._trailer = trailer_of(row)
            self._trailer_revisions = revision, EVENT_KEY.unpack_from(row_key, PREFIX_BYTES)[0]
        author = author_of(self._trailer, revision)
        return author is not None and author.expired

    def before(self, change: Change) -> bytes | None:
        """Return the version that `change` replaced, or None if it is absent or compacted."""
        position, key, _, superseded = change
        if not superseded or position[0] < self.oldest_revision:  # compaction removes that version
            return None
        recent = self._versions.replaced.get((escape(key), position[0]))
        # Release 0.2.0 admitted txns that put a key and then deleted it in the same revision.
        # `recent` is then the version of that put, so the earlier one must come from the history.
        if recent is not None and mod_revision(recent) < position[0]:
            return self.complete(key, recent)
        return self._history.version_at(self._engine, key, position[0] - 1)
