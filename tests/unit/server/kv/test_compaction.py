"""History compaction: validation, garbage collection and automatic triggers."""

import pytest

from kvorum_proto.command_pb2 import Compact, Delete, ErrorCode, Put, SkipRevisions, Submission
from kvorum_server.config.options import Config
from kvorum_server.kv.rows import CHUNK_BYTES
from kvorum_server.kv.versions.compaction import EVENT_BYTES, SAMPLES, Cleaner, Retention
from kvorum_server.storage.overlay import Overlay
from kvorum_server.storage.rows import Table
from tests.kit.memory_engine import MemoryEngine
from tests.unit.server.kv.history_setup import clear_all
from tests.unit.server.kv.kv_harness import Harness


def compact(harness: Harness, revision: int) -> None:
    result = harness.do(Submission(compact=Compact(revision=revision)))
    assert result.HasField("compact"), result


def count(harness: Harness, table: Table) -> int:
    return sum(key[4] == table for key, _ in harness.rows())


def test_repeated_or_future_compaction_is_rejected() -> None:
    harness = Harness()
    harness.put(b"a", b"1")
    compact(harness, 2)
    for revision, code in ((2, ErrorCode.COMPACTED), (1, ErrorCode.COMPACTED)):
        again = harness.do(Submission(compact=Compact(revision=revision)))
        assert (again.error.code, again.error.oldest_revision) == (code, 2)
    ahead = harness.do(Submission(compact=Compact(revision=3)))
    assert ahead.error.code == ErrorCode.FUTURE_REVISION


def test_a_key_overwritten_a_thousand_times_leaves_one_version() -> None:
    harness = Harness(Config(compaction_slice_rows=100))
    for n in range(10):
        harness.apply(*(Submission(put=Put(key=b"a", value=b"%d" % m)) for m in range(100)))
        assert count(harness, Table.HISTORY) == 100 * (n + 1) - 1
    compact(harness, harness.machine.status().revision)
    assert clear_all(harness) > 5, "the work is done in slices"
    assert (count(harness, Table.HISTORY), count(harness, Table.EVENT)) == (0, 1)
    assert harness.get(b"a") == b"99"


def test_slice_of_large_event_rows_is_bounded_in_bytes() -> None:
    harness = Harness(Config(compaction_slice_rows=100))
    for number in range(20):
        harness.put(b"%d" % number + bytes(50 * EVENT_BYTES), b"")
    compact(harness, harness.machine.status().revision)
    assert harness.machine.collect_garbage()
    harness.overlay.flush()
    assert count(harness, Table.EVENT) == 18


def test_slice_of_old_large_values_is_bounded_in_bytes() -> None:
    harness = Harness(Config(compaction_slice_rows=100))
    harness.level = 5  # its events contain their large values
    for number in range(20):
        harness.put(b"%d" % number, bytes(50 * EVENT_BYTES))
    compact(harness, harness.machine.status().revision)
    assert harness.machine.collect_garbage()
    harness.overlay.flush()
    assert count(harness, Table.EVENT) == 18


@pytest.mark.parametrize(("new_bytes", "freed_bytes"), [(0, 900), (900, 0)])
def test_overwrite_of_a_compacted_value_counts_as_freed_if_it_shrinks(new_bytes, freed_bytes):
    harness = Harness()
    harness.put(b"a", bytes(900))
    compact(harness, harness.put(b"b", b""))
    clear_all(harness)
    harness.machine.cleaner.freed_bytes = 0
    compact(harness, harness.put(b"a", bytes(new_bytes)))
    clear_all(harness)
    assert harness.machine.cleaner.freed_bytes == pytest.approx(freed_bytes, abs=100)


def test_a_deleted_key_leaves_nothing() -> None:
    harness = Harness()
    harness.put(b"a", b"1")
    harness.do(Submission(delete=Delete(key=b"a")))
    harness.put(b"b", b"1")
    compact(harness, 4)
    clear_all(harness)
    assert count(harness, Table.HISTORY) == 0
    assert [harness.get(b"a", revision) for revision in (0, 4)] == [None, None]


def test_readable_version_survives_removal_of_its_event_row() -> None:
    harness = Harness()
    for key, value in ((b"a", b"1"), (b"a", b"2"), (b"b", b""), (b"a", b"3")):
        harness.put(key, value)
    compact(harness, 4)
    clear_all(harness)
    assert count(harness, Table.EVENT) == 2, "the events of revisions 4 and 5 stay"
    assert [harness.get(b"a", revision) for revision in (4, 5)] == [b"2", b"3"]
    compact(harness, 5)
    clear_all(harness)
    assert count(harness, Table.HISTORY) == 0


def test_entry_spanning_compacted_revision_is_kept() -> None:
    harness = Harness()
    harness.apply(*(Submission(put=Put(key=b"a", value=b"%d" % n)) for n in range(4)))
    compact(harness, 3)
    clear_all(harness)
    assert count(harness, Table.EVENT) == 1
    assert [harness.get(b"a", revision) for revision in (3, 4, 5)] == [b"1", b"2", b"3"]


def test_garbage_collection_resumes_after_restart() -> None:
    harness = Harness(Config(compaction_slice_rows=1))
    for n in range(6):
        harness.put(b"a", b"%d" % n)
    compact(harness, 7)
    assert harness.machine.collect_garbage()
    harness.overlay.flush()
    assert count(harness, Table.EVENT) == 5
    harness.restart()
    clear_all(harness)
    assert count(harness, Table.EVENT) == 1
    assert harness.get(b"a", 7) == b"5"


def test_kept_events_of_compacted_revision_do_not_keep_deleted_values() -> None:
    harness, keys = Harness(Config(compaction_slice_rows=1)), [b"a", b"b", b"c"]
    for key in keys:
        harness.put(key, bytes(100_000))
    harness.apply(*(Submission(delete=Delete(key=key)) for key in keys))
    compact(harness, harness.machine.status().revision)
    clear_all(harness)
    assert count(harness, Table.EVENT) == 1
    assert sum(len(row) for _, row in harness.rows()) < 1000


def test_kept_event_rows_are_visited_in_slices_and_deleted_by_the_next_compaction() -> None:
    harness = Harness(Config(compaction_slice_rows=1))
    harness.apply(*(Submission(put=Put(key=bytes(CHUNK_BYTES))) for _ in range(3)))
    compact(harness, 4)
    assert (clear_all(harness), count(harness, Table.EVENT)) == (4, 3)
    harness.put(b"b", b"")
    compact(harness, 5)
    clear_all(harness)
    assert (count(harness, Table.HISTORY), count(harness, Table.EVENT)) == (0, 1)


@pytest.mark.parametrize(("skip_to", "compacted", "keys"), [(1, 3, [b"b"]), (100, 100, [])])
def test_events_of_compacted_revision_are_readable_after_skipping_revisions(
    skip_to: int, compacted: int, keys: list[bytes]
) -> None:
    harness = Harness()
    harness.put(b"a", b"")
    harness.put(b"b", b"")
    harness.do(Submission(skip_revisions=SkipRevisions(revision=skip_to)))
    clear_all(harness)
    harness.restart()
    changes = harness.machine.changes
    assert changes.oldest_stored_revision() == compacted
    assert [key for _, key, _, _ in changes.since((compacted, 0))] == keys


def test_cleaner_without_garbage_reports_no_work() -> None:
    cleaner = Cleaner(1, Overlay(MemoryEngine()), 0)
    assert not cleaner.advance(0, 1)
    assert not cleaner.advance(5, 1)
    assert not cleaner.advance(5, 1)


def test_compaction_by_count_is_due_with_some_slack() -> None:
    harness = Harness(Config(history_revisions_max=20, undo_age_ms=0))
    for n in range(21):
        assert harness.machine.maintenance(harness.stamp) == []
        harness.put(b"a", b"%d" % n)
    harness.put(b"a", b"last")
    (due,) = harness.machine.maintenance(harness.stamp)
    assert due == Submission(compact=Compact(revision=3))
    assert harness.do(due).HasField("compact")
    assert harness.machine.maintenance(harness.stamp) == []


def test_compaction_by_age_follows_log_time() -> None:
    harness = Harness(Config(history_age_ms=1600, history_revisions_max=0, undo_age_ms=0))
    for n in range(40):
        harness.do(Submission(put=Put(key=b"a", value=b"%d" % n)), stamp=1000 + n * 100)
    (due,) = harness.machine.maintenance(harness.stamp)
    kept = range(due.compact.revision, harness.machine.status().revision + 1)
    age_ms = (len(kept) - 1) * 100
    assert 1600 <= age_ms <= 1600 + 2 * 1600 // SAMPLES
    harness.restart()
    (again,) = harness.machine.maintenance(harness.stamp)
    assert 0 < again.compact.revision <= due.compact.revision, (
        "after a restart the estimate is coarser but never too early"
    )


def test_without_limits_nothing_is_ever_due() -> None:
    harness = Harness(Config(history_age_ms=0, history_revisions_max=0))
    for n in range(50):
        harness.do(Submission(put=Put(key=b"a", value=b"%d" % n)), stamp=n * 1_000_000)
    assert harness.machine.maintenance(harness.stamp) == []


def test_samples_stay_few_however_many_entries_there_are() -> None:
    retention = Retention(Config(history_age_ms=1600))
    for n in range(10_000):
        retention.note(n, n)
    assert len(retention._samples) <= SAMPLES + 2
