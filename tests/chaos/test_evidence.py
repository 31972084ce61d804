"""The checks detect every kind of violation, and the report measures outages."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from tests.chaos.__main__ import cleared
from tests.chaos.checks import (
    CheckResult,
    check_histories,
    lost_writes,
    revision_violations,
    stale_reads,
)
from tests.chaos.faults import Kill, ScheduledFault, Victim
from tests.chaos.injector import InjectedFault
from tests.chaos.node_logs import Leadership, NodeLog, leader_of
from tests.chaos.records import Record, read
from tests.chaos.report import REPORT, longest_outage_ms
from tests.chaos.workload import LEDGER, compare_and_set, prefix_of, scan_of
from tests.simulator.checks.operations import Decided, Found, Get, Item, Put, Written

KEY = prefix_of(1) + b"register/0"
SECOND = 1_000_000_000


def put(begin: int, end: int, value: bytes, revision: int) -> Record:
    """Return the record of an acknowledged put."""
    return Record(1, begin, end, Put(KEY, value), Written(revision))


def got(begin: int, end: int, value: bytes, revision: int, version: int = 1) -> Record:
    """Return the record of a get that found `value`."""
    item = Item(KEY, value, 2, revision, version)
    return Record(2, begin, end, Get(KEY), Found(0, (item,)))


def verdict(*records: Record) -> CheckResult:
    return check_histories(records, [], {})


# --- Checks ---


def test_linearizable_history_passes() -> None:
    conflict = Decided(0, False, (Found(0, (Item(KEY, b"1", 2, 2, 1),)),))
    rejected = Record(1, 50, 60, compare_and_set(KEY, None, b"3"), conflict)
    last = Record(9, 90, 95, scan_of(1), Found(0, (Item(KEY, b"1", 2, 2, 1),)))
    result = verdict(put(1, 10, b"1", 2), got(5, 20, b"1", 2), rejected, last)
    assert result.violations == ()
    assert (result.generations, result.undecided) == (1, 0)


def test_a_lost_write_is_found_in_the_last_read() -> None:
    last = Record(9, 90, 95, scan_of(1), Found(0, ()))
    (violation,) = check_histories([put(1, 10, b"1", 2)], [last], {}).violations
    assert "generation 1 is not linearizable" in violation


def test_write_with_unknown_outcome_may_be_visible_or_not() -> None:
    unknown = Record(1, 1, 10, Put(KEY, b"1"), None, "UnknownOutcome: ...", unknown=True)
    absent = Record(2, 20, 30, Get(KEY), Found(0, ()))
    assert verdict(unknown, absent).violations == ()
    assert verdict(unknown, got(20, 30, b"1", 2)).violations == ()


def test_visible_failed_write_is_a_violation() -> None:
    failed = Record(1, 1, 10, Put(KEY, b"1"), None, "Unavailable: ...")
    assert verdict(failed, got(20, 30, b"1", 2)).violations


def test_stale_read_is_reported_as_stale() -> None:
    old, new = put(1, 10, b"1", 2), put(20, 30, b"2", 3)
    assert list(stale_reads([old, new, got(25, 40, b"1", 2)])) == [], "the read overlaps the write"
    (stale,) = stale_reads([old, new, got(31, 40, b"1", 2)])
    assert "after revision 3 had been observed" in stale
    assert verdict(old, new, got(31, 40, b"1", 2)).stale_reads == 1
    read_by_others = [old, got(20, 30, b"2", 3, 2), got(31, 40, b"1", 2)]
    assert len(list(stale_reads(read_by_others))) == 1, "a value that was read must not vanish"


def test_duplicate_or_decreasing_revisions_are_detected() -> None:
    one, other = put(1, 10, b"1", 2), put(20, 30, b"2", 3)
    assert list(revision_violations([one, other])) == []
    (twice,) = revision_violations([one, replace(other, outcome=Written(2))])
    assert "revision 2 was assigned to both" in twice
    (backwards,) = revision_violations([replace(one, outcome=Written(4)), other])
    assert "got revision 3 after revision 4" in backwards


def test_missing_acknowledged_ledger_write_is_detected() -> None:
    key = LEDGER + b"0001/00000001"
    kept = Record(1, 1, 10, Put(key, b"1"), Written(2))
    failed = Record(1, 1, 10, Put(LEDGER + b"other", b"1"), None, "Busy: ...")
    assert list(lost_writes([kept, failed], {key: b"1"})) == []
    (lost,) = lost_writes([kept, failed], {})
    assert "with the value b'1', but its final value is None" in lost


def test_histories_round_trip_through_files(tmp_path: Path) -> None:
    records = [put(5, 10, bytes(range(256)), 2), got(1, 20, b"1", 2)]
    paths = [tmp_path / "one", tmp_path / "other"]
    for path, record in zip(paths, records, strict=True):
        path.write_text(record.line())
    assert read(paths) == [records[1], records[0]], "records are sorted by start time"


# --- Logs ---


def line(at: int, event: str, **details: object) -> str:
    stamp = f"1970-01-01T00:00:{at:02}.000000Z"
    return json.dumps({"timestamp": stamp, "level": "info", "event": event, **details}) + "\n"


def test_leadership_is_tracked_as_the_log_grows(tmp_path: Path) -> None:
    log = NodeLog("n1", tmp_path / "n1.log", wall_offset_ns=100)
    log.read()
    assert leader_of([log]) is None
    text = line(1, "serving") + line(2, "role", group=1, role="leader", term=3)
    log.path.write_text(text[:-10])
    log.read()
    assert log.leaderships == [], "an incomplete line is ignored"
    log.path.write_text(text + line(4, "role", group=0, role="follower", term=9))
    log.read()
    assert log.leaderships == [Leadership("n1", 3, 2 * SECOND + 100)]
    newer = NodeLog("n2", tmp_path / "n2.log", 0, leaderships=[Leadership("n2", 4, 3 * SECOND)])
    assert leader_of([log, newer]) == "n2", "the higher term takes precedence"
    newer.deposed(5 * SECOND)
    assert leader_of([log, newer]) == "n1"
    log.ended(6 * SECOND)
    assert leader_of([log, newer]) is None
    assert not log.serving


def test_errors_and_non_json_lines_are_reported(tmp_path: Path) -> None:
    log = NodeLog("n1", tmp_path / "n1.log", 0)
    error = line(1, "bug").replace("info", "error")
    log.path.write_text("Traceback (most recent call last):\n\n" + error + line(2, "serving"))
    log.read()
    assert log.errors == ["Traceback (most recent call last):", error.strip()]
    with log.path.open("a") as file:
        file.write(line(3, "stopped") + "CancelledError\n" + line(4, "serving") + "bad news\n")
    log.read()
    assert log.errors[2:] == ["bad news"], "gRPC output after shutdown is ignored"
    assert log.serving


# --- Report ---


def test_longest_outage_counts_only_gaps_caused_by_the_fault() -> None:
    kill = InjectedFault(
        ScheduledFault(2, 2, Kill(), Victim.LEADER, 0), ("n1",), 2 * SECOND, 4 * SECOND
    )
    ends = [second * SECOND for second in (0, 3, 5, 6, 16, 30)]
    assert longest_outage_ms(ends[:4], kill) == pytest.approx(2000), "the gap from 3 s to 5 s"
    assert longest_outage_ms(ends[:2], kill) == pytest.approx(1000), (
        "time before the fault is excluded"
    )
    assert longest_outage_ms(ends, kill) == pytest.approx(2000), (
        "a gap that begins at 6 s is too late"
    )
    ends.remove(6 * SECOND)
    assert longest_outage_ms(ends, kill) == pytest.approx(11_000), "a gap is counted to its end"
    assert longest_outage_ms([], kill) == 0


def test_report_directory_is_cleared_only_if_it_holds_a_report(tmp_path: Path) -> None:
    directory = tmp_path / "report"
    assert cleared(directory)
    (directory / "n1.log").write_text("log of an earlier run")
    assert not cleared(directory), "a directory without a report may hold user data"
    (directory / REPORT).write_text("# kvorum under chaos")
    assert cleared(directory)
    assert not list(directory.iterdir())
