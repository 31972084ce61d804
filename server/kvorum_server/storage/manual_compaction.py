"""A compaction of the whole RocksDB database that returns the space of deleted rows immediately.

RocksDB fails permanently if a compaction runs out of space, and a compaction writes its output
before it deletes its input. The work is therefore divided into steps that fit in the free space:

1. The SST files are compacted, one key range at a time. This drops the deleted rows, and shows how
   much of each blob file is garbage.
2. The live values of the oldest blob files are moved to new files, a few files at a time, until no
   old file with much garbage is left. RocksDB can select blob files only by age.
"""

import re
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from rocksdict import BottommostLevelCompaction, CompactOptions, Rdict

from kvorum_server.config import MIB

RANGE_BYTES_MAX = 256 * MIB
"""The size of the SST files in one key range. Automatic compactions run between two ranges."""

BLOB_STEP_BYTES = 1024 * MIB
"""The live values that one step moves. A step rewrites all SST files, so it may move as many bytes
as those have, if that is more.
"""

GARBAGE_SHARE_MIN = 0.02
"""A blob file with a smaller share of garbage is not worth rewriting."""

BLOB_AGE_CUTOFF = 0.25
"""The share of the blob files, oldest first, whose values automatic compactions move."""

BLOB_FILE = re.compile(
    r"blob_file_number: (\d+) .*total_blob_bytes: (\d+) .*garbage_blob_bytes: (\d+)"
)
"""Matches a blob file in ``rocksdb.sstables``. The binding has no other list of these files."""


@dataclass(frozen=True, slots=True)
class BlobFile:
    """A RocksDB file that stores large values. A newer file has a higher number."""

    number: int
    live_bytes: int
    garbage_bytes: int

    @property
    def is_worth_rewriting(self) -> bool:
        """Whether deleted values take up enough of the file to justify copying the others."""
        return self.garbage_bytes > GARBAGE_SHARE_MIN * (self.live_bytes + self.garbage_bytes)


class ManualCompaction:
    """Compacts all of `database`. ``run`` blocks its thread; another thread may call ``cancel``.

    `set_options` changes RocksDB options of the open database.
    """

    def __init__(self, database: Rdict, set_options: Callable[[Mapping[str, str]], None]) -> None:
        self._database = database
        self._set_options = set_options
        self._running = threading.Lock()
        self._is_cancelled = False
        self.reserved_bytes = 0
        """The disk space that the current step may need, and that new rows must not use."""

    def run(self, usable_bytes: Callable[[], int]) -> bool:
        """Compact the database. Return False if that was cancelled or ran out of disk space.

        `usable_bytes` returns the disk space that is available for the next step.
        """
        with self._running:
            if self._is_cancelled:
                return False
            try:
                self._set_blob_age_cutoff(0.0)
                return self._compact_tables(usable_bytes) and self._rewrite_blobs(usable_bytes)
            finally:
                self.reserved_bytes = 0
                if not self._is_cancelled:
                    self._set_blob_age_cutoff(BLOB_AGE_CUTOFF)

    def cancel(self) -> bool:
        """Abort a running compaction, wait for ``run`` to return, and prevent further runs.

        Return whether one was running. In that case RocksDB has flushed its memtables and stopped
        all background work permanently, so the database must be closed.
        """
        self._is_cancelled = True
        was_running = self._running.locked()
        if was_running:
            self._database.cancel_all_background(False)
        with self._running:
            return was_running

    def _compact_tables(self, usable_bytes: Callable[[], int], blob_bytes: int = 0) -> bool:
        """Compact all SST files. `blob_bytes` is the size of the values that this will move."""
        options = CompactOptions()
        options.set_exclusive_manual_compaction(False)
        options.set_bottommost_level_compaction(BottommostLevelCompaction.force_optimized())
        start = b""
        while not self._is_cancelled and (usable := usable_bytes()) > 0:
            size_bytes = min(RANGE_BYTES_MAX, usable // 4)
            self.reserved_bytes = blob_bytes + size_bytes
            last = self._last_key(start, size_bytes)
            self._database.compact_range(start, last, options)
            if last is None:
                return not self._is_cancelled
            start = last + b"\x00"
        return False

    def _last_key(self, start: bytes, size_bytes: int) -> bytes | None:
        """Return the last key of a range from `start` whose SST files have about `size_bytes`, or
        None if all remaining files are smaller than that.
        """
        files = [(file["end_key"], file["size"]) for file in self._database.live_files()]
        remaining: list[tuple[bytes, int]] = sorted(file for file in files if file[0] >= start)
        for last, size in remaining[:-1]:
            size_bytes -= size
            if size_bytes <= 0:
                return last
        return None

    def _rewrite_blobs(self, usable_bytes: Callable[[], int]) -> bool:
        files = self._blob_files()
        newest = max((file.number for file in files if file.is_worth_rewriting), default=0)
        while old := [file for file in files if file.number <= newest]:
            usable = usable_bytes()
            if old[0].live_bytes >= usable:
                return False
            table_bytes = self._database.property_int_value("rocksdb.live-sst-files-size") or 0
            step = oldest_within(old, min(usable // 4, max(BLOB_STEP_BYTES, table_bytes)))
            # RocksDB rounds the number of files down, so add half a file against rounding errors.
            self._set_blob_age_cutoff(min(1.0, (len(step) + 0.5) / len(files)))
            if not self._compact_tables(usable_bytes, sum(file.live_bytes for file in step)):
                return False
            files = self._blob_files()
            if files and files[0].number == old[0].number:
                break  # RocksDB kept the oldest file, so another step would not remove it either
        return True

    def _blob_files(self) -> list[BlobFile]:
        """Return the blob files of the database, oldest first."""
        listing = self._database.property_value("rocksdb.sstables") or ""
        found = sorted(tuple(map(int, numbers)) for numbers in BLOB_FILE.findall(listing))
        return [BlobFile(number, total - garbage, garbage) for number, total, garbage in found]

    def _set_blob_age_cutoff(self, share: float) -> None:
        self._set_options({"blob_garbage_collection_age_cutoff": str(share)})


def oldest_within(files: list[BlobFile], size_bytes: int) -> list[BlobFile]:
    """Return the first of `files` whose live values fit in `size_bytes`, but at least one file.

    >>> files = [BlobFile(number, live_bytes=10, garbage_bytes=90) for number in (1, 2, 3)]
    >>> [len(oldest_within(files, size_bytes)) for size_bytes in (0, 29, 30)]
    [1, 2, 3]
    """
    for count, file in enumerate(files):
        size_bytes -= file.live_bytes
        if size_bytes < 0:
            return files[: max(1, count)]
    return files
