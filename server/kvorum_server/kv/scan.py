"""Reads ranges of keys in small steps, so that a large range does not block the node.

A range query returns one *page* of keys and values, which is limited in count and size. If keys
remain, the result's ``next_key`` is the first key that did not fit. To continue a reverse scan,
request a range that ends just above ``next_key``.

Some queries visit many stored rows even though their result is small, such as count-only queries
and reads at a past revision. ``RangeScan`` therefore reads a snapshot of the storage engine in
steps of at most ``scan_slice_rows`` rows. A step reads fewer rows if they are large. Most queries
need only one step.
"""

from collections.abc import Callable, Iterator

from kvorum_proto.command_pb2 import Range, Result
from kvorum_server.config import Config
from kvorum_server.kv.history import History, current_rows
from kvorum_server.kv.mvcc import fill_item
from kvorum_server.storage.engine import ROW_BYTES, EngineSnapshot, RowSource
from kvorum_server.storage.rows import PREFIX_BYTES, unescape

Rows = Iterator[tuple[bytes, bytes] | None]
"""The iterator of a range scan. It yields (key in its storage encoding, encoded value and metadata)
pairs in scan order.

It yields None instead of a pair when it skips data, such as an old value, so that the caller can
pause a long scan.
"""


def range_rows(view: RowSource, history: History, query: Range) -> Rows:
    """Return an iterator over the stored keys and values in the range of `query`. They are read at
    ``query.revision``, or from the current state if that is 0.
    """
    if query.revision:
        return history.versions_at(view, query)
    return _without_prefix(current_rows(view, history.space, query))


def _without_prefix(rows: Iterator[tuple[bytes, bytes]]) -> Rows:
    for key, version in rows:
        yield key[PREFIX_BYTES:], version


class Budget:
    """Limits how many more keys one command or query may process, and how many more items and bytes
    it may return. All operations of a Txn command share one budget.
    """

    __slots__ = ("_spent", "bytes_left", "items_left", "keys_left")

    def __init__(self, config: Config) -> None:
        self.keys_left = config.range_keys_max
        self.items_left = config.scan_page_keys_max
        self.bytes_left = config.scan_page_bytes_max
        self._spent = False

    def take(self, size: int) -> bool:
        """Subtract one result item of `size` bytes from this budget and return True. Return False
        if the item does not fit. The first item is always accepted, whatever its size.
        """
        if self._spent and (self.items_left == 0 or size > self.bytes_left):
            return False
        self._spent = True
        self.items_left -= 1
        self.bytes_left -= size
        return True

    def spent(self, config: Config) -> int:
        """Return the amount of work that a command or query has done so far. Each key that it
        processed counts as 1, and so does each item in its response.

        `config` must be the configuration that this object was created with.
        """
        keys = config.range_keys_max - self.keys_left
        return keys + config.scan_page_keys_max - self.items_left


class Page:
    """Builds the result of a range query. Call ``take`` for each row until it returns False."""

    __slots__ = (
        "_budget",
        "_count",
        "_count_only",
        "_keys_only",
        "_limit_left",
        "_response",
        "result",
    )

    def __init__(self, query: Range, revision: int, result: Result, budget: Budget | None) -> None:
        """Create an empty page of results for the range query `query`.

        `budget` limits the number and total size of the items. It may be None only for a count-only
        query, which returns no items.
        """
        assert query.count_only or budget is not None, "a page of items needs a budget"
        self.result = result
        self._response = result.range
        self._response.revision = revision
        self._count = 0
        self._budget = budget
        self._count_only = query.count_only
        self._keys_only = query.keys_only
        # A count-only query ignores `limit`. The value -1 means no limit.
        self._limit_left = query.limit if query.limit and not query.count_only else -1

    def take(self, escaped: bytes, version: bytes) -> bool:
        """Add a key (`escaped`, in its storage encoding) and its `version` to this page of range
        results, and return True. If the page is full, set ``next_key`` to the key and return False.
        """
        response = self._response
        size = 0
        if not self._count_only:
            size = len(escaped) + (0 if self._keys_only else len(version))
        if self._limit_left == 0 or (self._budget is not None and not self._budget.take(size)):
            response.next_key = unescape(escaped)
            return False
        self._limit_left -= 1
        if not self._count_only:
            fill_item(response.items.add(), unescape(escaped), version, keys_only=self._keys_only)
        self._count += 1
        response.count = self._count
        return True


class RangeScan:
    """A range query that reads a storage engine snapshot in several steps, so that a large range
    does not block the node. Call ``advance`` until it returns the result.
    """

    __slots__ = ("_on_done", "_page", "_rows", "_slice_rows", "_snapshot")

    def __init__(
        self,
        snapshot: EngineSnapshot,
        rows: Rows,
        page: Page,
        slice_rows: int,
        on_done: Callable[[Result], None] | None = None,
    ) -> None:
        """Create a scan that adds the stored keys and values from the iterator `rows` to the result
        builder `page`.

        Each step reads up to `slice_rows` rows. `on_done` is called with the result when the scan
        completes.
        """
        assert slice_rows > 0, "slice_rows must be positive"
        self._on_done = on_done
        self._snapshot = snapshot
        self._rows = rows
        self._page = page
        self._slice_rows = slice_rows

    def advance(self) -> Result | None:
        """Read the next batch of keys in the range. Return the query's result if the scan is
        complete, or None if another call is needed.
        """
        rows_left = self._slice_rows
        for found in self._rows:
            if found is not None:
                if not self._page.take(*found):
                    break
                # Each full KiB of a row counts as one more row towards the limit of this step.
                rows_left -= len(found[1]) // ROW_BYTES
            rows_left -= 1
            if rows_left <= 0:
                return None
        self.close()
        if self._on_done is not None:
            self._on_done(self._page.result)
        return self._page.result

    def close(self) -> None:
        """Release the snapshot. Idempotent."""
        self._rows = iter(())
        self._snapshot.close()
