"""Gaps are key ranges known to be empty; scans use them to skip tombstones."""

import random
from pathlib import Path

import pytest

from kvorum_server.config.options import Config
from kvorum_server.storage.cursor import TOMBSTONES_MAX
from kvorum_server.storage.gaps import GAPS_MAX, Gaps
from kvorum_server.storage.rocksdb import RocksEngine
from kvorum_server.storage.rows import Table, table_end, table_prefix
from tests.kit.cases import slow_after

START, END = table_prefix(1, Table.CURRENT), table_end(1, Table.CURRENT)


def key(number: int) -> bytes:
    return START + b"%06d" % number


def test_short_lived_row_leaves_gap_unchanged() -> None:
    gaps = Gaps()
    gaps.found(START, END)
    for number in range(10):
        gaps.put(key(number))
        assert gaps.forwards(START) == key(number)
        assert gaps.forwards(key(number)) == key(number), "a row is not skipped"
        assert gaps.forwards(key(number) + b"\x00") == END
        assert gaps.backwards(END) == key(number) + b"\x00"
        assert gaps.backwards(key(number)) == START
        gaps.delete(key(number))
        gaps.check_invariants()
        assert gaps.forwards(START) == END


def test_adjacent_gaps_are_merged() -> None:
    gaps = Gaps()
    gaps.found(b"a", b"c")
    gaps.found(b"e", b"g")
    gaps.found(b"b", b"b")
    gaps.delete(b"x")
    assert (gaps.forwards(b"a"), gaps.forwards(b"x")) == (b"c", b"x")
    gaps.found(b"c", b"e")
    assert (gaps.forwards(b"a"), gaps.backwards(b"g")) == (b"g", b"a")
    gaps.put(b"a")
    assert gaps.backwards(b"g") == b"a\x00"
    assert (gaps.last_end(b"x", b"b"), gaps.last_end(b"x", b"h")) == (b"g", b"h")
    assert gaps.last_end(b"c", b"b") == b"b"
    gaps.check_invariants()


def test_too_many_gaps_are_forgotten() -> None:
    gaps = Gaps()
    for number in range(GAPS_MAX + 1):
        assert gaps.forwards(b"%06d" % number) == b"%06d" % number
        gaps.found(b"%06d" % number, b"%06dx" % number)
    assert gaps.forwards(b"000000") == b"000000"


@pytest.mark.parametrize("seed", slow_after(3, range(10)))
@pytest.mark.rotated(after=3)
def test_scans_read_the_same_rows_with_and_without_gaps(tmp_path: Path, seed: int) -> None:
    """A *gap* is a range of deleted keys that scans skip. The test writes and deletes random key
    ranges to create gaps, and compares the scans with a dict.
    """
    generator = random.Random(seed)
    engine = RocksEngine(tmp_path / "rows", Config())
    rows: dict[bytes, bytes] = {}
    skipped = known_empty = 0
    held = [(engine.scan(START, END), list(rows.items()))]
    for step in range(400):
        first, length = generator.randrange(2000), generator.choice((1, 1, 10, 300))
        run = [key(number) for number in range(first, first + length)]
        written: dict[bytes, bytes | None] = dict.fromkeys(run)
        if generator.random() < 0.4:
            written = dict.fromkeys(generator.sample(run, min(3, length)), b"%d" % step)
        engine.write(written)
        rows = {key: value for key, value in (rows | written).items() if value is not None}
        start, end = sorted((key(generator.randrange(2300)), key(generator.randrange(2300))))
        expected = sorted((key, rows[key]) for key in rows if start <= key < end)
        for reverse in (False, True):
            scan = engine.scan(start, end, reverse=reverse)
            wanted = expected[::-1] if reverse else expected
            held.append((scan, wanted.copy()))
            if generator.random() < 0.9:
                assert list(scan) == wanted
                held.pop()
        if len(held) > 3:
            scan, wanted = held.pop(0)
            half = len(wanted) // 2
            assert [next(scan) for _ in wanted[:half]] == wanted[:half]
            held.append((scan, wanted[half:]))
            scan, wanted = held.pop(1)
            assert list(scan) == wanted, "a scan sees the rows as of its creation"
        skipped += engine._gaps.forwards(start) != start
        known_empty += engine.skip_empty(start) >= end and start < end
        assert not (expected and engine.skip_empty(start) >= end)
        engine._gaps.check_invariants()
        engine._empty.check_invariants()
    engine.close()
    assert skipped > 10
    assert known_empty > 10


@pytest.mark.parametrize("reverse", [False, True])
def test_empty_range_is_known_while_its_keys_are_deleted(tmp_path: Path, reverse: bool) -> None:
    engine = RocksEngine(tmp_path / "rows", Config())
    assert engine.skip_empty(START) < END
    outdated = engine.scan(START, END, reverse=reverse)
    engine.write({key(1): b"held"})
    assert list(outdated) == []
    assert list(engine.scan(START, END, reverse=reverse)) == [(key(1), b"held")]
    engine.write({key(1): None})
    assert list(engine.scan(START, END, reverse=reverse)) == []
    for number in range(2, 5):
        assert engine.skip_empty(START) >= END
        engine.write({key(number): b"held"})
        assert engine.skip_empty(START) < END
        engine.write({key(number): None})
    engine.close()


def test_bulk_load_into_a_gap_does_not_grow_the_gaps() -> None:
    gaps = Gaps()
    gaps.found(b"0", b"9")
    gaps.update({b"%06d" % number: b"" for number in range(2 * GAPS_MAX)})
    assert len(gaps._starts) <= GAPS_MAX


@pytest.mark.parametrize("reverse", [False, True])
def test_scan_skips_long_runs_of_tombstones(tmp_path: Path, reverse: bool) -> None:
    engine = RocksEngine(tmp_path / "rows", Config())
    engine.write({key(0): b"old", key(9999): b"new"})
    for number in range(1, 30 * TOMBSTONES_MAX):
        engine.write({key(number): b"held"})
        assert [row for row, _ in engine.scan(START, END, reverse=reverse)][1] == key(number)
        engine.write({key(number): None})
    assert engine._gaps.forwards(key(1)) > key(2800)
    assert len(list(engine.scan(key(1), key(9999), reverse=reverse))) == 0
    engine.close()


@pytest.mark.parametrize("reverse", [False, True])
def test_a_scan_shows_rows_whose_space_was_dropped_since(tmp_path: Path, reverse: bool) -> None:
    engine = RocksEngine(tmp_path / "rows", Config())
    engine.write({key(number): b"" for number in range(600)})
    engine.write({key(number): None for number in range(600) if number != 300})
    scan = engine.scan(START, END, reverse=reverse)
    engine.drop(1)
    assert not list(engine.scan(START, END))
    assert list(scan) == [(key(300), b"")]
    engine.close()


def test_scan_within_gap_opens_no_cursor(tmp_path: Path) -> None:
    engine = RocksEngine(tmp_path / "rows", Config())
    engine.write({key(number): b"" for number in range(600)})
    engine.write({key(number): None for number in range(600)})
    assert not list(engine.scan(START, END))
    scan = engine.scan(key(7), key(500), reverse=True)
    assert not engine._cursors
    assert not list(scan)
    engine.close()
