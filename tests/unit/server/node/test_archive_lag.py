"""How the catalog stores the progress of continuous backup, and the lag that a node reports."""

import math

import pytest

from kvorum_proto.cluster_pb2 import StatusResponse
from kvorum_proto.command_pb2 import RecordArchive, Submission
from kvorum_server.api.native.hello import HelloCache
from kvorum_server.auth.auditor import Auditor
from kvorum_server.auth.permission_checks import authorize_catalog_command
from kvorum_server.events import Proposed
from kvorum_server.node.status import add_archives
from kvorum_server.placement.archive_reports import ARCHIVES_MAX, REPORT_BYTES_MAX
from kvorum_server.types import CATALOG_GROUP
from tests.unit.server.auth.permissions_setup import permissions
from tests.unit.server.multigroup.manager_setup import CLIENT, CONFIG, Machine, encoded
from tests.unit.server.node.backup_times_setup import NOW, YEAR, catalog_of, settled_node


def report(at: float, interval: float = 10, **fields: object) -> Submission:
    record = RecordArchive(time_us=int(at * 1e6), interval_seconds=interval, **fields)
    return Submission(record_archive=record)


def send(machine: Machine, command: Submission) -> int:
    ids = machine.request()
    machine.turn(Proposed(CLIENT, CATALOG_GROUP, ids, encoded(command)))
    machine.tick(1)
    catalog_of(machine).check_invariants()
    return ids[0]


def status_of(machine: Machine) -> StatusResponse:
    status = StatusResponse(wall_time=NOW)
    add_archives(status, machine.manager)
    return status


def lags_of(machine: Machine) -> dict[str, int]:
    return {one.location: round(one.lag_seconds) for one in status_of(machine).archives}


def lag_of(machine: Machine) -> float | None:
    status = status_of(machine)
    return status.archive_lag_seconds if status.HasField("archive_lag_seconds") else None


def test_report_survives_restart_until_it_is_deleted() -> None:
    machine = settled_node()
    assert lag_of(machine) is None
    send(machine, report(NOW - 500))
    machine.start()
    machine.tick(CONFIG.election_ticks_max + 1)
    assert lag_of(machine) == 500
    send(machine, report(0, 0))
    assert lag_of(machine) is None


def test_report_from_the_future_ages_and_is_replaced() -> None:
    machine = settled_node()
    send(machine, report(NOW + YEAR))
    machine.tick(20_000 // CONFIG.tick_ms)
    assert lag_of(machine) == pytest.approx(20, abs=1)
    send(machine, report(NOW - 7))
    assert lag_of(machine) == 7


def test_report_changes_neither_routing_nor_accounts() -> None:
    machine = settled_node()
    cache = HelloCache(machine.manager, "n1", 1000)
    before = cache.hello.table.version, catalog_of(machine).accounts.version
    send(machine, report(NOW))
    cache.refresh()
    assert (cache.hello.table.version, catalog_of(machine).accounts.version) == before


@pytest.mark.parametrize("interval", [0, -1, math.inf, math.nan])
def test_report_with_invalid_interval_is_rejected(interval: float) -> None:
    machine = settled_node()
    assert "must be positive" in machine.error(send(machine, report(NOW, interval))).message


def test_report_requires_the_backup_capability() -> None:
    assert authorize_catalog_command(permissions("", "", "backup"), report(NOW)) is None
    assert authorize_catalog_command(permissions("", "", "members", "users"), report(NOW))


def test_only_the_deletion_of_a_report_is_audited() -> None:
    auditor = Auditor((), is_on=True)
    auditor.answered(CLIENT, CATALOG_GROUP, [report(NOW)], [b""])
    assert not auditor.take()
    auditor.answered(CLIENT, CATALOG_GROUP, [report(0)], [b""])
    assert [record.what for record in auditor.take()] == ["record_archive"]


def test_each_archive_keeps_its_report_until_it_is_deleted() -> None:
    machine = settled_node()
    send(machine, report(NOW - 500, location="/a"))
    send(machine, report(NOW - 600, 300, location="/b"))
    send(machine, report(NOW - 100, location="/c"))
    machine.start()
    machine.tick(CONFIG.election_ticks_max + 1)
    assert (lags_of(machine), lag_of(machine)) == ({"/a": 500, "/b": 600, "/c": 100}, 500)
    assert "(/a, /b, /c)" in machine.error(send(machine, report(0, location="/d"))).message
    send(machine, report(0, location="/a"))
    assert lags_of(machine) == {"/b": 600, "/c": 100}
    send(machine, report(0))
    assert lags_of(machine) == {}


def test_unnamed_report_is_replaced_only_by_a_new_archive() -> None:
    machine = settled_node()
    send(machine, report(NOW - 500))
    send(machine, report(NOW - 100, location="/a"))
    assert lags_of(machine) == {"/a": 100}
    send(machine, report(NOW - 500))
    send(machine, report(NOW - 100, location="/a"))
    assert lags_of(machine) == {"": 500, "/a": 100}


def test_damage_and_gap_are_kept_for_the_retention() -> None:
    def findings_after(seconds: int, **fields: object) -> tuple[str, float]:
        send(machine, report(NOW + seconds, location="/a", keep_us=100_000_000, **fields))
        (archive,) = status_of(machine).archives
        return archive.damage, archive.gap_end

    machine, now_us = settled_node(), int(NOW * 1e6)
    assert findings_after(0, damage="lost", damage_us=now_us) == ("lost", 0)
    assert findings_after(10, gap_end_us=now_us + 10_000_000) == ("lost", NOW + 10)
    assert findings_after(99) == ("lost", NOW + 10)
    assert findings_after(101) == ("", NOW + 10)
    assert findings_after(111) == ("", 0)


def test_reports_are_limited_in_number_and_size() -> None:
    machine = settled_node()
    for number in (*range(ARCHIVES_MAX), 0, ARCHIVES_MAX):
        send(machine, report(NOW, location=f"/{number}"))
    assert set(lags_of(machine)) == {f"/{n}" for n in range(ARCHIVES_MAX + 1) if n != 1}
    too_large = report(NOW, location="x" * REPORT_BYTES_MAX)
    assert "the limit is" in machine.error(send(machine, too_large)).message
