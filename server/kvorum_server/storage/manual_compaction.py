"""A compaction of the whole RocksDB database that returns the space of deleted rows immediately.

A compaction needs free space for its output (see ``disk_space.py``). The files are therefore
compacted one key range at a time, in steps that fit in the free space. RocksDB starts each step
with a flush, so the rows that are held in memory (see ``space_guard.py``) must fit too.
"""

import contextlib
import os
import threading
import time
from collections.abc import Callable, Iterator

from rocksdict import BottommostLevelCompaction, CompactOptions, Rdict

from kvorum_server.config.options import MIB
from kvorum_server.storage.disk_space import TableFile
from kvorum_server.storage.space_guard import FLUSH_SLACK_BYTES, ROW_OVERHEAD_BYTES, SpaceGuard

RANGE_BYTES_MAX = 256 * MIB
"""The approximate limit on the size of the files that one step rewrites. RocksDB can run its
automatic compactions after each step.
"""

START_SECONDS = 0.1
"""The assumed time until a step's flush has switched to a new memtable, and so takes no further
rows. RocksDB does not report when that happens.
"""

TOMBSTONE_BYTES = 64
"""The assumed size of a tombstone in a file, after prefix compression."""


class ManualCompaction:
    """Compacts all of `database`. ``run`` blocks its thread; another thread may call ``cancel``."""

    def __init__(self, database: Rdict) -> None:
        self._database = database
        self._running = threading.Lock()
        self._starting = threading.Lock()
        self._step_ended = threading.Event()
        self._flushes_until = 0.0
        """The monotonic time until which the flush of the current step may include new rows."""
        self._is_cancelled = False
        self.reserved_bytes = 0
        """The disk space that the current step may need, and that new data must not use."""

    def run(self, free_bytes: Callable[[], int], space: SpaceGuard) -> bool:
        """Compact the database. Return False if that was cancelled, failed or lacked space.

        `free_bytes` returns the free disk space.
        """
        with self._running:
            if self._is_cancelled:
                return False
            try:
                return self._compact_ranges(free_bytes, space)
            finally:
                self.reserved_bytes = 0

    def cancel(self) -> bool:
        """Abort a running compaction, wait for ``run`` to return, and prevent further runs.

        Return whether a compaction was running. In that case RocksDB has flushed its memtables and
        stopped all background work permanently, so the database must be closed.
        """
        self._is_cancelled = True
        was_running = self._running.locked()
        if was_running:
            self._database.cancel_all_background(False)  # False: do not wait
        with self._running:
            return was_running

    @contextlib.contextmanager
    def between_flushes(self) -> Iterator[None]:
        """Wait until a step that is starting has switched the memtable, and start no step during
        the ``with`` block. That step's flush then omits the rows that the block writes.
        """
        with self._starting:
            self._step_ended.wait(max(0.0, self._flushes_until - time.monotonic()))
            yield

    def _compact_ranges(self, free_bytes: Callable[[], int], space: SpaceGuard) -> bool:
        start = b""
        split: set[TableFile] = set()
        errors = self._errors()
        # The binding does not return the status of a compaction, so a failure shows only in the
        # count of background errors.
        while not self._is_cancelled and self._errors() == errors:
            held = space.held_bytes()
            free = free_bytes()
            if held and not space.can_flush(free):
                return False
            usable = free - held - space.compaction_bytes()
            wide = None if usable > 0 else space.file_to_split(free - held)
            if usable > 0:
                # Leave a wide margin: a step also rewrites files that only partly overlap its
                # range, and new writes need space too.
                self.reserved_bytes = min(RANGE_BYTES_MAX, usable // 4)
                first = start
                last = self._last_key(start, self.reserved_bytes)
            elif wide and wide not in split:
                # A step fits only after this file, which overlaps many others, has been split.
                # A tombstone in the file's range makes RocksDB rewrite the file on its own level,
                # in parts that respect the current limit on compactions. The random suffix makes
                # sure that the tombstone deletes no real row.
                first = last = wide.first + bytes(16) + os.urandom(16)
                self._database.delete(first)
            elif self._rows_fit((free - space.flush_bytes() - FLUSH_SLACK_BYTES) // 2):
                # `compaction_bytes` counts input files, but deleted rows are not written again. If
                # the remaining rows fit in half of the free space, compact everything in one step.
                first, last = b"", None
            else:
                return False
            if not self._step(first, last, space, held):
                continue  # plan the step again, with the new size of the held rows
            if last is None:
                return not self._is_cancelled and self._errors() == errors
            if wide:
                split.add(wide)
            else:
                start = last + b"\x00"
        return False

    def _step(self, first: bytes, last: bytes | None, space: SpaceGuard, held_bytes: int) -> bool:
        """Compact the keys from `first` to `last` (None for no limit), and return True.

        The step was planned for `held_bytes` of held rows. Return False without compacting if they
        have since grown by more than half of the margin ``FLUSH_SLACK_BYTES``.
        """
        options = CompactOptions()
        options.set_exclusive_manual_compaction(False)
        options.set_bottommost_level_compaction(BottommostLevelCompaction.force_optimized())
        with self._starting:
            if space.held_bytes() > held_bytes + FLUSH_SLACK_BYTES // 2:
                return False
            self._step_ended.clear()
            self._flushes_until = time.monotonic() + START_SECONDS
        self._database.compact_range(first, last, options)
        self._step_ended.set()
        return True

    def _errors(self) -> int:
        return self._database.property_int_value("rocksdb.background-errors") or 0

    def _rows_fit(self, size_bytes: int) -> bool:
        """Return whether all live rows and tombstones are known to fit in `size_bytes`."""
        files = self._database.live_files()
        if sum(file["size"] for file in files) > RANGE_BYTES_MAX:
            return False  # too slow to count: the iterator holds the GIL while it skips tombstones
        size_bytes -= TOMBSTONE_BYTES * sum(file["num_deletions"] for file in files)
        rows = self._database.iter()
        rows.seek_to_first()
        while size_bytes > 0 and rows.valid():
            size_bytes -= ROW_OVERHEAD_BYTES + len(rows.key()) + len(rows.value())
            rows.next()
        return size_bytes > 0

    def _last_key(self, start: bytes, size_bytes: int) -> bytes | None:
        """Return the last key of a range from `start` whose files total about `size_bytes`.

        Return None if the range should extend to the end of the database.
        """
        files = [(file["end_key"], file["size"]) for file in self._database.live_files()]
        remaining: list[tuple[bytes, int]] = sorted(file for file in files if file[0] >= start)
        for last, size in remaining[:-1]:  # a range with the last file extends to the end
            size_bytes -= size
            if size_bytes <= 0:
                return last
        return None
