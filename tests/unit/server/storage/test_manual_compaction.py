"""Tests for manual RocksDB compaction: how much disk space it frees, how it behaves on an almost
full disk, and its cancellation.
"""

import contextlib
import os
import random
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum_server.config.options import KIB, MIB, Config
from kvorum_server.storage import manual_compaction
from kvorum_server.storage.engine import space_prefix
from kvorum_server.storage.rocksdb import RocksEngine
from kvorum_server.storage.space_guard import COMPACTION_BYTES, PLENTY_BYTES
from tests.chaos.disks import Disk
from tests.chaos.permission import need_mounts
from tests.chaos.topology import NAME_PREFIX
from tests.unit.server.storage.background_work import wait_until

VALUE = random.Random(1).randbytes(8 * KIB)
KEYS = [space_prefix(1) + number.to_bytes(4, "big") for number in range(256)]
KEPT = dict.fromkeys(KEYS[:128], VALUE)
KEPT_BYTES = len(KEPT) * len(VALUE)


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[RocksEngine]:
    """An engine with eight files that each cover all keys, and in which half the rows are dead."""
    engine = RocksEngine(tmp_path, Config())
    engine._set_options(
        {
            "disable_auto_compactions": "true",
            "compression": "kNoCompression",
            "target_file_size_base": str(128 * KIB),
        }
    )
    for first in range(8):
        engine.write(dict.fromkeys(KEYS[first::8], VALUE))
        engine.flush()
    engine.write(dict.fromkeys(KEYS[128:]))
    engine.flush()
    yield engine
    engine.close()


def rows_of(engine: RocksEngine) -> dict[bytes, bytes]:
    return dict(engine.scan(space_prefix(1), space_prefix(2)))


def test_dropped_space_counts_once_with_its_share_of_the_files(engine: RocksEngine) -> None:
    own = engine.data_size().file_bytes
    engine.write({space_prefix(space) + b"other": VALUE * 10 for space in (1, 2, 3)})
    engine.flush()
    shared = engine.data_size().file_bytes - own
    engine.write({space_prefix(2): VALUE})
    engine.flush()
    engine.drop(1)
    assert engine.take_dropped_bytes([2, 3, 4]) == pytest.approx(own + shared / 2, abs=4 * KIB)
    assert engine.take_dropped_bytes([2, 3, 4]) == 0


def test_compaction_returns_the_space_of_deleted_rows(engine: RocksEngine) -> None:
    assert engine.stats().disk_bytes == engine.data_size().file_bytes > 2 * KEPT_BYTES
    assert engine.compact(lambda: PLENTY_BYTES)
    assert KEPT_BYTES < engine.data_size().file_bytes < 1.1 * KEPT_BYTES
    assert rows_of(engine) == KEPT
    assert engine.usable_bytes(PLENTY_BYTES) == PLENTY_BYTES, "no space stays reserved"


def test_compaction_with_little_free_space_takes_small_steps(engine: RocksEngine) -> None:
    reserved = []

    def free_bytes() -> int:
        reserved.append(engine._manual_compaction.reserved_bytes)
        return engine._space.compaction_bytes() + MIB

    assert engine.compact(free_bytes)
    assert 0 < max(reserved) <= MIB // 2
    assert engine.data_size().file_bytes < 1.1 * KEPT_BYTES
    assert rows_of(engine) == KEPT


def test_compaction_without_free_space_writes_nothing(engine: RocksEngine) -> None:
    before = engine._database.live_files()
    assert not engine.compact(lambda: KIB)
    assert engine._database.live_files() == before


def test_files_held_by_a_reader_do_not_count_as_data(engine: RocksEngine) -> None:
    reader = engine.scan(space_prefix(1), space_prefix(2))
    assert engine.compact(lambda: PLENTY_BYTES)
    assert engine.stats().disk_bytes > 2 * KEPT_BYTES > engine.data_size().file_bytes
    assert dict(reader) == KEPT


def test_close_cancels_compaction_and_keeps_rows(engine: RocksEngine, tmp_path: Path) -> None:
    compaction: manual_compaction.ManualCompaction = engine._manual_compaction
    started, results = threading.Event(), []

    def free_bytes() -> int:
        started.set()
        while not compaction._is_cancelled:
            threading.Event().wait(0.001)
        return PLENTY_BYTES

    thread = threading.Thread(target=lambda: results.append(engine.compact(free_bytes)))
    thread.start()
    started.wait()
    engine.write({KEYS[-1]: b"unflushed"})
    engine.close()
    thread.join()
    assert results == [False]
    assert not engine.compact(lambda: PLENTY_BYTES)
    reopened = RocksEngine(tmp_path, Config())
    assert rows_of(reopened) == {**KEPT, KEYS[-1]: b"unflushed"}
    reopened.close()


def test_compaction_of_mostly_deleted_rows_needs_less_than_its_input(engine: RocksEngine) -> None:
    engine.write(dict.fromkeys(KEYS[1:]))
    engine.flush()
    assert engine.compact(lambda: engine.data_size().file_bytes * 3 // 4)
    assert engine.data_size().file_bytes < 2 * len(VALUE)


@contextlib.contextmanager
def engine_on_small_disk(directory: Path) -> Iterator[tuple[RocksEngine, Disk]]:
    need_mounts()
    disk = Disk(directory / "disk", f"{NAME_PREFIX}-{os.getpid()}", 100 * MIB)
    disk.mount()
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(disk.unmount)
        yield cleanup.enter_context(contextlib.closing(RocksEngine(disk.directory, Config()))), disk


@pytest.mark.parametrize("is_concurrent", [False, True])
def test_held_rows_that_fit_only_once_are_not_flushed(tmp_path: Path, is_concurrent: bool) -> None:
    with engine_on_small_disk(tmp_path) as (engine, disk):
        engine.guard_writes(lambda: disk.free_bytes)
        engine.write(KEPT)
        engine.flush()
        disk.fill(14 * MIB)
        batches = [{key: os.urandom(32 * KIB) for key in KEYS}]

        def free_bytes() -> int:
            if batches:
                engine.write(batches.pop())
            return disk.free_bytes

        if not is_concurrent:
            free_bytes()
        assert not engine.compact(free_bytes)
        assert disk.free_bytes > 12 * MIB
        engine.write(dict.fromkeys(KEYS))
        assert engine.compact(free_bytes)
        assert engine.data_size().file_bytes < len(VALUE)


def test_memtable_limit_stays_off_near_the_reserve_but_rows_are_flushed(tmp_path: Path) -> None:
    config, free = Config(disk_reserve_bytes=8 * MIB, memtable_bytes=MIB), 4 * MIB

    def is_limited() -> bool:
        return f" write_buffer_size={MIB}\n" in max(tmp_path.glob("OPTIONS-*")).read_text()

    with contextlib.closing(RocksEngine(tmp_path, config)) as engine:
        engine.guard_writes(lambda: free)
        engine.write({key: os.urandom(8 * KIB) for key in KEYS})
        engine.usable_bytes(free := 30 * MIB)
        assert not is_limited(), "a compaction that starts now would restore the limit later"
        wait_until(lambda: engine.data_size().file_bytes > 2 * MIB, "the rows are flushed")
        engine.usable_bytes(PLENTY_BYTES)
        assert is_limited()


def test_compaction_that_runs_out_of_space_reports_failure(tmp_path: Path) -> None:
    with engine_on_small_disk(tmp_path) as (engine, disk):
        engine.write({key: os.urandom(32 * KIB) for key in KEYS})
        engine.flush()
        disk.fill(2 * MIB)
        assert not engine.compact(lambda: PLENTY_BYTES)
        disk.free()


def test_file_that_overlaps_more_than_the_free_space_is_split(tmp_path: Path) -> None:
    with engine_on_small_disk(tmp_path) as (engine, disk):
        rows = {key: os.urandom(96 * KIB) for key in KEYS}
        engine.write(rows)
        engine.flush()
        assert engine.compact(lambda: disk.free_bytes)
        # With RocksDB's default limit, these tombstones form one file above all the others.
        engine._set_options(
            {
                "max_compaction_bytes": str(COMPACTION_BYTES),
                "max_bytes_for_level_base": str(20 * MIB),
            }
        )
        engine.write(dict.fromkeys(KEYS[::4]))
        engine.flush()
        engine.usable_bytes(disk.free_bytes)
        wait_until(lambda: engine._space.file_to_split(PLENTY_BYTES) is not None, "it has moved")
        disk.fill(6 * MIB)
        assert engine.usable_bytes(disk.free_bytes) == 0
        assert engine.compact(lambda: disk.free_bytes)
        assert engine.data_size().file_bytes < 19 * MIB
        assert rows_of(engine) == {key: rows[key] for key in KEYS if key not in KEYS[::4]}
