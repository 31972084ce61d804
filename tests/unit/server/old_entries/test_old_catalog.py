"""Catalogs below ``OLDEST_LEVEL``: the results of their logs, and how nodes raise them."""

import json

import pytest

from kvorum_proto import command_pb2 as wire
from kvorum_proto.backup_pb2 import BackupUsers
from kvorum_proto.levels import OLDEST_LEVEL
from kvorum_proto.peer_pb2 import Bootstrap
from kvorum_server.events import Bootstrapped, PeerConnected, Proposed
from kvorum_server.old_entries.catalog import RAISING, catalog_class
from kvorum_server.placement.catalog import CatalogMachine
from kvorum_server.types import CATALOG_GROUP
from tests.unit.server.multigroup.manager_setup import (
    CLIENT,
    CONFIG,
    Machine,
    Trio,
    bootstrap_record,
    encoded,
)
from tests.unit.server.old_entries.old_catalog_logs import ENTRIES, RECORDED, SEEDS, digest_of
from tests.unit.server.placement.catalog_setup import Catalog

PARTS = 8


@pytest.mark.parametrize("part", range(PARTS))
@pytest.mark.parametrize("restart_every", [ENTRIES, 7], ids=["running", "restarted"])
@pytest.mark.parametrize("highest", SEEDS)
def test_random_logs_give_the_recorded_results_and_rows(
    part: int, restart_every: int, highest: int
) -> None:
    recorded = json.loads(RECORDED.read_text())[str(highest)]
    for seed in range(part, SEEDS[highest], PARTS):
        digest = digest_of(seed, highest, catalog_class, restart_every)
        assert digest == recorded[seed], f"seed {seed}"


def old_record(level: int, nodes: int = 3) -> Bootstrap:
    bootstrap = bootstrap_record([11 * number for number in range(1, nodes + 1)])
    bootstrap.level = level
    return bootstrap


def catalog_of(machine: Machine) -> CatalogMachine:
    catalog = machine.manager.directory.catalog
    assert catalog is not None
    return catalog


@pytest.mark.parametrize("level", range(OLDEST_LEVEL))
def test_old_catalog_with_a_dead_member_is_raised_and_removes_it(level: int) -> None:
    cluster = Trio()
    cluster.machines = [Machine(11), Machine(22), Machine(33)]
    leader, follower, dead = cluster.machines
    cluster.cut_off = {dead.identity}
    leader.turn(Bootstrapped(old_record(level)), PeerConnected(follower.identity))
    follower.turn(Bootstrapped(old_record(level)), PeerConnected(leader.identity))
    assert leader.manager.directory.level == OLDEST_LEVEL
    cluster.settle()
    cluster.elect(leader)
    cluster.tick(CONFIG.election_ticks_min)
    assert catalog_of(leader).level == catalog_of(follower).level == OLDEST_LEVEL
    removal = encoded(wire.Submission(remove_member={"name": "n3"}))
    leader.turn(Proposed(CLIENT, CATALOG_GROUP, leader.request(), removal))
    cluster.tick(100)
    assert [member.name for member in catalog_of(follower).members()] == ["n1", "n2"]


def run_maintenance(catalog: Catalog) -> None:
    while commands := catalog.machine.maintenance(0):
        assert catalog.do(commands[0]).HasField("done")


def test_commands_are_rejected_as_busy_until_the_level_is_raised() -> None:
    catalog, command = Catalog(old_record(1)), wire.Submission(add_user={"name": "ann"})
    assert catalog.machine.admit(command) == RAISING
    assert catalog.names() == ["n1", "n2", "n3"]
    run_maintenance(catalog)
    assert catalog.machine.admit(command) is None
    assert catalog.do(command).HasField("done")
    catalog.restart(old_record(1))
    assert type(catalog.machine) is CatalogMachine


def test_raise_waits_for_a_leaving_member_whose_name_was_taken() -> None:
    catalog = Catalog(old_record(1))
    catalog.do(wire.Submission(replace_member={"name": "n3", "new_name": "n3", "address": "a:1"}))
    catalog.do(wire.Submission(join_member={"identity": 44, "name": "n3", "supported_level": 1}))
    assert not catalog.machine.maintenance(0)
    for index, group in enumerate((1, CATALOG_GROUP), 1):
        version = catalog.machine.placement(group).version
        report = wire.GroupReport(group=group, index=index, version=version, voters=[11, 22, 44])
        command = wire.Submission(report_group={"report": report})
        assert catalog.machine.admit(command) is None
        catalog.do(command)
    run_maintenance(catalog)
    assert catalog.machine.level == OLDEST_LEVEL


@pytest.mark.parametrize("kind", ["user", "role"])
def test_name_with_a_colon_is_rejected_until_the_level_is_raised(kind: str) -> None:
    catalog, command = Catalog(old_record(8)), wire.Submission(**{f"add_{kind}": {"name": "a:b"}})
    assert "a name with a colon is unavailable until" in catalog.do(command).error.message
    run_maintenance(catalog)
    assert catalog.do(command).HasField("done")


def test_raise_gives_a_catalog_with_seven_replicas_seven_voters() -> None:
    catalog = Catalog(old_record(5, nodes=7))
    assert sum(seat.voter for seat in catalog.machine.placement(CATALOG_GROUP).seats) == 5
    run_maintenance(catalog)
    assert sum(seat.voter for seat in catalog.machine.placement(CATALOG_GROUP).seats) == 7


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("version", [2, 50], ids=["repeats", "falls"])
def test_old_password_change_after_a_restore_replaces_the_key(version: int, restarts: bool) -> None:
    bootstrap = old_record(4)
    user = wire.User(name="dan", number=1, password_version=version)
    bootstrap.users.CopyFrom(BackupUsers(users=[user], last_number=1))
    catalog = Catalog(bootstrap)
    new_key = wire.Submission(set_token_key={"key": b"k" * 32})
    pending = []
    for command in (new_key, wire.Submission(set_password={"name": "dan"}), new_key):
        catalog.do(command)
        if restarts:
            catalog.restart(bootstrap)
        pending.append(catalog.machine.needs_token_key)
    assert pending == [False, True, False]
    assert not catalog.machine.accounts.retired_keys, "open connections must end too"
