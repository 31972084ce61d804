"""Tests for how the time of each partition's last backup is stored and reported.

The node that serves a backup writes the time to ``backups.json``. The time is also replicated to
all nodes.
"""

import math
from pathlib import Path

import pytest

from kvorum_proto.command_pb2 import INVALID_REQUEST, RecordBackup, Submission
from kvorum_server.events import Proposed
from kvorum_server.multigroup.membership import REPORT_TICKS
from kvorum_server.node.backup_times import CORRECTION_SECONDS
from kvorum_server.node.last_backups import BACKUPS_FILE, LastBackups
from kvorum_server.types import CATALOG_GROUP
from tests.unit.server.multigroup.manager_setup import (
    CLIENT,
    CONFIG,
    GROUP,
    Machine,
    encoded,
)
from tests.unit.server.node.backup_times_setup import NOW, YEAR, catalog_of, settled_node


def send(machine: Machine, *records: RecordBackup) -> None:
    machine.manager.record_backups(records)
    machine.tick(REPORT_TICKS + 1)


def test_file_survives_restart_and_corrupt_file_is_ignored(tmp_path: Path) -> None:
    LastBackups(tmp_path).note(1, 1234.5)
    backups = LastBackups(tmp_path)
    backups.note(2, 99.0)
    assert LastBackups(tmp_path).of == {1: 1234.5, 2: 99.0}
    for damage in ("", "[]", '{"x": 1}', '{"1": null}'):
        (tmp_path / BACKUPS_FILE).write_text(damage)
        assert LastBackups(tmp_path).of == {}
    LastBackups(tmp_path / "missing").note(1, 1.0)


def test_recorded_backup_is_known_without_the_file_after_a_restart(tmp_path: Path) -> None:
    machine, backups = settled_node(), LastBackups(tmp_path)
    backups.note(GROUP, NOW)
    send(machine, *backups.unrecorded(catalog_of(machine), NOW))
    assert backups.unrecorded(catalog_of(machine), NOW) == []
    machine.start()
    machine.tick(CONFIG.election_ticks_max + 1)
    assert LastBackups(tmp_path / "other").latest(GROUP, catalog_of(machine), NOW) == NOW


def test_earlier_and_invalid_records_change_nothing() -> None:
    machine = settled_node()
    send(
        machine,
        RecordBackup(group=GROUP, at=NOW),
        RecordBackup(group=GROUP, at=NOW - 1),
        RecordBackup(group=GROUP, at=math.inf),
        RecordBackup(group=GROUP, at=math.nan, replaces=NOW),
        RecordBackup(group=GROUP + 1, at=NOW),
    )
    assert catalog_of(machine).backups == {GROUP: NOW}


@pytest.mark.parametrize("content", ['{"1": NaN}', '{"1": 1e30}', '{"1": -5}', '{"-1": 5}'])
def test_implausible_file_is_neither_reported_nor_sent(content: str, tmp_path: Path) -> None:
    (tmp_path / BACKUPS_FILE).write_text(content)
    backups, catalog = LastBackups(tmp_path), catalog_of(settled_node())
    assert backups.latest(GROUP, catalog, NOW) == 0
    assert backups.unrecorded(catalog, NOW) == []


def test_time_from_a_wrong_clock_is_ignored_and_replaced_by_the_next_backup(tmp_path: Path) -> None:
    machine, backups = settled_node(), LastBackups(tmp_path)
    send(machine, RecordBackup(group=GROUP, at=NOW + YEAR))
    catalog = catalog_of(machine)
    assert backups.latest(GROUP, catalog, NOW) == 0
    backups.note(GROUP, NOW)
    assert backups.unrecorded(catalog, NOW + CORRECTION_SECONDS + 1) == []
    send(machine, *backups.unrecorded(catalog, NOW))
    assert catalog.backups == {GROUP: NOW}


def test_record_from_a_client_is_rejected() -> None:
    machine = settled_node()
    ids = machine.request()
    command = Submission(record_backup=RecordBackup(group=GROUP, at=NOW))
    machine.turn(Proposed(CLIENT, CATALOG_GROUP, ids, encoded(command)))
    assert machine.error(ids[0]).code == INVALID_REQUEST
