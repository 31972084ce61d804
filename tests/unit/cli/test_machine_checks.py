"""Tests for the machine checks of a node and of ``kvorum doctor``."""

import os
from pathlib import Path

from kvorum_cli.local.machine import findings, sync_times_ms
from kvorum_server.node.clock_steps import ClockSteps
from kvorum_server.transport.open_files import open_files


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


def test_open_files_are_counted() -> None:
    before, limit = open_files()
    descriptor = os.open("/", os.O_RDONLY)
    after, _ = open_files()
    os.close(descriptor)
    assert limit > 0
    assert after in (0, before + 1)
