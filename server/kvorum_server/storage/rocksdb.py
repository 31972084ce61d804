"""The production engine: one RocksDB database with one column family for all replicas of a node.

RocksDB's write-ahead log is disabled, because kvorum's log already has every entry. Rows stay in a
memtable until a flush writes them to a sorted file and syncs it. Flushes of one column family reach
the disk in write order, and memtables switch only between writes, so a crash leaves a prefix of the
batches. Data and applied indexes are in the same batch and therefore stay consistent.

On a nearly full disk, the engine *holds* new rows in memory until a flush fits. See
``space_guard.py``.
"""

import errno
import os
import re
import resource
import shutil
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from itertools import chain
from pathlib import Path
from weakref import WeakSet

from rocksdict import (
    AccessType,
    BlockBasedOptions,
    Cache,
    DBCompressionType,
    Options,
    Rdict,
    RdictIter,
    ReadOptions,
    WriteBatch,
    WriteOptions,
)

from kvorum_proto.files.durability import make_durably
from kvorum_server.config.options import KIB, MIB, Config
from kvorum_server.storage.cursor import (
    TOMBSTONES_MAX,
    Cursor,
    Row,
    walk,
    walk_backwards,
    walk_shared,
)
from kvorum_server.storage.engine import (
    RESERVED_SPACE,
    SPACE_BYTES,
    DataSize,
    EngineStats,
    space_prefix,
)
from kvorum_server.storage.errors import (
    DirectoryInUse,
    DirectoryUnusable,
    DiskTooFull,
    EngineDamage,
    NewerFormat,
    StorageError,
)
from kvorum_server.storage.gaps import Gaps
from kvorum_server.storage.manual_compaction import ManualCompaction
from kvorum_server.storage.rows import PREFIX_BYTES, Table
from kvorum_server.storage.space_guard import (
    FLUSH_SLACK_BYTES,
    MEMTABLE_BLOOM_RATIO,
    OPEN_FILES_MIN,
    ROW_OVERHEAD_BYTES,
    SpaceGuard,
)

FORMAT = 1
"""The version of the database's format. A database with a higher version is rejected."""

FORMAT_KEY = space_prefix(RESERVED_SPACE) + b"format"

END = space_prefix(RESERVED_SPACE) + b"\xff"
"""A key greater than every row key."""

IMMUTABLE_MEMTABLES_MAX = 6
"""``pressure`` reaches 1 when this many memtables await a flush."""

LEVEL_0_FILES_MAX = 36
"""The number of RocksDB level 0 files at which ``pressure`` reaches 1. More files would slow down
reads, because a read must check all level 0 files.
"""

OPEN_FILES_MAX = 1024
"""An open file keeps its index and filter in memory, up to 0.7 MB for a file of 64 MB."""

READAHEAD_BYTES = 256 * KIB
"""The size of a bulk scan's reads. A scan has one such buffer per level and level 0 file."""

NO_SPACE = re.compile(f"{os.strerror(errno.ENOSPC)}|{os.strerror(errno.EDQUOT)}")
"""Matches RocksDB's error when the disk is full or a quota of the file system is used up."""

SHUTTING_DOWN = "Shutdown in progress"
"""RocksDB's error for a flush after its background work has been cancelled."""

IN_USE = re.compile(rf"lock hold by current process|lock file: /LOCK: {os.strerror(errno.EAGAIN)}")
"""Matches RocksDB's error when the directory is already open in this or another process."""

NEVER = 1_000_000
"""A file count so high that a RocksDB trigger set to it never fires."""


class RocksEngine:
    """An ``Engine`` that opens or creates the database at `path`.

    The Python binding (rocksdict 0.3.29) holds the GIL in all calls except ``flush``,
    ``compact_range``, ``close`` and a ``get`` of a list. RocksDB normally stalls writes when its
    background work falls behind, which would block the event loop. These stalls are disabled, and
    ``pressure`` reports the backlog instead.

    The engine does not repair corruption; see ``node/state_opening.py``.

    With `is_salvage`, the database opens even if an SST file is missing or unreadable. Only the
    reads that need that file then fail.

    Raises:
        DirectoryInUse: Another process has the directory open.
        DirectoryUnusable: The directory cannot be created or written.
        DiskTooFull: The disk is too full to open the database. Its rows are unchanged.
        NewerFormat: A newer kvorum wrote the database.
        EngineDamage: Files are missing or corrupt, or the database is not kvorum's.
    """

    clock = staticmethod(time.perf_counter)

    def __init__(
        self, path: Path, config: Config, *, read_only: bool = False, is_salvage: bool = False
    ) -> None:
        self._directory = str(path)
        self._reserve_bytes = config.disk_reserve_bytes
        self._free_bytes: Callable[[], int] | None = None
        """Returns the free disk space. None until ``guard_writes`` is called."""
        self._unchecked_bytes = 0
        """How much may be written before the free space is checked again."""
        self._database = _open(path, config, read_only, is_salvage)
        self._space = SpaceGuard(self._database, config, self._set_options)
        self._cursors: WeakSet[Cursor] = WeakSet()
        self._unpinned: WeakSet[RocksSnapshot] = WeakSet()
        """The snapshots that have no iterator yet, because no write has followed them."""
        self._flushing = threading.RLock()
        self._manual_compaction = ManualCompaction(self._database)
        self._gaps = Gaps()
        self._empty = Gaps()
        """The ranges of keys that scans have found empty, such as the queue of a free lock. They
        are cheap to find again, so they must not displace the long runs of tombstones in `_gaps`.
        """
        self._dropped: list[int] = []
        self._writes = 0
        """A counter by which a scan detects that the database has changed since it started."""
        self._written_bytes = self._flushed_bytes = 0
        self._closed = False
        try:
            self._check_format(read_only)
            if not read_only:
                self.usable_bytes(shutil.disk_usage(path).free)  # enables compactions if they fit
        except StorageError as error:
            if is_salvage and isinstance(error, EngineDamage):
                return  # the format row is unreadable, but each replica's rows have a format too
            self.close()
            raise

    def get(self, key: bytes) -> bytes | None:
        try:
            value: bytes | None = self._database.get(key)
        except Exception as error:
            raise _failure("read", self._directory, error) from error
        return value

    def peek(self, key: bytes) -> tuple[bool, bytes | None]:
        # rocksdict leaks 32 bytes if it is asked to fetch the value of an absent key.
        if not self._database.key_may_exist(key):
            return True, None
        found = self._database.key_may_exist(key, True)  # True fetches the value
        assert isinstance(found, tuple)
        may_exist, value = found
        # RocksDB returns the value only if it is in memory.
        return not may_exist or value is not None, value

    def get_many(self, keys: list[bytes]) -> list[bytes | None]:
        try:
            values: list[bytes | None] = self._database.get(keys)  # type: ignore[arg-type, assignment]
        except Exception as error:
            raise _failure("read", self._directory, error) from error
        return values

    def skip_empty(self, start: bytes) -> bytes:
        return max(self._empty.forwards(start), self._gaps.forwards(start))

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        if self.skip_empty(start) >= end:
            return iter(())
        rows = self._walk(self._gaps.forwards(start), self._gaps.backwards(end), reverse)
        if len(start) < PREFIX_BYTES or start[PREFIX_BYTES - 1] != Table.CURRENT:
            return rows  # the other tables grow at their ends, so each write would split the range
        # `chain` passes on the later rows without running Python code.
        return chain(self._first_row(rows, start, end, self._writes), rows)

    def _first_row(
        self, rows: Iterator[Row], start: bytes, end: bytes, writes: int
    ) -> Iterator[Row]:
        """Yield the first of the `rows` in [start, end), or record that the range is empty."""
        first = next(rows, None)
        if first is not None:
            yield first
        elif self._writes == writes:
            self._empty.found(start, end)

    def _walk(self, start: bytes, end: bytes, reverse: bool) -> Iterator[Row]:
        cursor = self._cursor(end)
        writes = self._writes
        walker = walk_backwards if reverse else walk
        # After a write, the gaps describe a newer state than the one that the cursor reads.
        return walker(cursor, start, lambda: self._gaps if self._writes == writes else None)

    def write(self, rows: Mapping[bytes, bytes | None]) -> None:
        self._pin_snapshots()
        batch = WriteBatch(raw_mode=True)
        put, delete = batch.put, batch.delete
        self._writes += 1
        # The memtable inserts a key faster if it is close to the previous one.
        for key in sorted(rows):
            value = rows[key]
            if value is not None:
                put(key, value)
            else:
                delete(key)
        self._gaps.update(rows)
        self._empty.update(rows)
        if self._free_bytes is not None:
            size = batch.size_in_bytes()
            self._unchecked_bytes -= size
            # The rows need space twice: for their flush, and for the compaction that follows.
            if self._unchecked_bytes < 0:
                self._adjust(self._free_bytes(), 2 * size)
            if self._space.is_holding and size > FLUSH_SLACK_BYTES:
                # A flush may have just checked that the held rows fit on the disk. This batch
                # exceeds the margin of that check, so it must wait until the flush has taken its
                # rows.
                with self._flushing, self._manual_compaction.between_flushes():
                    self._write(batch, rows)
                return
        self._write(batch, rows)

    def _write(self, batch: WriteBatch, rows: Mapping[bytes, bytes | None]) -> None:
        size = batch.size_in_bytes() + ROW_OVERHEAD_BYTES * len(rows)
        try:
            self._database.write(batch)
        except Exception as error:
            raise _failure("write", self._directory, error) from error
        self._written_bytes += size
        if self._space.is_holding:
            self._space.count_held(rows)

    def snapshot(self) -> RocksSnapshot:
        return RocksSnapshot(self, self._unpinned)

    def bulk_snapshot(self) -> RocksSnapshot:
        snapshot = self.snapshot()
        self._unpinned.discard(snapshot)
        snapshot.pin(self._cursor(), self._cursor(is_bulk=True))
        return snapshot

    def flush(self) -> None:
        """Make all previous writes durable. Releases the GIL, so other writes can continue."""
        with self._flushing:
            written_bytes = self._written_bytes
            self._space.flush_started()
            self._flush(wait=True)
            self._space.flush_ended()
            self._flushed_bytes = written_bytes

    def flush_if_it_fits(self) -> bool:
        """Like ``flush``, but return False instead if the disk has too little free space."""
        with self._flushing:
            fits = self._free_bytes is None or self.can_flush(self._free_bytes())
            if fits:
                self.flush()
            return fits

    def _flush(self, *, wait: bool) -> None:
        try:
            self._database.flush(wait)
        except Exception as error:
            raise _failure("flush", self._directory, error) from error

    def compact(self, free_bytes: Callable[[], int]) -> bool:
        """Rewrite the database files without the deleted rows. This method can take minutes, so
        call it in its own thread. Reads and writes can continue meanwhile.

        `free_bytes` returns the free disk space. Return False if the compaction stopped early,
        because that space is too small, RocksDB failed or the engine was closed.
        """
        return self._manual_compaction.run(free_bytes, self._space)

    def drop(self, space: int) -> None:
        """Delete all rows of `space` with one range tombstone."""
        assert space != RESERVED_SPACE, "the reserved space cannot be dropped"
        start, end = space_prefix(space), space_prefix(space + 1)
        if next(self.scan(start, end), None) is None:
            return  # the space is already empty
        self._pin_snapshots()
        self._writes += 1
        try:
            self._database.delete_range(start, end)
        except Exception as error:
            raise _failure("write", self._directory, error) from error
        self._space.count_dropped(start)
        self._dropped.append(space)

    def take_dropped_bytes(self, live_spaces: Collection[int]) -> int:
        """Estimate the size by dividing each file equally among the spaces in its key range."""
        dropped = self._dropped
        if not dropped:
            return 0
        self._dropped = []
        size = 0
        for file in self._database.live_files():
            first, last = file["start_key"][:SPACE_BYTES], file["end_key"][:SPACE_BYTES]
            gone = sum(1 for space in dropped if first <= space_prefix(space) <= last)
            live = sum(1 for space in live_spaces if first <= space_prefix(space) <= last)
            # Divide by the larger count instead of the sum, because a live space may have
            # replaced a dropped one after this file was written.
            size += file["size"] * gone // max(1, gone, live)
        return size

    def recent_tables_outside(self, space: int) -> frozenset[int]:
        """Return the numbers of the SST files in level 0 whose key range excludes `space`."""
        start, end = space_prefix(space), space_prefix(space + 1)
        return frozenset(
            int(Path(file["name"]).stem)
            for file in self._database.live_files()
            if file["level"] == 0 and (file["end_key"] < start or end <= file["start_key"])
        )

    def spaces(self) -> list[int]:
        """Find the spaces with one seek each."""
        spaces: list[int] = []
        cursor = self._cursor()
        cursor.iterator.seek(space_prefix(0))
        while cursor.iterator.valid():
            space = int.from_bytes(cursor.iterator.key()[:SPACE_BYTES], "big")
            if space == RESERVED_SPACE:
                break
            spaces.append(space)
            cursor.iterator.seek(space_prefix(space + 1))
        cursor.check()
        return spaces

    def stats(self) -> EngineStats:
        number = self._database.property_int_value
        return EngineStats(
            disk_bytes=number("rocksdb.total-sst-files-size") or 0,
            memory_bytes=(number("rocksdb.size-all-mem-tables") or 0)
            + (number("rocksdb.block-cache-usage") or 0)
            + (number("rocksdb.estimate-table-readers-mem") or 0),
        )

    def pressure(self) -> float:
        immutable = self._database.property_int_value("rocksdb.num-immutable-mem-table") or 0
        level_0 = int(self._database.property_value("rocksdb.num-files-at-level0") or 0)
        if self._space.is_paused:
            level_0 = 0  # compaction is waiting for space; do not block writes that free some
        return min(1.0, max(immutable / IMMUTABLE_MEMTABLES_MAX, level_0 / LEVEL_0_FILES_MAX))

    def data_size(self) -> DataSize:
        file_bytes = self._database.property_int_value("rocksdb.live-sst-files-size") or 0
        # Use the lower of two upper bounds. The byte counters ignore RocksDB's automatic flushes,
        # and `flush_bytes` includes the memtable's Bloom filter.
        unflushed_bytes = min(self._written_bytes - self._flushed_bytes, self._space.flush_bytes())
        return DataSize(file_bytes, unflushed_bytes)

    def guard_writes(self, free_bytes: Callable[[], int]) -> None:
        """From now on, hold new rows in memory while the disk is full; the caller must flush them.

        `free_bytes` returns the free disk space.
        """
        self._free_bytes = free_bytes
        self.usable_bytes(free_bytes())  # starts holding if the disk is already full

    def usable_bytes(self, free_bytes: int) -> int:
        """Adapt to the disk's `free_bytes`, and return the part that compactions do not need."""
        return self._adjust(free_bytes, 0)

    def _adjust(self, free_bytes: int, incoming_bytes: int) -> int:
        """Start or end holding, and return the usable space after writing `incoming_bytes`."""
        unreserved = free_bytes - self._manual_compaction.reserved_bytes
        usable = self._space.adjust(unreserved, has_readers=bool(self._cursors))
        usable = max(0, usable - incoming_bytes)
        # Rows need space twice (see `write`), so check again when half of `usable` may be gone.
        self._unchecked_bytes = max(FLUSH_SLACK_BYTES, usable // 4)
        # The minimum of 1 starts holding when no space is usable, even if the reserve is 0.
        must_hold = self._free_bytes is not None and usable < max(1, self._reserve_bytes)
        if must_hold != self._space.is_holding:
            self._space.hold(must_hold)
            if must_hold and self.can_flush(free_bytes):
                # The current memtable has a Bloom filter, so its size limit cannot be raised. A
                # flush makes RocksDB start a new memtable, which has no filter.
                batch = WriteBatch(raw_mode=True)
                # RocksDB does not replace an empty memtable, so write an existing row again.
                batch.put(FORMAT_KEY, FORMAT.to_bytes(4, "big"))
                self._write(batch, {})
                self._flush(wait=False)
        if self._space.resume_flushes(usable):
            self._flush(wait=False)
        return usable

    def _set_options(self, changes: Mapping[str, str]) -> None:
        try:
            self._database.set_options(dict(changes))
        except Exception as error:  # on a full disk, only saving the options file fails
            if not NO_SPACE.search(str(error)):
                raise _failure("change", self._directory, error) from error

    def can_flush(self, free_bytes: int) -> bool:
        return self._space.can_flush(free_bytes)

    def close(self) -> None:
        """Wait for a running flush, end open scans, and release files and locks. Idempotent."""
        if self._closed:
            return
        self._closed = True
        self._unpinned.clear()
        for cursor in list(self._cursors):
            cursor.release()
        with self._flushing:
            was_compacting = self._manual_compaction.cancel()
            try:
                self._database.close()
            except Exception as error:  # re-raised, except for two errors that lose nothing
                # A cancelled compaction has already flushed the rows, and held rows that do not
                # fit on the disk are still in the write-ahead log.
                is_flushed = was_compacting and SHUTTING_DOWN in str(error)
                is_replayable = self._space.is_holding and NO_SPACE.search(str(error))
                if not (is_flushed or is_replayable):
                    raise _failure("close", self._directory, error) from error

    def _check_format(self, read_only: bool) -> None:
        """Reject a database with a newer or unknown format, and write FORMAT to an empty one."""
        found = self.get(FORMAT_KEY)
        if found is None:
            cursor = self._cursor()
            cursor.iterator.seek(b"")
            if cursor.iterator.valid():
                raise EngineDamage(
                    "open",
                    self._directory,
                    "the database contains data but no format number, so the version of its "
                    "storage format is unknown",
                )
            cursor.check()
            if not read_only:
                self.write({FORMAT_KEY: FORMAT.to_bytes(4, "big")})
                self.flush()
        elif int.from_bytes(found, "big") > FORMAT:
            raise NewerFormat(self._directory, int.from_bytes(found, "big"), FORMAT)

    def _cursor(self, bound: bytes | None = None, *, is_bulk: bool = False) -> Cursor:
        """Return a cursor over the current rows below `bound`, or over all rows."""
        end = END if bound is None else bound
        cursor = Cursor(
            lambda: self._iterator(end, is_bulk=is_bulk),
            self._iterator(end, TOMBSTONES_MAX),
            end,
            lambda error: _failure("read", self._directory, error),
        )
        if bound is None:
            cursor.pin()  # these callers use `cursor.iterator` directly
        self._cursors.add(cursor)
        return cursor

    def _iterator(
        self, bound: bytes, tombstones_max: int = 0, *, is_bulk: bool = False
    ) -> RdictIter:
        options = ReadOptions()
        if is_bulk:
            options.set_readahead_size(READAHEAD_BYTES)
            options.fill_cache(False)  # type: ignore[call-arg]  # stub is wrong
        # Delete obsolete files in the background, so that releasing the iterator does not block the
        # loop.
        options.set_background_purge_on_iterator_cleanup(True)
        options.set_iterate_upper_bound(bound)
        options.set_max_skippable_internal_keys(tombstones_max)  # 0 means no limit
        iterator: RdictIter = self._database.iter(options)
        return iterator

    def _pin_snapshots(self) -> None:
        """Create the missing iterators of snapshots and scans, before a write changes rows."""
        if self._unpinned:
            for snapshot in list(self._unpinned):
                cursor = self._cursor()
                snapshot.pin(cursor, cursor)
            self._unpinned.clear()
        if self._cursors:
            for cursor in self._cursors:
                cursor.pin()


class RocksSnapshot:
    """A read-only, point-in-time view of a :class:`RocksEngine`.

    Until the next write to the engine, the snapshot reads directly from the engine. Just before
    that write, the engine creates a RocksDB iterator for the snapshot. An iterator sees the data as
    of its creation, so the snapshot uses that iterator for all later reads. A bulk snapshot gets
    its iterators immediately.
    """

    # The snapshots of rocksdict, the Python binding of RocksDB, cannot be used here. Their point
    # reads are correct, but their scans wrongly return rows that were written after the snapshot.
    __slots__ = ("__weakref__", "_closed", "_cursor", "_engine", "_scan_cursor", "_unpinned")

    clock = staticmethod(time.perf_counter)

    def __init__(self, engine: RocksEngine, unpinned: WeakSet[RocksSnapshot]) -> None:
        self._engine = engine
        self._unpinned = unpinned
        self._cursor: Cursor | None = None
        self._scan_cursor: Cursor | None = None
        self._closed = False
        unpinned.add(self)

    def get(self, key: bytes) -> bytes | None:
        assert not self._closed, "read from a closed snapshot"
        cursor = self._cursor
        if cursor is None:
            return self._engine.get(key)
        cursor.moves += 1
        cursor.iterator.seek(key)
        if cursor.iterator.valid() and cursor.iterator.key() == key:
            value: bytes = cursor.iterator.value()
            return value
        cursor.check()
        return None

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        assert not self._closed, "read from a closed snapshot"
        if self._scan_cursor is None:
            return self._engine.scan(start, end, reverse=reverse)
        return walk_shared(self._scan_cursor, start, end, reverse)

    def close(self) -> None:
        self._closed = True
        self._cursor = self._scan_cursor = None
        self._unpinned.discard(self)

    def pin(self, cursor: Cursor, scan_cursor: Cursor) -> None:
        assert self._cursor is None, "the snapshot is already pinned"
        assert not self._closed, "the snapshot is closed"
        self._cursor = cursor
        self._scan_cursor = scan_cursor


def _failure(action: str, directory: str, error: Exception) -> Exception:
    """Return an EngineDamage if `error` came from RocksDB, and otherwise `error`."""
    # RocksDB's Python binding raises database errors as plain `Exception`. Any other type, such as
    # TypeError, indicates a programming error and not a damaged database.
    if type(error) is not Exception:
        return error
    return EngineDamage(action, directory, str(error))


def _open(path: Path, config: Config, read_only: bool, is_salvage: bool) -> Rdict:
    """Open the database at `path`, or raise a StorageError."""
    try:
        str(path).encode()
    except UnicodeEncodeError:
        raise StorageError(
            f"cannot use {path} as data directory: RocksDB requires a path that is valid UTF-8; "
            "choose another --data directory"
        ) from None
    try:
        make_durably(path)
    except OSError as error:
        raise DirectoryUnusable(str(path), error.strerror or str(error)) from error
    if not os.access(path, os.R_OK | os.W_OK | os.X_OK):
        raise DirectoryUnusable(str(path), "permission denied")
    options = _options(config)
    options.set_paranoid_checks(not is_salvage)
    if shutil.disk_usage(path).free < config.disk_reserve_bytes:
        # The engine will start holding rows, and only a memtable without a Bloom filter can grow.
        options.set_memtable_prefix_bloom_ratio(0)
    try:
        # Pass the options for the column family too. Otherwise the binding would open an existing
        # database with its saved options and a separate cache.
        access = AccessType.read_only() if read_only else AccessType.read_write()
        database = Rdict(str(path), options, {"default": options}, access)
    except Exception as error:
        reason = str(error).replace(str(path), "")  # the path could match the patterns below
        if IN_USE.search(reason):
            raise DirectoryInUse(str(path)) from error
        if NO_SPACE.search(reason):
            raise DiskTooFull(str(path), shutil.disk_usage(path).free) from error
        raise _failure("open", str(path), error) from error
    write_options = WriteOptions()
    write_options.disable_wal = True  # type: ignore[method-assign, assignment]  # stub is wrong
    database.set_write_options(write_options)
    return database


def _options(config: Config) -> Options:
    options = Options(raw_mode=True)
    options.create_if_missing(True)
    options.set_block_based_table_factory(_table_options(config))
    _set_memory(options, config)
    _set_background_work(options)
    return options


def _table_options(config: Config) -> BlockBasedOptions:
    table = BlockBasedOptions()
    if config.block_cache_bytes:
        table.set_block_cache(Cache(config.block_cache_bytes))
    else:
        table.disable_cache()
    # Twice the default: it halves the index and speeds up scans without slowing point reads.
    table.set_block_size(8 * KIB)
    # 10 bits per key give a 1 % false positive rate, and False selects one filter per file. A put
    # reads the old row first, so inserting new keys depends on this filter.
    table.set_bloom_filter(10, False)
    # Keep indexes and filters in memory outside the cache (2.5 MB per million rows of 256 bytes).
    # In the cache every read would cost more, especially without partitioning: the filter of a
    # large file does not fit in a cache shard and would be reread every time.
    table.set_cache_index_and_filter_blocks(False)
    table.set_format_version(5)
    return table


def _set_memory(options: Options, config: Config) -> None:
    options.set_write_buffer_size(config.memtable_bytes)
    # Add a Bloom filter, because most lookups miss the memtable, and a miss in a long skip list is
    # slow.
    options.set_memtable_whole_key_filtering(True)
    options.set_memtable_prefix_bloom_ratio(MEMTABLE_BLOOM_RATIO)
    # Incoming connections leave a quarter of the descriptors free (see `FileBudget` in
    # transport/open_files.py). RocksDB may use half of that quarter.
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    options.set_max_open_files(max(OPEN_FILES_MIN, min(OPEN_FILES_MAX, limit // 8)))
    # By default the limit is split among 64 shards, and a full shard closes files early.
    options.set_table_cache_num_shard_bits(0)
    # Limit RocksDB's info log, which is otherwise unbounded.
    options.set_max_log_file_size(MIB)
    options.set_keep_log_file_num(2)
    options.set_stats_dump_period_sec(0)
    options.set_stats_persist_period_sec(0)


def _set_background_work(options: Options) -> None:
    """Give RocksDB one thread for flushes and one for compactions, and disable write stalls."""
    options.set_max_background_jobs(2)
    # lz4 is cheaper than reading twice as many bytes, and nearly free for incompressible values.
    options.set_compression_type(DBCompressionType.lz4())
    # `usable_bytes` enables compactions once the free space is known.
    options.set_disable_auto_compactions(True)
    # Writes must never stall; see ``RocksEngine``. The memtable count is also a stall trigger.
    options.set_max_write_buffer_number(64)
    options.set_level_zero_slowdown_writes_trigger(NEVER)
    options.set_level_zero_stop_writes_trigger(NEVER)
    options.set_soft_pending_compaction_bytes_limit(0)
    options.set_hard_pending_compaction_bytes_limit(0)
    # Sync files incrementally. One 64 MB sync at the end would delay the write-ahead log's syncs in
    # the disk queue.
    options.set_bytes_per_sync(MIB)
    # Compacting history and sessions leaves long runs of tombstones, which a scan reads one by one
    # (57 ms for 300,000). Compact a file immediately if 768 of 1,024 consecutive rows are
    # deletions.
    options.add_compact_on_deletion_collector_factory(1024, 768, 0.0)
