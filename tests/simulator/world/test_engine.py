"""Tests that the simulated engine fails in exactly the ways that a real engine can."""

import random

import pytest

from kvorum_server.storage.errors import EngineDamage
from kvorum_server.storage.overlay import Overlay
from tests.simulator.world.disk import SimulatedDisk
from tests.simulator.world.engine import SimulatedEngine


def batch(number: int) -> dict[bytes, bytes | None]:
    """Return a batch that sets two rows of its own and one row shared by all batches."""
    mark = str(number).encode()
    return {b"first" + mark: mark, b"second" + mark: mark, b"last": mark}


def last(engine: SimulatedEngine) -> int:
    """Return the newest batch number, and assert that all batches up to it are complete."""
    number = int(engine.get(b"last") or b"0")
    expected: dict[bytes, bytes | None] = {}
    for earlier in range(1, number + 1):
        expected |= batch(earlier)
    assert dict(engine.scan(b"a", b"z")) == expected
    engine.check_invariants()
    return number


def crashed(seed: int, *, flush_starts: int, flush_ends: int, written: int) -> SimulatedEngine:
    """Return an engine that crashed after `written` batches and at most one flush."""
    engine = SimulatedEngine(random.Random(seed))
    flush_position = 0
    for number in range(1, written + 1):
        engine.write(batch(number))
        if number == flush_starts:
            flush_position = engine.start_flush()
        if number == flush_ends:
            engine.finish_flush(flush_position)
    engine.crash()
    return engine


def test_crash_recovers_any_prefix_since_last_flush() -> None:
    found = {last(crashed(seed, flush_starts=3, flush_ends=5, written=9)) for seed in range(200)}
    assert found == {3, 4, 5, 6, 7, 8, 9}


def test_unfinished_flush_guarantees_nothing() -> None:
    found = {last(crashed(seed, flush_starts=3, flush_ends=99, written=4)) for seed in range(200)}
    assert found == {0, 1, 2, 3, 4}


def test_recovered_state_survives_next_crash() -> None:
    for seed in range(50):
        engine = crashed(seed, flush_starts=2, flush_ends=3, written=6)
        number = last(engine)
        engine.crash()
        assert last(engine) == number


def test_same_seed_loses_same_batches() -> None:
    numbers = [last(crashed(7, flush_starts=1, flush_ends=1, written=50)) for _ in range(3)]
    assert len(set(numbers)) == 1


def test_a_drop_is_lost_or_kept_as_a_whole() -> None:
    rows: dict[bytes, bytes | None] = {bytes((0, 0, 0, 1, name)): b"" for name in range(10)}
    found = set()
    for seed in range(50):
        engine = SimulatedEngine(random.Random(seed))
        engine.write(rows)
        engine.flush()
        engine.drop(1)
        engine.crash()
        found.add(len(list(engine.scan(b"\x00", b"\xff"))))
    assert found == {0, 10}


# --- Corruption ---


def corrupt_engine() -> SimulatedEngine:
    """Return an engine with ten durable rows that are all corrupt."""
    engine = SimulatedEngine(random.Random(1))
    engine.write({b"\0\0\0\1" + bytes([name]): b"value" for name in range(10)})
    engine.flush()
    engine.corrupt_rows(10)
    return engine


def test_reading_corrupt_rows_raises() -> None:
    engine = corrupt_engine()
    readers = (
        lambda: engine.get(b"\0\0\0\1\5"),
        lambda: list(engine.scan(b"\0", b"\1")),
        lambda: engine.snapshot().get(b"\0\0\0\1\5"),
        lambda: list(engine.snapshot().scan(b"\0", b"\1")),
    )
    for read in readers:
        with pytest.raises(EngineDamage, match="checksum mismatch") as damage:
            read()
        assert damage.value.is_corruption


def test_corruption_survives_restart_until_rows_are_dropped() -> None:
    engine = corrupt_engine()
    engine.crash()
    assert engine.is_corrupt
    engine.drop(1)
    assert not engine.is_corrupt
    assert list(engine.scan(b"\0", b"\1")) == []


def test_lost_files_leave_an_older_durable_state_or_none() -> None:
    found = set()
    for seed in range(20):
        engine = SimulatedEngine(random.Random(seed))
        for number in range(1, 6):
            engine.write(batch(number))
            engine.flush()
            if number == 2:
                engine.save_fallback_state()
        engine.lose()
        found.add(last(engine))
    assert found == {0, 2}


def test_engine_copy_has_durable_state_and_is_independent() -> None:
    engine = SimulatedEngine(random.Random(1))
    engine.write(batch(1))
    engine.flush()
    engine.write(batch(2))
    clone = engine.copy(random.Random(2))
    engine.write(batch(3))
    assert (last(clone), last(engine)) == (1, 3)


def test_deleted_rows_use_disk_space_until_a_rewrite() -> None:
    disk, engine = SimulatedDisk(random.Random(1), 150), SimulatedEngine(random.Random(1))
    engine.mount(disk)
    engine.write({b"a": bytes(99)})
    engine.flush()
    engine.write({b"a": None, b"b": bytes(99)})
    assert not engine.can_flush(disk.free_bytes())
    engine.write({b"b": None})
    assert engine.can_flush(disk.free_bytes())
    engine.flush()
    engine.crash()
    assert disk.free_bytes() == 50
    assert engine.rewrite()
    assert disk.free_bytes() == 150


def test_rows_below_the_reserve_are_held_until_a_rewrite_fits_after_their_flush() -> None:
    disk, engine = SimulatedDisk(random.Random(1), 400), SimulatedEngine(random.Random(1))
    engine.mount(disk, reserve_bytes=200)
    engine.write({b"a": bytes(9)})
    assert disk.free_bytes() == 400
    engine.write({b"b": bytes(99)})
    assert disk.free_bytes() == 390
    assert not engine.can_flush(299)
    assert engine.can_flush(300)


def test_clock_with_charged_writes_counts_each_row_once_from_the_overlay_on() -> None:
    engine = SimulatedEngine(random.Random(1))
    overlay = Overlay(engine)
    engine.charge_writes(0.5, overlay)
    overlay.put(b"a", b"1")
    overlay.delete(b"b")
    assert engine.clock() == 1.0
    overlay.flush()
    assert engine.clock() == engine.waited == 1.0
