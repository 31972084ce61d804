"""Reads a range at a past revision, at a cost that does not grow with the age of the cluster.

The range consists of its current keys and the keys that were deleted since the revision. If
``RecentDeletes`` has forgotten the deleted keys, there are two ways to find them:

- The *walk* reads the history rows of the range. It also passes every key that was deleted before
  the revision.
- The *search* reads the partition's events since the revision, including those of other ranges.

Either can be far more expensive than the other. The search therefore advances whenever the walk
passes a key that was absent at the revision. A search that finishes first replaces the walk. If
both are expensive and the query has ``allows_short_page``, the page can end early, so that the
request does not exceed its deadline.
"""

from collections.abc import Iterator
from typing import Final

from kvorum_proto.command_pb2 import Range
from kvorum_server.kv.rows import EVENT_KEY, REVISION, events
from kvorum_server.kv.versions.history import History, PastRows
from kvorum_server.kv.versions.mvcc import Versions
from kvorum_server.kv.versions.scan import Page, Rows
from kvorum_server.storage.engine import ROW_BYTES, RowSource
from kvorum_server.storage.rows import (
    PREFIX_BYTES,
    Table,
    escape,
    table_end,
    table_prefix,
    table_range,
    unescape,
)
from kvorum_server.types import TO_THE_END

SEARCH_ROWS_PER_KEY: Final = 4
"""The cost of passing an absent key in the walk, in rows or events of the search."""

FOUND_SLICES_MAX: Final = 4
"""A search is abandoned if it finds more than this many times ``scan_slice_rows`` keys, because
they would have to be sorted in one step.
"""

ABSENT_SLICES_MAX: Final = 8
"""A page that may end early does so after this many times ``scan_slice_rows`` absent keys."""


class PastRange:
    """The rows for one `page` of `query`. `view` must be a snapshot of the current `versions`."""

    def __init__(
        self,
        view: RowSource,
        versions: Versions,
        history: History,
        query: Range,
        page: Page,
        slice_rows: int,
    ) -> None:
        self._view = view
        self._history = history
        self._query = query
        self._page = page
        self._slice_rows = slice_rows
        start, end = table_range(history.space, Table.HISTORY, query.key, query.range_end)
        self._start, self._end = start, end
        tombstones = versions.recent_deletes.after(query.revision, start, end)
        self._deletes: set[bytes] | None = None
        """A superset of the escaped keys that existed at the revision and were deleted later, or
        None until it is known.
        """
        if tombstones is not None:
            self._deletes = {key[PREFIX_BYTES : -REVISION.size] for key in tombstones}
        # A query with `Range.includes_compacted` may precede the oldest event.
        self._has_events = query.revision >= versions.compacted_revision

    def rows(self) -> Rows:
        query = self._query
        absent_keys = 0
        # A count must be complete, and `next_key` must not reveal a key that the user cannot read.
        may_end = query.allows_short_page and not (
            query.count_only or query.with_total or query.readable_bounds
        )
        for row in self._past_rows():
            if row is None:
                yield None
                continue
            row_key, version = row
            if version is not None:
                yield row_key, version
                continue
            absent_keys += 1
            if may_end and absent_keys > ABSENT_SLICES_MAX * self._slice_rows:
                self._page.end_before(row_key)
                return
            yield None

    def _past_rows(self) -> PastRows:
        view = self._view
        query = self._query
        remembered = self._deletes
        if remembered is not None:
            yield from self._history.recent_versions_at(view, query, remembered)
            return
        search = self._search()
        credit = 0
        for row in self._history.versions_at(view, query):
            yield row
            if row is None or row[1] is not None or not self._has_events:
                continue
            # The walk has passed an absent key, so the search may do as much work.
            credit += SEARCH_ROWS_PER_KEY
            while credit > 0 and (cost := next(search, 0)):
                credit -= cost
                for _ in range(cost):
                    yield None
            if self._deletes is not None:
                yield from self._rest(row[0][PREFIX_BYTES:], self._deletes)
                return

    def _rest(self, last: bytes, deletes: set[bytes]) -> PastRows:
        """Return the rows after the escaped key `last`, in scan order."""
        rest = Range()
        rest.CopyFrom(self._query)
        if not rest.range_end:  # a single key
            return iter(())
        if rest.reverse:
            rest.range_end = unescape(last)
            remaining = {key for key in deletes if key < last}
            # As the end of a range, this smallest key would mean "no end".
            if rest.range_end == TO_THE_END:
                return iter(())
        else:
            rest.key = unescape(last) + b"\x00"
            remaining = {key for key in deletes if key > last}
        return self._history.recent_versions_at(self._view, rest, remaining)

    def _search(self) -> Iterator[int]:
        """Yield the cost of each event row, and then set `_deletes`, unless the search is abandoned
        (see ``FOUND_SLICES_MAX``).
        """
        space = self._history.space
        revision = self._query.revision
        prefix = table_prefix(space, Table.HISTORY)
        first, range_end = self._query.key, self._query.range_end
        # Every key in the range contains these bytes, so a row without them need not be decoded.
        common = first[:-1] if range_end.startswith(first[:-1]) and len(range_end) > 1 else b""
        found: set[bytes] = set()
        start = table_prefix(space, Table.EVENT) + EVENT_KEY.pack(revision + 1, 0)
        for _name, row in self._view.scan(start, table_end(space, Table.EVENT)):
            changes = events(row) if common in row else []
            for previous, key, _ in changes:
                # Only the first change of a key that existed at the revision matters. Add the key
                # even if that change is a put, because a later change may delete it.
                # `previous` is the replaced revision, or 0. Its sign is a flag (see `kv/rows.py`).
                if 0 < abs(previous) <= revision:
                    escaped = escape(key)
                    if self._start <= prefix + escaped < self._end:
                        found.add(escaped)
            if len(found) > FOUND_SLICES_MAX * self._slice_rows:
                return
            yield 1 + max(len(changes), len(row) // ROW_BYTES)
        self._deletes = found
