"""Reads and holds the rows of one prefetch (see ``kv/prefetch.py``).

The generators of this module yield None when they must continue in a later turn.
"""

from collections.abc import Iterator
from typing import Final

from kvorum_server.config.options import MIB
from kvorum_server.kv.versions.cache import RowCache
from kvorum_server.kv.versions.large_values import (
    LARGE_VERSION_BYTES,
    SUMMARY_BYTES,
    has_value_row,
    is_reference,
    value_bytes,
    value_key,
)
from kvorum_server.kv.versions.mvcc import NOT_CACHED
from kvorum_server.storage.overlay import Overlay
from kvorum_server.storage.rows import PREFIX_BYTES, Table
from kvorum_server.storage.time_slice import TimeSlice, stopped_clock
from kvorum_server.types import DiskRead, GroupId

ROUND_KEYS: Final = 128
"""The number of rows that threads read at a time."""

HELD_BYTES_MAX: Final = 32 * MIB
"""A prefetch ends early when it holds this much."""

# The *depth* to which a request reads a key: only its current row, the header that a write needs,
# or the value too. A summary (see `large_values`) lacks part of the header, so HEAD then reads the
# complete version.
ROW: Final = 0
HEAD: Final = 1
VALUE: Final = 2


def is_old_large(version: bytes) -> bool:
    """Return whether `version` is a large value from below feature level 6. A write must then read
    its current row, even if the version is cached, to find out which table holds the value.
    """
    return len(version) >= LARGE_VERSION_BYTES and not has_value_row(version)


class PrefetchedRows:
    """Current rows and large values. Threads read them if more than `blocking_max` are uncached."""

    def __init__(
        self, group: GroupId, space: int, overlay: Overlay, cache: RowCache, blocking_max: int
    ) -> None:
        self.overlay = overlay
        self.time_slice = TimeSlice(stopped_clock)
        self.read: DiskRead | None = None
        """The last read that was prepared for threads."""
        self.held: dict[bytes, bytes | None] = {}
        """The rows that have been read, by row key. None means that the row does not exist."""
        self.ranges: dict[tuple[bytes, bytes], list[tuple[bytes, bytes]]] = {}
        """The current rows of each [start, end) that was read completely."""
        self._group = group
        self._space = space
        self._cache = cache
        self._blocking_max = blocking_max
        self._wanted: dict[bytes, int] = {}
        """The depth of each row that the next ``fetch`` reads."""
        self._held_bytes = 0
        self._referenced_bytes = 0
        """The total size of the wanted rows of the value table, which is known before they are
        read.
        """

    def is_full(self) -> bool:
        return self._held_bytes >= HELD_BYTES_MAX

    def must_pause(self) -> bool:
        return self.is_full() or self.time_slice.is_over()

    def want(self, row_key: bytes, depth: int) -> None:
        """Add a current row to the next ``fetch``, unless it is in memory."""
        row = self.held.get(row_key, NOT_CACHED)
        if row is NOT_CACHED:
            row = self._cache.find(row_key, NOT_CACHED)
            needs_stored_row = row is not None and is_old_large(row)
            if row is NOT_CACHED or needs_stored_row:
                self._wanted[row_key] = max(depth, self._wanted.get(row_key, ROW))
                return
        if row is not None:
            self.want_value(row_key, row, depth)

    def want_value(self, row_key: bytes, row: bytes, depth: int) -> None:
        """Add the large value of `row` to the next ``fetch``, if `depth` includes it."""
        if depth == VALUE or (depth == HEAD and len(row) == SUMMARY_BYTES):
            key = value_key(self._space, row_key, row)
            if key is not None and key not in self.held and key not in self._wanted:
                if is_reference(row):
                    self._referenced_bytes += value_bytes(row)
                if self._referenced_bytes <= HELD_BYTES_MAX:
                    self._wanted[key] = ROW

    def version(self, row_key: bytes) -> bytes | None:
        """Return as much of a current version as has been fetched."""
        row = self.held[row_key] if row_key in self.held else self._cache.peek(row_key)
        return None if row is None else self._with_value(row_key, row)

    def _with_value(self, row_key: bytes, row: bytes) -> bytes:
        key = value_key(self._space, row_key, row)
        value = None if key is None else self.held.get(key)
        if value is None:
            return row
        return row + value if is_reference(row) else value

    def _keep(self, row_key: bytes, row: bytes | None, depth: int) -> None:
        if row is not None:
            if row_key not in self.held:
                self._held_bytes += len(row)
            self.want_value(row_key, row, depth)
        self.held[row_key] = row

    def fetch(self) -> Iterator[None]:
        """Read the wanted rows, and then their large values."""
        while self._wanted:
            wanted, self._wanted = self._wanted, {}
            missing: list[bytes] = []
            for key in wanted:
                is_cached, row = self.overlay.peek(key)
                if not is_cached:
                    missing.append(key)
                    continue
                self._keep(key, row, wanted[key])
                if self.is_full():
                    yield None
            if len(missing) > self._blocking_max:
                yield from self._read_in_threads(missing, wanted)
                continue
            for key in missing:
                if self.must_pause():
                    yield None
                self._keep(key, self.overlay.get(key), wanted[key])

    def _read_in_threads(self, keys: list[bytes], depths: dict[bytes, int]) -> Iterator[None]:
        done = 0
        while done < len(keys):
            # The sizes of the rows in the large table are unknown, because a summary lacks them.
            # Start with few rows, so that one read does not far exceed HELD_BYTES_MAX.
            is_unsized = keys[done][PREFIX_BYTES - 1] == Table.LARGE
            round_keys = min(ROUND_KEYS, done + 8) if is_unsized else ROUND_KEYS
            part = keys[done : done + round_keys]
            read = DiskRead(self._group, part)
            self.read = read
            yield None
            rows = read.rows
            assert rows is not None, "the prefetch continued before its read"
            for index in range(len(part)):
                self._keep(part[index], rows[index], depths[part[index]])
            done += len(part)

    def scan(
        self, bounds: tuple[bytes, bytes], depth: int, held_max: int, reverse: bool = False
    ) -> Iterator[bytes | None]:
        """Yield the versions in `bounds`, and hold the first `held_max` rows.

        The caller may stop at any row, so large values are fetched in batches that start small and
        double in size.
        """
        if self.must_pause():
            yield None
        found: list[tuple[bytes, bytes]] = []
        batch: list[tuple[bytes, bytes]] = []
        count = 0
        for row_key, row in self._rows_in(bounds, reverse):
            count += 1
            if count <= held_max:
                found.append((row_key, row))
                self._keep(row_key, row, ROW)
            # Once a batch has started, small values join it too, so that the order is kept.
            if batch or (depth != ROW and value_key(self._space, row_key, row) is not None):
                batch.append((row_key, row))
                if 2 * len(batch) > count or len(batch) == ROUND_KEYS:
                    yield from self._versions_of(batch, depth)
                    batch = []
            else:
                yield row
            if self.must_pause():
                yield None
        if held_max and count <= held_max:  # the whole range is held
            self.ranges[bounds] = found[::-1] if reverse else found
        if batch:
            yield from self._versions_of(batch, depth)

    def _rows_in(self, bounds: tuple[bytes, bytes], reverse: bool) -> Iterator[tuple[bytes, bytes]]:
        if bounds[0] < bounds[1] and bounds not in self.ranges:
            return self.overlay.scan(bounds[0], bounds[1], reverse=reverse)
        rows = self.ranges.get(bounds, [])
        return iter(rows[::-1] if reverse else rows)

    def _versions_of(self, rows: list[tuple[bytes, bytes]], depth: int) -> Iterator[bytes | None]:
        for row_key, row in rows:
            self.want_value(row_key, row, depth)
        yield from self.fetch()
        for row_key, row in rows:
            yield self._with_value(row_key, row)
