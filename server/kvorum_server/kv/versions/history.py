"""Reads keys as they were at a past revision. See ``kv/rows.py`` for the tables and their rows.

Compacted versions of a key may still be in storage, because each replica deletes them later and at
its own pace. They are returned only to a query with ``Range.includes_compacted``. Other reads below
the compacted revision are rejected, and a read at a later revision finds a newer version of the key
first.

A range read still has to step over those versions, so the number of rows that it reads differs
between replicas. A txn must have the same result on all replicas, so its limits cannot depend on
that number. A txn may therefore read single keys at a past revision, but not ranges.
"""

from collections.abc import Callable, Iterator
from itertools import repeat
from typing import Final

from kvorum_proto.command_pb2 import Range
from kvorum_server.kv.rows import (
    EVENT,
    EVENT_KEY,
    POINTER,
    REVISION,
    SUMMARY,
    HistoryKind,
    mod_revision,
)
from kvorum_server.kv.versions.large_values import with_value
from kvorum_server.storage.engine import ROW_BYTES, RowSource
from kvorum_server.storage.rows import (
    PREFIX_BYTES,
    DamagedRows,
    Table,
    escape,
    is_single_key,
    table_end,
    table_prefix,
    table_range,
    unescape,
)

POINTER_ROWS: Final = 16
"""The cost, in scanned rows, of following a history row's pointer to its event. This reads a whole
event row, which holds up to 64 KiB of small values.
"""


WALKED_MAX: Final = 16
"""How many old versions of one key a scan steps over before it seeks to the next key."""

AFTER_REVISIONS = b"\xff"
"""A key suffix that sorts after every encoded revision."""


Pending = Callable[[int, bytes, int], bytes]
"""Returns a version that the current entry has written and that is still in memory, given (chunk,
key, revision).
"""

PastRows = Iterator[tuple[bytes, bytes | None] | None]
"""Row keys with their past versions, in scan order. The version is None if the key did not exist.
A bare None stands for skipped data, so that a scan can pause.
"""


class History:
    __slots__ = ("_current_prefix", "_history_prefix", "space")

    def __init__(self, space: int) -> None:
        self.space = space
        self._current_prefix = table_prefix(space, Table.CURRENT)
        self._history_prefix = table_prefix(space, Table.HISTORY)

    def version_at(
        self, view: RowSource, key: bytes, revision: int, pending: Pending | None = None
    ) -> bytes | None:
        """Return the version of `key` at `revision`, or None. `pending` is required while an entry
        is being applied.
        """
        escaped = escape(key)
        current_key = self._current_prefix + escaped
        current = view.get(current_key)
        if current is not None and mod_revision(current) <= revision:
            return with_value(view, self.space, current_key, current)
        newest = self._newest(view, escaped, revision)
        if newest is None:
            return None
        past = HistoryReader(view, self.space).version(*newest, pending)
        return None if past is None else with_value(view, self.space, current_key, past)

    def versions_at(self, view: RowSource, query: Range) -> PastRows:
        """Yield the rows of the current table in the range of `query`, as they were at
        ``query.revision``. A version may lack a large value (see ``large_values``), and may be
        empty if the query only counts keys.
        """
        revision = query.revision
        reverse = query.reverse
        reader = HistoryReader(view, self.space)
        live_rows = current_rows(view, self.space, query)
        past_rows = self._history_rows(view, query)
        current = next(live_rows, None)
        past = next(past_rows, None)
        # Merge the current and the history rows, one key at a time.
        while current is not None or past is not None:
            if past is None and current is not None:
                # No history remains in the range, which is common. This skips the merge.
                if mod_revision(current[1]) <= revision:
                    yield current
                else:
                    yield from repeat(None, len(current[1]) // ROW_BYTES)
                    yield current[0], None
                current = next(live_rows, None)
                continue
            keys = []
            if current is not None:
                keys.append(current[0][PREFIX_BYTES:])
            if past is not None:
                keys.append(past[0][PREFIX_BYTES : -REVISION.size])
            escaped = max(keys) if reverse else min(keys)
            found = None
            if current is not None and current[0][PREFIX_BYTES:] == escaped:
                if mod_revision(current[1]) <= revision:
                    found = current[1]
                else:
                    yield from repeat(None, len(current[1]) // ROW_BYTES)
                current = next(live_rows, None)
            # Step over this key's history rows to find the newest one at or below `revision`. In a
            # forward scan that is the last match, and in a reverse scan the first.
            newest = None
            walked = 0
            while past is not None and past[0][PREFIX_BYTES : -REVISION.size] == escaped:
                may_find_newer = newest is None or not reverse
                if walked == WALKED_MAX:
                    # The key has many versions, so seek to the wanted one and then to the next key.
                    if found is None and may_find_newer:
                        newest = self._newest(view, escaped, revision)
                    past_rows = self._history_rows(view, query, beyond=escaped)
                    past = next(past_rows, None)
                    break
                (past_revision,) = REVISION.unpack_from(past[0], len(past[0]) - REVISION.size)
                if past_revision <= revision and may_find_newer:
                    newest = past
                yield from _skipped(past[1])
                past = next(past_rows, None)
                walked += 1
            if found is None and newest is not None and newest[1][0] != HistoryKind.TOMBSTONE:
                if query.count_only:
                    found = b""
                else:
                    reads = reader.reads
                    found = reader.version(*newest)
                    if reader.reads != reads:
                        yield from repeat(None, POINTER_ROWS)
            yield self._current_prefix + escaped, found

    def recent_versions_at(self, view: RowSource, query: Range, deletes: set[bytes]) -> PastRows:
        """Like ``versions_at``, but look up only changed keys in the history.

        `deletes` has escaped keys of the range. It must include every key that existed at
        ``query.revision`` and was deleted later.
        """
        revision: int = query.revision
        reverse: bool = query.reverse
        reader = HistoryReader(view, self.space)
        keys = {self._current_prefix + escaped for escaped in deletes}
        # The next key in scan order is last, so that `pop` is cheap.
        deleted = sorted(keys, reverse=not reverse)
        for row in current_rows(view, self.space, query):
            key, version = row
            while deleted and (deleted[-1] >= key if reverse else deleted[-1] <= key):
                other = deleted.pop()
                if other != key:  # a key that was created again is handled below
                    yield from self._past_row(view, reader, other, revision)
            if mod_revision(version) <= revision:
                yield row
                continue
            yield from _skipped(version)
            # The first field is the create revision. A key that was created later can have existed
            # at `revision` only if it was deleted in between.
            existed = SUMMARY.unpack_from(version)[0] <= revision
            if existed and query.count_only:
                yield key, b""
            elif existed or key in keys:
                yield from self._past_row(view, reader, key, revision)
            else:
                yield key, None
        while deleted:
            yield from self._past_row(view, reader, deleted.pop(), revision)

    def _past_row(
        self, view: RowSource, reader: HistoryReader, row_key: bytes, revision: int
    ) -> PastRows:
        yield from repeat(None, POINTER_ROWS)
        newest = self._newest(view, row_key[PREFIX_BYTES:], revision)
        yield row_key, None if newest is None else reader.version(*newest)

    def _newest(self, view: RowSource, escaped: bytes, revision: int) -> tuple[bytes, bytes] | None:
        """Return the key's newest history row at or below `revision`, or None."""
        start = self._history_prefix + escaped
        return next(view.scan(start, start + REVISION.pack(revision + 1), reverse=True), None)

    def _history_rows(
        self, view: RowSource, query: Range, *, beyond: bytes | None = None
    ) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the history rows in the range and order of `query`, after the key `beyond`
        if it is given.
        """
        start, end = table_range(self.space, Table.HISTORY, query.key, query.range_end)
        if beyond is not None and query.reverse:
            end = self._history_prefix + beyond
        elif beyond is not None:
            start = self._history_prefix + beyond + AFTER_REVISIONS
        return view.scan(start, end, reverse=query.reverse) if start < end else iter(())


class HistoryReader:
    """Finds the versions of history rows in `view`, which must not change in the meantime.

    The last event row is kept, because neighbouring keys were often written together. ``reads``
    counts the event rows that were read.
    """

    __slots__ = (
        "_chunk",
        "_events",
        "_first_revision",
        "_last_revision",
        "_space",
        "_view",
        "reads",
    )

    def __init__(self, view: RowSource, space: int) -> None:
        self._view = view
        self._space = space
        self._events = b""
        """The chunk `_chunk` of the entry that wrote `_first_revision` to `_last_revision`."""
        self._chunk = self._first_revision = self._last_revision = 0
        self.reads = 0

    def version(self, row_key: bytes, row: bytes, pending: Pending | None = None) -> bytes | None:
        """Return the version that the history `row` holds or points to, or None for a tombstone."""
        if row[0] == HistoryKind.INLINE:
            return row[1:]
        if row[0] == HistoryKind.TOMBSTONE:
            return None
        _, _, chunk, offset = POINTER.unpack(row)
        key = unescape(row_key[PREFIX_BYTES : -REVISION.size])
        (revision,) = REVISION.unpack_from(row_key, len(row_key) - REVISION.size)
        is_kept = chunk == self._chunk and self._first_revision <= revision <= self._last_revision
        if not is_kept and not self._read(key, revision, chunk):
            if pending is not None:  # the current entry has written the version
                return pending(chunk, key, revision)
            raise DamagedRows(
                self._space,
                f"the stored history of a key refers to revision {revision}, but the change event "
                "of that revision is missing from storage",
            )
        events = self._events
        _, key_bytes, version_bytes = EVENT.unpack_from(events, offset)
        key_start = offset + EVENT.size
        version_start = key_start + key_bytes
        version = events[version_start : version_start + version_bytes]
        if events[key_start:version_start] != key or mod_revision(version) != revision:
            raise DamagedRows(
                self._space,
                f"looking up the value that a key had at revision {revision} returned the value "
                "of another key or revision",
            )
        return version

    def _read(self, key: bytes, revision: int, chunk: int) -> bool:
        """Read a `chunk` of the entry that wrote `key` at `revision`. Return False if that entry
        has no event rows.
        """
        self.reads += 1
        prefix = table_prefix(self._space, Table.EVENT)
        start = prefix + EVENT_KEY.pack(revision, 0)
        first = next(self._view.scan(start, table_end(self._space, Table.EVENT)), None)
        if first is None:
            return False
        event_key, events = first
        last_revision, first_chunk = EVENT_KEY.unpack_from(event_key, PREFIX_BYTES)
        if chunk != first_chunk:
            other = self._view.get(prefix + EVENT_KEY.pack(last_revision, chunk))
            if other is None:
                raise DamagedRows(
                    self._space,
                    f"the value that the key {key!r} had at revision {revision} is missing from "
                    "storage",
                )
            events = other
        self._events = events
        self._chunk = chunk
        self._first_revision = revision
        self._last_revision = last_revision
        return True


def current_rows(view: RowSource, space: int, query: Range) -> Iterator[tuple[bytes, bytes]]:
    """Iterate over the current rows in the range of `query`, without reading large values."""
    key, range_end = query.key, query.range_end
    start, end = table_range(space, Table.CURRENT, key, range_end)
    if is_single_key(key, range_end):  # unlike a scan, a get uses Bloom filters
        row = view.get(start)
        return iter(() if row is None else ((start, row),))
    return view.scan(start, end, reverse=query.reverse) if start < end else iter(())


def _skipped(row: bytes) -> Iterator[None]:
    """Return the cost of skipping `row`, as bare Nones for ``PastRows``."""
    return repeat(None, 1 + len(row) // ROW_BYTES)
