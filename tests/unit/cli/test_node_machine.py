"""Tests for the machine checks of a node and of ``kvorum doctor``."""

import os
from pathlib import Path

from kvorum_cli.local.machine import findings, sync_times_ms
from kvorum_server.node.machine import BACKUPS_FILE, ClockSteps, LastBackups, open_files


def test_sync_measurement_leaves_no_files(tmp_path: Path) -> None:
    times = sync_times_ms(tmp_path)
    assert times == sorted(times)
    assert times[0] > 0
    assert list(tmp_path.iterdir()) == []


def test_unwritable_directory_is_critical(tmp_path: Path) -> None:
    missing = tmp_path / "missing"
    severity, text, remedy = next(findings(missing))
    assert (severity, remedy) == ("critical", "choose another --data")
    assert str(missing) in text


def test_clock_drift_is_not_counted_as_step() -> None:
    steps = ClockSteps(1000.0, 0.0)
    assert steps.check(1001.1, 1.0) == 0.0
    assert round(steps.check(400.0, 2.0)) == -602
    assert steps.check(401.0, 3.0) == 0.0
    assert steps.count == 1


def test_last_backup_survives_restart_and_corrupt_file_is_ignored(tmp_path: Path) -> None:
    LastBackups(tmp_path).note(1, 1234.5)
    backups = LastBackups(tmp_path)
    backups.note(2, 99.0)
    assert LastBackups(tmp_path).of == {1: 1234.5, 2: 99.0}
    for damage in ("", "[]", '{"x": 1}', '{"1": null}'):
        (tmp_path / BACKUPS_FILE).write_text(damage)
        assert LastBackups(tmp_path).of == {}
    LastBackups(tmp_path / "missing").note(1, 1.0)


def test_open_files_are_counted() -> None:
    before, limit = open_files()
    descriptor = os.open("/", os.O_RDONLY)
    after, _ = open_files()
    os.close(descriptor)
    assert limit > 0
    assert after in (0, before + 1)
