"""Tests of the queue limit checker, using correct replicas and lowered limits."""

from dataclasses import replace

import pytest

from kvorum_server.config.options import Config
from tests.simulator.checks.checkers import Violation
from tests.simulator.checks.limits import check_limits, queues
from tests.unit.server.multigroup.manager_setup import CONFIG, GROUP, Machine, alone, get, put, trio


def check(machine: Machine, config: Config) -> None:
    check_limits("n1", machine.manager.replicas[GROUP], config)


def busy() -> Machine:
    """Return a leader with commands that wait for its disk and reads that wait for a quorum."""
    leader = trio().machines[0]
    for number in range(100):
        leader.propose(put(b"%d" % number))
        leader.ask(get(b"k"))
    check(leader, CONFIG)
    return leader


def test_too_many_pending_commands_are_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.simulator.checks.limits.FOLLOW_UPS_MAX", 1)
    with pytest.raises(Violation, match="n1, group 1: 100 pending commands; the limit is 51"):
        check(busy(), replace(CONFIG, pending_commands_max=50))


def test_too_many_waiting_queries_are_detected() -> None:
    with pytest.raises(Violation, match="100 waiting queries; the limit is 95"):
        check(busy(), replace(CONFIG, pending_commands_max=95))


def test_oversized_log_is_detected() -> None:
    machine = alone()
    for number in range(200):
        machine.propose(put(b"%d" % number))
        machine.settle()
    check(machine, CONFIG)
    with pytest.raises(Violation, match="bytes of uncompacted log"):
        check(machine, replace(CONFIG, log_bytes_max=1, append_bytes_max=1))


def test_every_queue_has_a_name_and_a_limit() -> None:
    found = {name: limit for name, _, limit in queues(alone().manager.replicas[GROUP], CONFIG)}
    assert set(found) == {
        "pending commands",
        "waiting queries",
        "sessions",
        "leases",
        "snapshot chunks in flight",
        "bytes of uncompacted log",
    }
    assert all(limit > 0 for limit in found.values())
