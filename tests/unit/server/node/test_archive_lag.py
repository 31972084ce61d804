"""How the catalog stores the progress of continuous backup, and the lag that a node reports."""

import math

import pytest

from kvorum_proto.cluster_pb2 import StatusResponse
from kvorum_proto.command_pb2 import RecordArchive, Submission
from kvorum_proto.levels import ARCHIVE_LEVEL
from kvorum_server.auth.auditor import Auditor
from kvorum_server.auth.permission_checks import authorize_catalog_command
from kvorum_server.clients.hello import HelloCache
from kvorum_server.events import Proposed
from kvorum_server.node.status import add_archive_lag
from kvorum_server.types import CATALOG_GROUP
from tests.unit.server.auth.test_auth import permissions
from tests.unit.server.multigroup.manager_setup import CLIENT, CONFIG, Machine, encoded
from tests.unit.server.node.test_last_backups import NOW, YEAR, catalog_of, node_at


def report(at: float, interval: float = 10) -> Submission:
    record = RecordArchive(time_us=int(at * 1e6), interval_seconds=interval)
    return Submission(record_archive=record)


def send(machine: Machine, command: Submission) -> int:
    ids = machine.request()
    machine.turn(Proposed(CLIENT, CATALOG_GROUP, ids, encoded(command)))
    machine.tick(1)
    catalog_of(machine).check_invariants()
    return ids[0]


def lag_of(machine: Machine) -> float | None:
    status = StatusResponse(wall_time=NOW)
    add_archive_lag(status, machine.manager)
    return status.archive_lag_seconds if status.HasField("archive_lag_seconds") else None


def test_report_survives_restart_until_it_is_deleted() -> None:
    machine = node_at(ARCHIVE_LEVEL)
    assert lag_of(machine) is None
    send(machine, report(NOW - 500))
    machine.start()
    machine.tick(CONFIG.election_ticks_max + 1)
    assert lag_of(machine) == 500
    send(machine, report(0, 0))
    assert lag_of(machine) is None


def test_report_from_the_future_ages_and_is_replaced() -> None:
    machine = node_at(ARCHIVE_LEVEL)
    send(machine, report(NOW + YEAR))
    machine.tick(20_000 // CONFIG.tick_ms)
    assert lag_of(machine) == pytest.approx(20, abs=1)
    send(machine, report(NOW - 7))
    assert lag_of(machine) == 7


def test_report_changes_neither_routing_nor_accounts() -> None:
    machine = node_at(ARCHIVE_LEVEL)
    cache = HelloCache(machine.manager, "n1", 1000)
    before = cache.hello.table.version, catalog_of(machine).accounts.version
    send(machine, report(NOW))
    cache.refresh()
    assert (cache.hello.table.version, catalog_of(machine).accounts.version) == before


def test_report_below_level_7_is_rejected() -> None:
    machine = node_at(ARCHIVE_LEVEL - 1)
    assert "'kvorum cluster level 7'" in machine.error(send(machine, report(NOW))).message
    assert lag_of(machine) is None


@pytest.mark.parametrize("interval", [0, -1, math.inf, math.nan])
def test_report_with_invalid_interval_is_rejected(interval: float) -> None:
    machine = node_at(ARCHIVE_LEVEL)
    assert "must be positive" in machine.error(send(machine, report(NOW, interval))).message


def test_report_requires_the_backup_capability() -> None:
    assert authorize_catalog_command(permissions("", "", "backup"), report(NOW)) is None
    assert authorize_catalog_command(permissions("", "", "members", "users"), report(NOW))


def test_only_the_deletion_of_a_report_is_audited() -> None:
    auditor = Auditor((), is_on=True)
    auditor.answered(CLIENT, CATALOG_GROUP, [report(NOW)], [b""])
    assert auditor.take() == []
    auditor.answered(CLIENT, CATALOG_GROUP, [report(0)], [b""])
    assert [record.what for record in auditor.take()] == ["record_archive"]
