"""Fits RocksDB's flushes and compactions into the free disk space.

RocksDB fails permanently if a flush or a compaction runs out of space. As the space shrinks, the
guard makes compactions smaller and starts them earlier. It then *holds* new rows in memory: RocksDB
no longer flushes automatically, and the node requests a flush only if the rows fit on the disk.
Finally, the guard pauses compactions.
"""

import contextlib
from collections.abc import Callable, Mapping
from pathlib import Path

from rocksdict import Rdict

from kvorum_server.config.options import MIB, Config
from kvorum_server.storage.disk_space import TableFile, largest_compaction, widest_file

PLENTY_BYTES = 16 << 30
"""The free space that is assumed to be enough for any automatic compaction."""

FLUSH_SLACK_BYTES = MIB
"""The space that a flush needs in addition to its rows."""

ROW_OVERHEAD_BYTES = 16
"""The assumed size of a row in a file, in addition to its key and value."""

HELD_BYTES_MAX = 64 << 30
"""The largest memtable that RocksDB supports."""

RESUME_MARGIN_BYTES = 64 * MIB
"""The usable space above ``disk_reserve_bytes`` at which automatic flushes resume. No single write
can use up this margin. The largest write is a delete that copies values into the history, and the
margin is enough to flush and compact those values.
"""

MEMTABLE_BLOOM_RATIO = 0.05
"""The size of a memtable's Bloom filter, as a fraction of the memtable's size limit."""
OPEN_FILES_MIN = 256
"""RocksDB may keep at least this many files open, whatever the limit of the process."""

# RocksDB's defaults, which apply while space is plentiful.
COMPACTION_BYTES = 1600 * MIB
BASE_LEVEL_BYTES = 256 * MIB
FILE_BYTES = 64 * MIB


class SpaceGuard:
    """Estimates the space that `database` needs, and tunes RocksDB through `set_options`."""

    def __init__(
        self, database: Rdict, config: Config, set_options: Callable[[Mapping[str, str]], None]
    ) -> None:
        self._database = database
        self._config = config
        self._set_options = set_options
        self._options: dict[str, str] = {}
        self._step_bytes = 0
        """The current limit on the size of one compaction."""
        self._held: dict[bytes, int] = {}
        """The value size of each held row. A flush writes only the newest version of a row."""
        self._key_bytes = 0
        self._value_bytes = 0
        self._earlier_bytes = 0
        """The size of the unflushed rows that are not in ``_held``, because they were written
        before holding started or before the running flush started.
        """
        self._is_memtable_limited = True
        self.is_holding = False
        self.is_paused = True
        """Whether automatic compactions are disabled."""

    def adjust(self, free_bytes: int, *, has_readers: bool) -> int:
        """Adapt compactions to `free_bytes`, and return the space that is left for new data.

        `has_readers` is whether a scan or a snapshot has an open iterator.
        """
        self._size_compactions(free_bytes)
        needed = self.compaction_bytes() if free_bytes < PLENTY_BYTES else 0
        left = free_bytes - needed
        # Readers keep the input files of a compaction on disk, and the next compaction may start
        # before the next check. With readers, two compactions must therefore fit.
        self.is_paused = left <= (needed if has_readers else 0)
        if free_bytes < PLENTY_BYTES:
            # Memtables need space twice: for a flush and for a compaction. `needed` already
            # includes `flush_bytes`. Count the full size of the memtables, so that the result does
            # not fall when holding ends.
            left -= 2 * self._number("cur-size-all-mem-tables") - self.flush_bytes()
        # Near the reserve, compact each level 0 file immediately. RocksDB's default waits for 4.
        is_low = left < 2 * self._config.disk_reserve_bytes
        self._change(
            level0_file_num_compaction_trigger=1 if is_low else 4,
            disable_auto_compactions="true" if self.is_paused else "false",
        )
        return max(0, left)

    def _size_compactions(self, free_bytes: int) -> None:
        # Without a limit, one small file of tombstones can overlap more data than fits on the disk.
        step = max(MIB, min(COMPACTION_BYTES, free_bytes // 8))
        if self._step_bytes // 2 < step < 2 * self._step_bytes:
            return  # changing options is slow
        self._step_bytes = step
        # A compaction reads whole files, so they must be much smaller than `step`. The last term
        # keeps them large enough that RocksDB can have all of them open, until they reach
        # FILE_BYTES.
        file_bytes = max(MIB, step // 8, self._number("live-sst-files-size") // OPEN_FILES_MIN)
        self._change(
            disable_auto_compactions="true",  # until the caller has checked that compactions fit
            max_compaction_bytes=step,
            max_bytes_for_level_base=min(BASE_LEVEL_BYTES, step),
            target_file_size_base=min(FILE_BYTES, file_bytes),
        )

    def hold(self, is_holding: bool) -> None:
        """Start or end holding.

        Starting disables automatic flushes from the next memtable on. They stay disabled after
        holding has ended, until :meth:`resume_flushes` enables them.
        """
        self._held = {}
        self._key_bytes = 0
        self._value_bytes = 0
        self._earlier_bytes = self._number("cur-size-all-mem-tables")
        self.is_holding = is_holding
        if is_holding:
            self._limit_memtable(is_limited=False)

    def resume_flushes(self, usable_bytes: int) -> bool:
        """Enable RocksDB's automatic flushes if that is safe. Return True if they stay disabled and
        the memtable is full, so that the caller must flush it.
        """
        if self.is_holding or self._is_memtable_limited:
            return False
        # When a compaction ends, RocksDB restores the memtable limit from the compaction's start,
        # which would flush held rows. The limit therefore stays off while the next write could
        # start holding again.
        if usable_bytes >= self._config.disk_reserve_bytes + RESUME_MARGIN_BYTES:
            self._limit_memtable(is_limited=True)
            return False
        return self._number("cur-size-active-mem-table") >= self._config.memtable_bytes

    def _limit_memtable(self, is_limited: bool) -> None:
        self._is_memtable_limited = is_limited
        # A memtable allocates its Bloom filter in proportion to its size limit.
        self._change(
            write_buffer_size=self._config.memtable_bytes if is_limited else HELD_BYTES_MAX,
            memtable_prefix_bloom_size_ratio=MEMTABLE_BLOOM_RATIO if is_limited else 0,
        )

    def count_held(self, rows: Mapping[bytes, bytes | None]) -> None:
        for key, value in rows.items():
            size = len(value or b"")
            replaced = self._held.get(key)
            if replaced is None:
                self._key_bytes += ROW_OVERHEAD_BYTES + len(key)
            self._value_bytes += size - (replaced or 0)
            self._held[key] = size

    def count_dropped(self, prefix: bytes) -> None:
        self.count_held({key: None for key in self._held if key.startswith(prefix)})

    def can_flush(self, free_bytes: int) -> bool:
        """Return whether a flush fits, and leaves twice the size of the held values as a margin for
        compacting them later.
        """
        return free_bytes >= self.flush_bytes() + 2 * self._value_bytes + FLUSH_SLACK_BYTES

    def flush_started(self) -> None:
        """Count the rows that are written from now on towards the following flush."""
        self._earlier_bytes += self._key_bytes + self._value_bytes
        self._held = {}
        self._key_bytes = 0
        self._value_bytes = 0

    def flush_ended(self) -> None:
        self._earlier_bytes = 0

    def flush_bytes(self) -> int:
        """Return an upper bound on the size of the rows that a flush would write."""
        size = self._number("cur-size-all-mem-tables")
        counted = self._earlier_bytes + self._key_bytes + self._value_bytes
        return min(size, counted) if self.is_holding else size

    def held_bytes(self) -> int:
        """Return ``flush_bytes`` while holding. Otherwise return 0, because ``adjust`` has already
        reserved the space for a flush.
        """
        return self.flush_bytes() if self.is_holding else 0

    def compaction_bytes(self, *, is_split: bool = False) -> int:
        """Return the result of ``largest_compaction``, minus the output that is already on disk."""
        base_level = self._number("base-level")
        largest = largest_compaction(
            self._files(), self.flush_bytes(), base_level, self._step_bytes, is_split=is_split
        )
        return max(0, largest - self._output_bytes())

    def file_to_split(self, free_bytes: int) -> TableFile | None:
        """Return the ``widest_file`` if compactions would fit in `free_bytes` once all such files
        are split. Otherwise return None.
        """
        fits = self.compaction_bytes(is_split=True) < free_bytes
        return widest_file(self._files()) if fits else None

    def _files(self) -> list[TableFile]:
        return [
            TableFile(file["level"], file["size"], file["start_key"], file["end_key"])
            for file in self._database.live_files()
        ]

    def _output_bytes(self) -> int:
        """Return the size of unfinished output files, and of files that are being deleted."""
        present = 0
        for file in Path(self._database.path()).glob("*.sst"):
            with contextlib.suppress(FileNotFoundError):  # just deleted by its compaction
                present += file.stat().st_size
        # Unlike the live size, the total size includes the old files that readers keep.
        return max(0, present - self._number("total-sst-files-size"))

    def _number(self, name: str) -> int:
        return self._database.property_int_value(f"rocksdb.{name}") or 0

    def _change(self, **options: object) -> None:
        wanted = {name: str(value) for name, value in options.items()}
        if not wanted.items() <= self._options.items():
            self._options |= wanted
            self._set_options(wanted)
