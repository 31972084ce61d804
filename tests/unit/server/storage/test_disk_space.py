"""Free space for compactions: deletions free space even on a nearly full disk."""

import os
from dataclasses import replace
from pathlib import Path

import pytest

from kvorum_server.config.options import KIB, MIB, Config
from kvorum_server.storage.disk_space import TableFile, largest_compaction
from kvorum_server.storage.engine import space_prefix
from kvorum_server.storage.rocksdb import RocksEngine
from kvorum_server.storage.space_guard import FLUSH_SLACK_BYTES, PLENTY_BYTES
from tests.unit.server.storage.background_work import wait_until

CONFIG = Config(memtable_bytes=64 * KIB, disk_reserve_bytes=MIB)
ROWS = {space_prefix(1) + number.to_bytes(4, "big"): os.urandom(KIB) for number in range(1000)}


def test_empty_engine_needs_no_compaction_space() -> None:
    assert largest_compaction([]) == 0


def test_compaction_size_includes_overlapping_lower_files() -> None:
    upper = TableFile(1, 10, b"c", b"k")
    lower = [
        TableFile(2, 100, b"a", b"c"),
        TableFile(2, 200, b"d", b"j"),
        TableFile(2, 400, b"k", b"z"),
    ]
    assert largest_compaction([upper, *lower]) == 710
    disjoint = TableFile(1, 10, b"l", b"m")
    assert largest_compaction([disjoint, *lower]) == 410
    above_empty_level = [TableFile(1, 10, b"c", b"k"), *(replace(one, level=3) for one in lower)]
    assert largest_compaction(above_empty_level, step_bytes=5) == 415


@pytest.fixture
def filled(tmp_path: Path) -> RocksEngine:
    """Return an engine with 1 MB of rows in many small, uncompacted files."""
    engine = RocksEngine(tmp_path, CONFIG)
    engine.usable_bytes(0)
    for start in range(0, 1000, 50):
        engine.write(dict(list(ROWS.items())[start : start + 50]))
        engine.flush()
    return engine


def files(engine: RocksEngine) -> int:
    return len(engine._database.live_files())


def wait_for_compaction(engine: RocksEngine) -> None:
    """Wait until fewer than four files remain on level 0."""
    wait_until(
        lambda: sum(file["level"] == 0 for file in engine._database.live_files()) < 4, "compacted"
    )


def test_compaction_runs_only_with_enough_free_space(filled: RocksEngine) -> None:
    before = files(filled)
    needed = sum(file["size"] for file in filled._database.live_files())
    assert needed > MIB
    assert filled.usable_bytes(needed) == 0
    assert files(filled) == before, "no compaction starts"
    assert all(file["level"] == 0 for file in filled._database.live_files())
    assert filled.usable_bytes(needed + 5 * MIB) >= 5 * MIB - 64 * KIB
    wait_for_compaction(filled)
    assert filled.usable_bytes(PLENTY_BYTES) == PLENTY_BYTES, (
        "nothing is reserved when space is plentiful"
    )
    filled.close()


def test_compactions_resume_as_soon_as_they_fit(filled: RocksEngine) -> None:
    needed = sum(file["size"] for file in filled._database.live_files())
    filled.usable_bytes(0)
    filled.usable_bytes(needed + 2 * MIB)
    wait_for_compaction(filled)
    assert filled.usable_bytes(needed + 2 * MIB) > 0
    filled.close()


def test_deleted_rows_free_space_near_reserve(filled: RocksEngine) -> None:
    filled.usable_bytes(4 * MIB)
    filled.write(dict.fromkeys(ROWS))
    filled.flush()

    def is_free() -> bool:
        filled.usable_bytes(4 * MIB)
        return filled.stats().disk_bytes < 10 * KIB

    wait_until(is_free, "the space is free again")
    assert filled.get(next(iter(ROWS))) is None
    filled.close()


def test_files_deleted_during_size_check_are_ignored(
    filled: RocksEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    stat = Path.stat

    def after_its_compaction(path: Path, *, follow_symlinks: bool = True) -> os.stat_result:
        if path.suffix == ".sst":
            raise FileNotFoundError(path)
        return stat(path, follow_symlinks=follow_symlinks)

    monkeypatch.setattr(Path, "stat", after_its_compaction)
    assert filled.usable_bytes(4 * MIB) > 0
    monkeypatch.undo()
    filled.close()


def test_files_kept_by_a_reader_do_not_cancel_the_reserve(filled: RocksEngine) -> None:
    reader = filled.scan(space_prefix(1), space_prefix(2))
    assert filled.compact(lambda: PLENTY_BYTES)
    assert filled.usable_bytes(100 * MIB) <= 100 * MIB - filled.data_size().file_bytes
    assert dict(reader) == ROWS
    filled.close()


@pytest.mark.parametrize("is_dropped", [False, True])
def test_rows_that_do_not_fit_stay_in_memory_until_deleted(
    tmp_path: Path, is_dropped: bool
) -> None:
    engine = RocksEngine(tmp_path, CONFIG)
    engine.guard_writes(lambda: FLUSH_SLACK_BYTES + 2 * MIB)
    large = dict.fromkeys(ROWS, os.urandom(8 * KIB))
    engine.write(large)
    engine.write({space_prefix(2): b"RocksDB starts a flush at the write after the large one"})
    assert not engine.flush_if_it_fits()
    assert dict(engine.scan(space_prefix(1), space_prefix(2))) == large
    if is_dropped:
        engine.drop(1)
    else:
        engine.write(dict.fromkeys(ROWS))
    assert engine.flush_if_it_fits()
    assert engine.stats().disk_bytes < 100 * KIB
    engine.close()
