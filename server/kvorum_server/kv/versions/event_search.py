"""Finds the event rows that may contain the changes of a key range.

The current and history tables (see ``kv/rows.py``) name every retained revision of a key. For one
key or a small range, they serve as an index. For a larger range, all event rows are read.
"""

import struct
from collections.abc import Iterable, Iterator
from itertools import chain

from kvorum_proto.command_pb2 import HistoryQuery, Range
from kvorum_server.kv.rows import EVENT_KEY, REVISION, mod_revision
from kvorum_server.kv.versions.history import POINTER_ROWS, current_rows
from kvorum_server.storage.engine import ROW_BYTES, RowSource
from kvorum_server.storage.rows import (
    PREFIX_BYTES,
    Table,
    escape,
    table_end,
    table_prefix,
    table_range,
)

CURSOR = struct.Struct(">10sI")
"""The key of an event row, and a position among its events. A history query continues with the
events before the position, and a query for changes with the event at the position.
"""


class EventSearch:
    """The search for one page of `query`. A range is small if it has at most `rows_max` rows."""

    def __init__(self, view: RowSource, space: int, query: HistoryQuery, rows_max: int) -> None:
        self._view = view
        self._space = space
        self._query = query
        self._rows_max = rows_max
        self._prefix = table_prefix(space, Table.EVENT)

    def rows(self, oldest: int, newest: int) -> Iterator[tuple[bytes, bytes, int, int]]:
        """Yield the rows from the revision `newest` down to, but excluding, `oldest`.

        Each item is (row key without its table prefix, row, unlisted, cost in scanned rows). The
        first `unlisted` events of the row were not covered by an earlier page.
        """
        end = table_end(self._space, Table.EVENT)
        last = b""
        remaining = 0
        if self._query.cursor:
            last, remaining = CURSOR.unpack(self._query.cursor)
            end = self._prefix + last + b"\x00"
            newest = min(newest, EVENT_KEY.unpack(last)[0])
        if newest <= oldest:
            return
        # An index is worthwhile only if there are many revisions to search. Without one, a single
        # backward scan from `newest` reads all rows. With one, each listed revision starts a scan
        # that stops at the first row of its log entry.
        index = self._revisions(newest) if newest - oldest > self._rows_max else None
        revisions: Iterable[int] = (newest,) if index is None else index
        for revision in revisions:
            if revision > newest:  # too new, or an earlier scan has covered its entry
                continue
            entry = next(self._view.scan(self._row_key(revision), end), None)
            if revision <= oldest or entry is None:
                return
            after_entry = self._row_key(_last_revision(entry[0]) + 1)
            start = self._row_key(oldest + 1)
            cost = 1 if index is None else POINTER_ROWS
            for key, row in self._view.scan(start, min(end, after_entry), reverse=True):
                if index is not None and key < entry[0]:
                    newest = _last_revision(key)
                    break
                name = key[PREFIX_BYTES:]
                # Only the cursor's row is partly listed. For the others, the size in bytes serves
                # as an upper bound of the number of events.
                unlisted = remaining if name == last else len(row)
                yield name, row, unlisted, cost + len(row) // ROW_BYTES
                cost = 1
            else:
                return

    def _row_key(self, revision: int) -> bytes:
        return self._prefix + EVENT_KEY.pack(revision, 0)

    def _revisions(self, newest: int) -> Iterable[int] | None:
        """Return the revisions that wrote the range, newest first, or None for a large range."""
        view = self._view
        space = self._space
        key = self._query.key
        range_end = self._query.range_end
        start, end = table_range(space, Table.HISTORY, key, range_end)
        if not range_end:
            end = table_prefix(space, Table.HISTORY) + escape(key) + REVISION.pack(newest + 1)
        current = current_rows(view, space, Range(key=key, range_end=range_end))
        past = view.scan(start, end, reverse=True) if start < end else iter(())
        writes = chain(
            ((mod_revision(row), row) for _, row in current),
            ((REVISION.unpack(name[-REVISION.size :])[0], row) for name, row in past),
        )
        if not range_end:  # the rows of one key are already in order
            return (revision for revision, _ in writes)
        revisions = set()
        rows_left = self._rows_max
        for revision, row in writes:
            revisions.add(revision)
            rows_left -= 1 + len(row) // ROW_BYTES
            if rows_left < 0:
                return None
        return sorted(revisions, reverse=True)


def _last_revision(row_key: bytes) -> int:
    revision: int = EVENT_KEY.unpack_from(row_key, PREFIX_BYTES)[0]
    return revision
