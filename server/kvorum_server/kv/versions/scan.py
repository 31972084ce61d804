"""Reads ranges of keys in small steps, so that a large range does not block the node.

A range query returns one *page* of keys and values, which is limited in count and size. If keys
remain, the result's ``next_key`` is the first key that did not fit. To continue a reverse scan,
request a range that ends just above ``next_key``.

Some queries visit many stored rows even though their result is small, such as count-only queries
and reads at a past revision. ``RangeScan`` therefore reads a snapshot of the storage engine in
steps of at most ``scan_slice_rows`` rows. A step reads fewer rows if they are large or the disk is
slow. Most queries need only one step.
"""

from collections.abc import Callable, Iterator
from typing import Final

from kvorum_proto.command_pb2 import EtcdItem, Item, Range, Result
from kvorum_server.config.options import Config
from kvorum_server.kv.versions.large_values import Values
from kvorum_server.kv.versions.mvcc import fill_item
from kvorum_server.storage.engine import ROW_BYTES, EngineSnapshot
from kvorum_server.storage.rows import PREFIX_BYTES, unescape
from kvorum_server.storage.time_slice import SLICE_SECONDS, TimeSlice

Rows = Iterator[tuple[bytes, bytes] | None]
"""Current rows in scan order. None stands for skipped data, so that a scan can pause."""

READ_ROWS: Final = 64
"""The cost in rows of an uncached large value, whose read may wait for the disk."""

CLOCK_ROWS: Final = 16
"""The number of rows between two checks of a step's time slice."""

MARK_KEYS: Final = 256
"""A scan that counts a range records a mark (see ``Marks``) once per this many keys."""

COUNTS_MAX: Final = 8
"""The maximum number of ranges for which ``Marks`` keeps marks."""


class Marks:
    """Remembers recent counts, so that a paged list does not count its range for every page.

    A *mark* maps a row key to the number of keys that follow it in a range, at one revision.
    """

    __slots__ = ("_marks",)

    def __init__(self) -> None:
        self._marks: dict[tuple[bytes, bytes, int], dict[bytes, int]] = {}

    def of(self, query: Range, revision: int) -> dict[bytes, int]:
        """Return the marks of the scans that end at the same bound as `query`, in the same
        direction. The pages of a list differ only in their start, so they share marks.
        """
        name = _name_of(query, revision)
        marks = self._marks.pop(name, {})
        if marks:  # insert them again, as the most recently used
            self._marks[name] = marks
        return marks

    def add(self, query: Range, revision: int, marks: dict[bytes, int]) -> None:
        self._marks.setdefault(_name_of(query, revision), {}).update(marks)
        if len(self._marks) > COUNTS_MAX:
            del self._marks[next(iter(self._marks))]


def _name_of(query: Range, revision: int) -> tuple[bytes, bytes, int]:
    return (query.key, b"", revision) if query.reverse else (b"", query.range_end, revision)


class Budget:
    """The keys that one command or query may still process, and the items and bytes that it may
    still return. All operations of a txn share one budget.
    """

    __slots__ = (
        "_spent",
        "_total",
        "bytes_left",
        "direct_keys_left",
        "items_left",
        "keys_left",
        "old_bytes",
        "step_bytes",
        "step_keys_left",
        "sweep_keys_left",
    )

    def __init__(self, config: Config, sweep_keys: int = 0, step_keys: int = 0) -> None:
        self.keys_left = config.range_keys_max
        """How many more keys the command may process. A sweep has the separate limits below."""
        self.direct_keys_left = step_keys or config.range_keys_max
        """How many of ``keys_left`` the command may delete without a sweep."""
        self.sweep_keys_left = sweep_keys
        """How many keys the command may delete atomically in several steps (see
        ``commands/sweep.py``).
        """
        self.step_keys_left = self.direct_keys_left
        """How many keys the first step of a sweep may delete from ranges."""
        self.step_bytes = 0
        """The size of the versions that the first step has deleted."""
        self.old_bytes = 0
        """The bytes that count towards ``sweep.OLD_BYTES_MAX``."""
        self.items_left = config.scan_page_keys_max
        self.bytes_left = config.scan_page_bytes_max
        self._spent = False
        """Whether ``take`` has accepted an item."""
        self._total = self.keys_left + self.step_keys_left + self.items_left
        """The initial sum of the counters that ``spent`` reports."""

    def limit_to_step(self) -> None:
        """Limit ``keys_left`` to one step, for a command that can leave its remaining keys to a
        sweep or a later command.
        """
        self._total -= self.keys_left - self.direct_keys_left
        self.keys_left = self.direct_keys_left

    def take(self, size: int) -> bool:
        """Spend one item of `size` bytes, and return whether it fits. The first one always does."""
        is_exceeded = self.items_left == 0 or size > self.bytes_left
        if self._spent and is_exceeded:
            return False
        self._spent = True
        self.items_left -= 1
        self.bytes_left -= size
        return True

    def spent(self) -> int:
        """Return the keys processed plus the items returned so far."""
        return self._total - self.keys_left - self.step_keys_left - self.items_left


class Page:
    """Builds the result of a range query. Call ``take`` for each row until it returns 0."""

    __slots__ = (
        "_add",
        "_budget",
        "_count_only",
        "_keys_only",
        "_limit",
        "_response",
        "count",
        "result",
        "values",
    )

    def __init__(
        self,
        query: Range,
        revision: int,
        result: Result,
        budget: Budget,
        values: Values,
        *,
        etcd_layout: bool = False,
    ) -> None:
        self.result = result
        self.values = values
        self.count = 0
        self._response = response = result.range
        response.revision = revision
        if etcd_layout:
            response.etcd_items.SetInParent()
        self._add: Callable[[], Item | EtcdItem] = (
            response.etcd_items.kvs.add if etcd_layout else response.items.add
        )
        self._budget = budget
        self._count_only = query.count_only
        self._keys_only = query.keys_only
        # A count-only query ignores `limit`. The value -1 means no limit.
        self._limit = query.limit if query.limit and not query.count_only else -1

    def take(self, row_key: bytes, version: bytes) -> int:
        """Add a current row and return the bytes of its version, at least 1. If the page is full,
        set ``next_key`` to the row's key and return 0.
        """
        key = unescape(row_key[PREFIX_BYTES:])
        if self.count != self._limit:
            size = 0 if self._count_only else len(row_key) - PREFIX_BYTES
            if not (self._count_only or self._keys_only):
                version = self.values.complete(row_key, version)
                size += len(version)
            if self._budget.take(size):
                if not self._count_only:
                    fill_item(self._add(), key, version, keys_only=self._keys_only)
                self.count += 1
                return max(1, len(version))
        self._response.next_key = key
        return 0

    def end_before(self, row_key: bytes) -> None:
        """Set ``next_key`` although the page is not full."""
        self._response.next_key = unescape(row_key[PREFIX_BYTES:])

    def finish(self) -> None:
        self._response.count = self.count


class RangeScan:
    """A range query that reads a snapshot in steps: first a page, then the count if requested.

    Call ``advance`` until it returns the result. `total` is the size of the range, if known.
    """

    __slots__ = (
        "_count_only",
        "_counted",
        "_is_counting",
        "_marks",
        "_new_marks",
        "_page",
        "_query",
        "_rows",
        "_slice_rows",
        "_snapshot",
        "_total",
        "_with_total",
        "on_counted",
    )

    def __init__(
        self,
        query: Range,
        snapshot: EngineSnapshot,
        rows: Rows,
        page: Page,
        slice_rows: int,
        marks: Marks,
        total: int | None,
    ) -> None:
        assert slice_rows > 0, "slice_rows must be positive"
        self._count_only = self._is_counting = query.count_only
        self._with_total = query.with_total
        self._counted = 0
        """The number of keys after the page."""
        self._query = query
        self._marks = marks
        self._new_marks: list[tuple[bytes, int]] = []
        """The row key of each new mark, with the value of ``_counted`` at that row."""
        self._total = total
        self.on_counted: Callable[[int], None] | None = None
        """Receives the size of the range, if the query counts it."""
        self._snapshot = snapshot
        self._rows = rows
        self._page = page
        self._slice_rows = slice_rows

    def advance(self, seconds: float = SLICE_SECONDS) -> Result | None:
        """Read the next rows. Return the query's result, or None if another call is needed."""
        if self._is_counting:  # short steps would slow down the count of millions of keys
            seconds = SLICE_SECONDS
        rows_left = self._slice_rows
        time_slice = TimeSlice(self._snapshot.clock, seconds)
        if not self._is_counting:
            rows_left = self._fill(rows_left, time_slice)
        if rows_left <= 0:
            return None
        if self._is_counting and not self._count(rows_left, time_slice):
            return None
        self.close()
        page = self._page
        if self._new_marks:
            marks = {row_key: self._counted - counted for row_key, counted in self._new_marks}
            self._marks.add(self._query, self._revision(), marks)
        total = page.count + self._counted
        if self._with_total:
            page.result.range.total = total
        if self._count_only:
            page.count = total
        page.finish()
        if self.on_counted is not None:
            self.on_counted(total)
        return page.result

    def _revision(self) -> int:
        return self._query.revision or self._page.result.range.revision

    def _fill(self, rows_left: int, time_slice: TimeSlice) -> int:
        """Fill the page. Return the rest of `rows_left`, which is positive if the page is done."""
        page = self._page
        values = self._page.values
        check_at = rows_left
        for found in self._rows:
            if found is not None:
                reads = values.reads
                size = page.take(found[0], found[1])
                if not size:
                    self._is_counting = self._with_total
                    self._counted = 1  # the row that did not fit
                    break
                rows_left -= size // ROW_BYTES + (values.reads - reads) * READ_ROWS
            rows_left -= 1
            if rows_left <= check_at:
                check_at = rows_left - CLOCK_ROWS
                if time_slice.is_over():
                    return 0
            if rows_left <= 0:
                break
        return rows_left

    def _count(self, rows_left: int, time_slice: TimeSlice) -> bool:
        """Count up to `rows_left` more rows. Return whether the count is complete."""
        if self._total is not None:
            self._counted = self._total - self._page.count
            return True
        marks = self._marks.of(self._query, self._revision())
        counted = self._counted
        has_marks = bool(marks and self._query.range_end)
        check_at = rows_left
        for found in self._rows:
            if found is not None:
                counted += 1
                if has_marks and found[0] in marks:
                    counted += marks[found[0]]
                    break
                if counted % MARK_KEYS == 0:
                    self._new_marks.append((found[0], counted))
                rows_left -= len(found[1]) // ROW_BYTES
            rows_left -= 1
            if rows_left <= check_at:
                check_at = rows_left - CLOCK_ROWS
                if time_slice.is_over():
                    rows_left = 0
            if rows_left <= 0:
                break
        self._counted = counted
        return rows_left > 0

    def close(self) -> None:
        """Release the snapshot. Idempotent."""
        self._rows = iter(())
        self._snapshot.close()
