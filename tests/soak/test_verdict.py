"""Each check of a soak run must accept healthy evidence and detect a defect in it."""

import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from tests.chaos.records import Record
from tests.chaos.workload import prefix_of
from tests.simulator.checks.checkers import Violation
from tests.simulator.checks.operations import Found, Get, Item, Put, Written
from tests.soak.__main__ import main
from tests.soak.cluster import check_backup, measure_descriptors
from tests.soak.evidence import APIS, WORKLOADS, Event, Evidence, Note, Recorder, Sample
from tests.soak.load import ACCOUNTS, DOCUMENTS
from tests.soak.verdict import (
    MEASURED,
    MIB,
    NODES,
    REMAINING_SESSIONS,
    SECOND_NS,
    timeline_of,
    trends_of,
    verdict_of,
)

KEY = prefix_of(0) + b"register/0"
RUN = Note("run", "run", 0, 3600 * SECOND_NS)
MILLISECOND_NS = 1_000_000


def short_run() -> Evidence:
    """Return a correct run with two puts and a read, whose watchers see two more writes."""
    history = [
        Record(0, 10, 20, Put(KEY, b"a"), Written(2)),
        Record(1, 30, 40, Put(KEY, b"b"), Written(3)),
        Record(2, 50, 60, Get(KEY), Found(3, (Item(KEY, b"b", 2, 3, 2),))),
    ]
    changes = [(2, "a", 1), (3, "b", 2), (4, "c", 3), (5, "", 0)]
    events = [Event(api, at, KEY.decode(), *rest) for api in APIS for at, *rest in changes]
    notes = [replace(RUN, end_ns=100), *(Note("success", name, 1, 2) for name in WORKLOADS)]
    return Evidence(history, events, [], notes)


def flat_hour(last_latency_ms: int = 10) -> Evidence:
    """Return the samples and latencies of an hour in which no resource grows."""
    samples = [
        Sample(at, process, metric, 80 * MIB if metric in ("memory", "disk") else 30)
        for at in range(0, RUN.end_ns, 60 * SECOND_NS)
        for process, metric in MEASURED
    ]
    samples += [Sample(RUN.end_ns, node, REMAINING_SESSIONS, 0) for node in NODES]
    read, absent = Get(KEY), Found(1, ())
    history = [
        Record(client, at * SECOND_NS, at * SECOND_NS + latency * MILLISECOND_NS, read, absent)
        for begin, latency in ((600, 10), (3000, last_latency_ms))
        for at in range(begin, begin + 600)
        for client in range(len(APIS))
    ]
    return Evidence(history, [], samples, [RUN])


def grow(evidence: Evidence, process: str, metric: str, per_hour: int) -> None:
    for index, sample in enumerate(evidence.samples):
        if (sample.process, sample.metric) == (process, metric):
            growth = per_hour * sample.at_ns // RUN.end_ns
            evidence.samples[index] = replace(sample, value=sample.value + growth)


def test_healthy_evidence_has_no_findings() -> None:
    assert verdict_of(short_run()).findings == []
    assert trends_of(flat_hour(), RUN).findings == []


def test_stale_read_is_detected() -> None:
    evidence = short_run()
    evidence.history[2] = Record(2, 50, 60, Get(KEY), Found(2, (Item(KEY, b"a", 2, 2, 1),)))
    first, second = verdict_of(evidence).findings
    assert "not linearizable" in first
    assert "stale read" in second


@pytest.mark.parametrize(
    ("apis", "revisions", "finding"),
    [
        (APIS, [2, 5], "watch lost the put (3,"),
        (APIS, [2, 3, 3, 4, 5], "lost or repeated an event"),
        (APIS, [2, 3, 4, 5, 5], "lost or repeated an event"),
        (APIS, [2, 3, 5, 4], "watch received (4,"),
        (["etcd"], [2, 3, 4], "but the etcd watch None"),
    ],
)
def test_wrong_watch_stream_is_detected(
    apis: list[str], revisions: list[int], finding: str
) -> None:
    evidence = short_run()
    by_position = {(event.api, event.revision): event for event in evidence.events}
    events = [event for event in evidence.events if event.api not in apis]
    events += [by_position[api, revision] for api in apis for revision in revisions]
    assert finding in verdict_of(replace(evidence, events=events)).findings[0]


def test_incomplete_run_idle_workload_and_violation_are_findings() -> None:
    notes = [*short_run().notes[2:], Note("violation", "transfers", 1, 2, "partial transfer")]
    assert verdict_of(replace(short_run(), notes=notes)).findings == [
        "transfers: partial transfer",
        "the workload 'documents' never succeeded",
        "the run ended before its schedule was complete",
    ]


@pytest.mark.parametrize(
    ("process", "metric", "growth_per_hour"),
    [
        ("n1", "memory", 15 * MIB),
        ("client", "memory", 15 * MIB),
        ("n2", "disk", 40 * MIB),
        ("client", "descriptors", 15),
        ("cluster", "descriptors", 15),
        ("n3", "leases", 15),
    ],
)
def test_leak_is_detected(process: str, metric: str, growth_per_hour: int) -> None:
    evidence = flat_hour()
    grow(evidence, process, metric, growth_per_hour)
    (finding,) = trends_of(evidence, RUN).findings
    assert finding.startswith(f"{process} {metric}")
    assert "grew from" in finding


def test_moved_watches_are_accepted_but_leaked_ones_are_detected() -> None:
    evidence = flat_hour()
    grow(evidence, "n1", "watches", 30)
    grow(evidence, "n2", "watches", -30)
    assert trends_of(evidence, RUN).findings == []
    grow(evidence, "n2", "watches", 15)
    (finding,) = trends_of(evidence, RUN).findings
    assert finding.startswith("cluster watches grew")


def test_one_session_that_never_expires_is_detected() -> None:
    evidence = flat_hour()
    grow(evidence, "n3", REMAINING_SESSIONS, 1)
    assert trends_of(evidence, RUN).findings == ["n3 remaining sessions: 1"]
    evidence.samples.pop()
    assert trends_of(evidence, RUN).findings == ["n3 remaining sessions: not measured"]


def test_descriptors_count_only_sockets_that_the_fleet_has_closed() -> None:
    script = (
        "import socket, sys\n"
        "for line in sys.stdin: held = [socket.socket() for _ in range(int(line))]; print()"
    )

    def start() -> subprocess.Popen[bytes]:
        command = [sys.executable, "-uc", script]
        return subprocess.Popen(command, 0, stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    with start() as first, start() as second, start() as fleet:

        def measure(*sockets: int) -> float:
            for process, count in zip((first, second, fleet), sockets, strict=True):
                process.stdin.write(b"%d\n" % count)
                process.stdout.readline()
            return measure_descriptors([first.pid, second.pid], fleet.pid)["descriptors"]

        idle = measure(0, 0, 0)
        assert measure(10, 20, 30) == measure(50, 0, 50) == idle
        assert measure(50, 0, 41) == idle + 9


def test_report_attributes_errors_to_operations() -> None:
    evidence = short_run()
    evidence.notes.append(Note("disruption", "restart", 5, 6))
    evidence.notes.extend(Note("error", "fleet", at, at, f"Unavailable: {at}") for at in (1, 5, 7))
    report = verdict_of(evidence).report()
    assert " 2 fleet: Unavailable (restart)\n" in report
    assert " 1 fleet: Unavailable (unplanned)\n" in report


def test_timeline_shows_medians_of_equal_periods() -> None:
    evidence = flat_hour()
    grow(evidence, "n1", "memory", 60 * MIB)
    (row,) = (line for line in timeline_of(evidence, RUN) if line.startswith("n1 memory (MiB)"))
    assert list(map(int, row.split()[3:])) == list(range(82, 140, 5))


def test_long_run_without_measurements_fails() -> None:
    evidence = short_run()
    evidence.notes[0] = RUN
    assert "n1 memory was not measured" in verdict_of(evidence).findings[0]


def test_rising_p99_is_detected() -> None:
    assert trends_of(flat_hour(last_latency_ms=21), RUN).findings == [
        f"{api} p99 (ms) grew from 10.0 to 21.0; the limit is 20.0" for api in APIS
    ]


def test_errors_and_slow_requests_are_accepted_only_during_disruptions() -> None:
    evidence = flat_hour()
    begin, end = 2000 * SECOND_NS, 2001 * SECOND_NS
    evidence.notes.append(Note("error", "etcd requests", begin, end, "UNAVAILABLE"))
    restarts = [at * SECOND_NS for at in range(3050, 3600, 120)]
    evidence.history.extend(
        Record(0, at, at + SECOND_NS, Get(KEY), Found(1, ())) for at in restarts for _ in range(3)
    )
    evidence.history.sort(key=lambda record: record.begin_ns)
    slow, failed = trends_of(evidence, RUN).findings
    assert slow.startswith("sdk p99")
    assert failed.startswith("etcd requests failed after 2001 s")
    evidence.notes.extend(Note("disruption", "restart", at, at) for at in (begin, *restarts))
    assert trends_of(evidence, RUN).findings == []


@pytest.mark.parametrize(
    ("key", "value", "message"),
    [
        ("backup", b"1", "lacks the write"),
        (DOCUMENTS[7], None, "lacks 1 keys"),
        (ACCOUNTS[0], b"5", "partial transfer"),
    ],
)
def test_wrong_backup_is_detected(key: str, value: bytes | None, message: str) -> None:
    items = {name.encode(): b"0" for name in (*ACCOUNTS, *DOCUMENTS)} | {b"backup": b"2"}
    check_backup(items, b"2")
    changed = (items | {key.encode(): value}).items()
    with pytest.raises(Violation, match=message):
        check_backup({name: data for name, data in changed if data is not None}, b"2")


def test_check_option_recomputes_verdict_from_files(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    evidence = short_run()
    with Recorder(tmp_path) as recorder:
        for entry in (*evidence.history, *evidence.events, *evidence.notes):
            recorder.add(entry)
        assert main(["--check", str(tmp_path)]) == 0
        recorder.add(Note("violation", "cluster", 1, 2, "n2 exited unexpectedly"))
    assert main(["--check", str(tmp_path)]) == 1
    assert "- cluster: n2 exited unexpectedly\nFAILED" in capsys.readouterr().out


@pytest.mark.parametrize("arguments", [["--minutes", "0"], ["--report", "."], ["--check", "."]])
def test_invalid_arguments_are_rejected(arguments: list[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(arguments)
