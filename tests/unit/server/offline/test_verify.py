"""``kvorum-server verify`` locates corruption and changes nothing."""

import json
import re
import shutil
import sys
from pathlib import Path

import pytest

from kvorum_proto import command_pb2 as wire
from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_server.config.errors import ConfigError
from kvorum_server.config.options import Config
from kvorum_server.offline.log_check import LogCheck
from kvorum_server.offline.report import FINDINGS_MAX, DirectoryReport, Finding, Findings
from kvorum_server.offline.row_check import RowCheck
from kvorum_server.offline.verify import main, show_entry, verify
from kvorum_server.storage.data_directory import mark_state_corrupt
from kvorum_server.storage.errors import DirectoryInUse, StateDamaged
from kvorum_server.storage.filedisk import FileDisk, ReadOnlyDisk
from kvorum_server.storage.record import EntriesAppended, HardStateChanged, ReplicaCreated
from kvorum_server.storage.recovery import RecoveredReplica
from kvorum_server.storage.rocksdb import RocksEngine
from kvorum_server.storage.rows import Table, escape, table_prefix
from kvorum_server.storage.segment import PREFIX_BYTES, write_at
from kvorum_server.types import Configuration, Entry, EntryKind, HardState
from tests.kit.memory_engine import MemoryEngine
from tests.unit.server.multigroup.manager_setup import GROUP
from tests.unit.server.offline.damaged_rows import DAMAGES, Damage
from tests.unit.server.offline.offline_setup import (
    CONFIG,
    IDENTITY,
    DiskNode,
    fingerprint,
    node_with_history,
    write_member_log,
)
from tests.unit.server.old_entries.old_leader import append_at_level


@pytest.fixture(scope="module")
def healthy(tmp_path_factory: pytest.TempPathFactory) -> Path:
    data = tmp_path_factory.mktemp("healthy")
    node_with_history(data)
    return data


@pytest.fixture
def data(healthy: Path, tmp_path: Path) -> Path:
    """Return a copy of a healthy directory that the test may corrupt."""
    copy = tmp_path / "data"
    shutil.copytree(healthy, copy)
    return copy


def checked(data: Path) -> DirectoryReport:
    """Return the report, asserting that verification changed no file."""
    before = fingerprint(data)
    report = verify(data, lambda what, done, count: None)
    assert fingerprint(data) == before
    return report


def only_finding(report: DirectoryReport) -> Finding:
    (finding,) = report.findings.kept
    return finding


def segments(data: Path) -> list[Path]:
    """Return the non-empty segments, oldest first."""
    found = sorted((data / "log").glob("*.wal"))
    return [path for path in found if path.read_bytes()[PREFIX_BYTES:].strip(b"\0")]


def writes_in(path: Path) -> list[tuple[int, int]]:
    """Return the start and end offset of each write in a segment."""
    content = path.read_bytes()
    offset, writes = PREFIX_BYTES, []
    while (write := write_at(content, int(path.stem), offset)) is not None:
        writes.append((offset, write.end))
        offset = write.end
    return writes


def flip(path: Path, offset: int) -> None:
    content = bytearray(path.read_bytes())
    content[offset] ^= 0x10
    path.write_bytes(content)


# --- Healthy directories ---


def test_healthy_directory_is_clean_and_unchanged(
    healthy: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    before = fingerprint(healthy)
    assert main(["--data", str(healthy)]) == 0
    shown = capsys.readouterr().out
    assert shown.endswith("no damage found\n")
    assert f"node      {IDENTITY:016x}, started 1 times" in shown
    assert fingerprint(healthy) == before


def test_json_report_describes_directory(healthy: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--data", str(healthy), "--output", "json"]) == 0
    report = json.loads(capsys.readouterr().out)
    assert report["clean"]
    assert report["cluster_id"] == (b"c" * 16).hex()
    assert report["segments"] >= 1
    assert report["spare_segments"] == 2
    catalog, partition = report["groups"]
    assert (catalog["group"], partition["group"]) == (0, 1)
    assert partition["applied"] == partition["log_last"]
    assert partition["commit"] <= partition["applied"]
    assert partition["voters"] == [1]
    tables = partition["rows"]
    assert {"meta", "current", "history", "event", "session"} <= set(tables)


def test_progress_is_shown_on_a_terminal_and_nowhere_else(
    healthy: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert main(["--data", str(healthy)]) == 0
    assert capsys.readouterr().err == ""
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    assert main(["--data", str(healthy)]) == 0
    assert re.search(r"log segments \[=+ *\] 1 of \d", capsys.readouterr().err)


def test_node_that_never_flushed_is_clean(tmp_path: Path) -> None:
    node = DiskNode(tmp_path)
    node.found()
    node.stop(flush=False)
    shutil.rmtree(tmp_path / "state")
    assert checked(tmp_path).is_clean


def test_a_torn_tail_is_a_note(data: Path) -> None:
    path = segments(data)[-1]
    content = path.read_bytes()
    _, end = writes_in(path)[-1]
    path.write_bytes(content[:end] + b"half" + content[end + 4 :])
    report = checked(data)
    assert report.is_clean
    (note,) = report.notes
    assert f"log/{path.name} at byte" in note
    assert "the next start truncates it" in note


def test_orphaned_rows_are_a_note(data: Path) -> None:
    engine = RocksEngine(data / "state", CONFIG)
    engine.write({table_prefix(99, Table.CURRENT) + escape(b"left"): b"over"})
    engine.close()
    report = checked(data)
    assert report.is_clean
    assert "1 rows with key prefix 99 belong to no replica" in report.notes[0]


# --- Rejected directories ---


def test_directory_of_running_node_is_rejected(data: Path) -> None:
    disk = FileDisk(data / "log")
    with pytest.raises(DirectoryInUse, match="in use by another kvorum-server"):
        verify(data, lambda what, done, count: None)
    disk.close()
    assert checked(data).is_clean


def test_a_copy_without_its_lock_file_can_be_checked(data: Path) -> None:
    (data / "log/LOCK").unlink()
    assert checked(data).is_clean
    assert ReadOnlyDisk(data / "log").names()


def test_non_data_directory_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="is not the data directory of a node: it has no log/"):
        verify(tmp_path, lambda what, done, count: None)
    (tmp_path / "log").mkdir()
    with pytest.raises(ConfigError, match="no node was ever started with this directory"):
        verify(tmp_path, lambda what, done, count: None)


# --- The log ---


def test_bit_flip_in_any_write_is_located(healthy: Path, tmp_path: Path) -> None:
    path = segments(healthy)[0]
    writes = writes_in(path)
    assert len(writes) > 2
    # The last write is the claim itself; it covers all earlier writes.
    for start, end in writes[:-1][::3]:
        copy = tmp_path / str(start)
        shutil.copytree(healthy, copy)
        flip(copy / "log" / path.name, (start + end) // 2)
        finding = only_finding(checked(copy))
        assert (finding.file, finding.offset) == (f"log/{path.name}", start)


def test_log_corruption_exits_with_code_1(data: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = segments(data)[0]
    flip(path, 5)
    assert main(["--data", str(data)]) == 1
    assert f"damage: log/{path.name} at byte 0: the file does not start" in capsys.readouterr().out


def test_a_missing_segment_is_named(tmp_path: Path) -> None:
    node = DiskNode(tmp_path, Config(segment_bytes=4096))
    node.found()
    node_names = [f"key {number}" for number in range(30)]
    for name in node_names:
        node.submit(put(name))
    node.stop()
    missing = segments(tmp_path)[1]
    missing.unlink()
    finding = only_finding(checked(tmp_path))
    assert (finding.file, finding.offset) == (f"log/{missing.name}", 0)
    assert finding.message == (
        "the segment is missing: the write-ahead log has segment files with lower and higher "
        "numbers, but not this file"
    )


def test_entries_that_do_not_parse_or_go_back_in_time_are_found(tmp_path: Path) -> None:
    members = Configuration.initial((IDENTITY,))
    garbage = Entry(1, 5, EntryKind.COMMANDS, 100, 1, b"\xff\xff")
    no_members = Entry(2, 5, EntryKind.CONFIGURATION, 100, 1, b"\xff")
    older = Entry(3, 4, EntryKind.NO_OP, 90, 1, b"")
    newer_level = Entry(4, 5, EntryKind.NO_OP, 100, 99, b"")
    write_member_log(
        tmp_path,
        [
            ReplicaCreated(GROUP, 1, 1, members),
            HardStateChanged(GROUP, 1, HardState(5, 1, 0)),
            EntriesAppended(GROUP, 1, (garbage, no_members, older, newer_level)),
        ],
        members=[IDENTITY],
    )
    report = checked(tmp_path)
    assert [finding.message.split(" of group 1 ")[1][:30] for finding in report.findings.kept] == [
        "does not parse as commands",
        "does not parse as a configurat",
        "has term 4 and log time 90, bu",
    ]
    assert all(finding.file.endswith(".wal") for finding in report.findings.kept)
    assert "entry 4 of group 1 needs feature level 99" in report.notes[0]


# --- The state ---


def test_bit_flip_in_engine_file_is_located(data: Path) -> None:
    path = max((data / "state").glob("*.sst"), key=lambda file: file.stat().st_size)
    flip(path, path.stat().st_size // 4)
    finding = only_finding(checked(data))
    assert finding.file == f"state/{path.name}"
    assert finding.offset is not None
    assert finding.offset <= path.stat().st_size // 4
    assert "checksum mismatch" in finding.message


def test_missing_state_is_detected(data: Path) -> None:
    shutil.rmtree(data / "state")
    catalog, partition = checked(data).findings.kept
    assert catalog.line().startswith(
        "state: the state is missing, but the log records a checkpoint of group 0 at"
    )
    assert partition.line().startswith(
        "state: the state is missing, but the log records a checkpoint of group 1 at"
    )


def put(name: str) -> wire.Submission:
    return wire.Submission(put=wire.Put(key=name.encode(), value=b"v" * 400))


def test_a_row_of_the_catalog_that_does_not_parse_is_found(data: Path) -> None:
    space = checked(data).groups[0].space
    engine = RocksEngine(data / "state", CONFIG)
    engine.write({table_prefix(space, Table.PLACEMENT) + bytes(4): b"\xff"})
    engine.close()
    finding = only_finding(checked(data))
    assert "group 0, row " in finding.message
    assert finding.message.endswith("does not parse as a Placement protobuf message")


def test_corruption_found_at_runtime_is_reported(data: Path) -> None:
    mark_state_corrupt(data, StateDamaged(1, 2, 3))
    finding = only_finding(checked(data))
    assert finding.file == "state/damage.txt"
    assert "the state of group 1 ends at entry 2" in finding.message


@pytest.mark.parametrize(
    ("damage", "message"), DAMAGES, ids=lambda value: getattr(value, "__name__", None)
)
def test_rows_that_contradict_each_other_are_found(
    data: Path, damage: Damage, message: str
) -> None:
    space = checked(data).groups[1].space
    engine = RocksEngine(data / "state", CONFIG)
    engine.write(damage(engine, space))
    engine.flush()
    engine.close()
    report = checked(data)
    assert any(message in finding.message for finding in report.findings.kept), report.findings.kept
    assert all("group 1, row " in finding.message for finding in report.findings.kept)


@pytest.mark.parametrize("table", [Table.CURRENT, Table.HISTORY, Table.EVENT])
def test_empty_rows_are_reported(data: Path, table: Table) -> None:
    prefix = table_prefix(checked(data).groups[1].space, table)
    engine = RocksEngine(data / "state", CONFIG)
    engine.write({key: b"" for key, _ in engine.scan(prefix, prefix + b"\xff")})
    engine.flush()
    engine.close()
    assert "group 1, row " in checked(data).findings.kept[0].message


def write_large_values(tmp_path: Path, level: int) -> None:
    node = DiskNode(tmp_path)
    node.found()
    node.submit(wire.Submission(lease_grant=wire.LeaseGrant(lease=5, ttl_ms=60_000)))
    for key, size in ((b"a", 2000), (b"b", 2000), (b"c", 2000), (b"a", 3000), (b"b", 1)):
        command = wire.Submission(put=wire.Put(key=key, value=bytes(size), lease=5))
        append_at_level(node.manager.replicas[GROUP], level, command)
    node.submit(wire.Submission(lease_keep_alive={"leases": [5]}))
    node.stop()


@pytest.mark.parametrize(("level", "table", "rows"), [(5, "large", 2), (FEATURE_LEVEL, "value", 4)])
def test_leased_large_values_are_clean(tmp_path: Path, level: int, table: str, rows: int) -> None:
    write_large_values(tmp_path, level)
    report = checked(tmp_path)
    assert not report.findings.kept
    assert report.groups[1].rows[table] == rows


@pytest.mark.parametrize(
    ("table", "messages"),
    [
        (Table.VALUE, ["b'a' at revision 2 is missing", "b'c' at revision 4 is missing"]),
        (Table.HISTORY, ["belongs to no version"]),
        (Table.EVENT, ["event of key b'a' at revision 2", "last modified at revision 4"]),
    ],
)
def test_lost_rows_of_large_values_are_reported(tmp_path: Path, table: Table, messages) -> None:
    write_large_values(tmp_path, FEATURE_LEVEL)
    prefix = table_prefix(checked(tmp_path).groups[1].space, table)
    engine = RocksEngine(tmp_path / "state", CONFIG)
    engine.write(dict.fromkeys(key for key, _ in engine.scan(prefix, prefix + b"\xff")))
    engine.flush()
    engine.close()
    found = "".join(finding.message for finding in checked(tmp_path).findings.kept)
    assert all(message in found for message in messages), found


def test_replica_that_applied_nothing_is_clean_without_rows() -> None:
    findings = Findings()
    check = LogCheck(findings, [])
    assert not check.used_segments
    engine = MemoryEngine()
    members = Configuration.initial((IDENTITY,))
    replica = RecoveredReplica(1, 1, 5, HardState(), (0, 0), 0, members, [], 0)
    rows = RowCheck(engine, replica, findings)
    rows.run(lambda done: None)
    assert (rows.meta, dict(rows.counts), findings.count) == (None, {}, 0)


def test_a_report_keeps_the_first_findings_and_counts_all() -> None:
    report = DirectoryReport("data")
    for number in range(FINDINGS_MAX + 7):
        report.findings.add("state", None, f"row {number}")
    shown = report.as_text()
    assert "damage: state: row 99\ndamage: and 7 more" in shown
    assert shown.endswith("docs/operate/repair.md.\ndamaged: 107 findings")


# --- One entry ---


def test_an_entry_is_shown_with_its_commands(
    healthy: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    last = checked(healthy).groups[1].log_last
    assert main(["--data", str(healthy), "--entry", f"1:{last}"]) == 0
    shown = capsys.readouterr().out.splitlines()
    assert shown[:2] == ["group     1", f"index     {last}"]
    assert "kind      commands" in shown
    assert shown[-2:] == [
        'command   0: put { key: "a" value: "1" }',
        'command   1: put { key: "b" value: "2" }',
    ]


def test_entry_not_in_log_is_rejected(healthy: Path) -> None:
    with pytest.raises(
        ConfigError, match=r"no entry 9999 of group 1; available entries: \d+ to \d+"
    ):
        show_entry(healthy, 1, 9999)
    with pytest.raises(ConfigError, match="no entry 1 of group 7; available entries: none"):
        show_entry(healthy, 7, 1)
