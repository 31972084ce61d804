"""Readiness checks and their failure reasons."""

from kvorum_server.http.probes import Check, report
from kvorum_server.node.health import FAILOVERS, Health
from tests.unit.server.multigroup.manager_setup import CONFIG, GROUP, Machine, trio

ELECTION_SECONDS = CONFIG.election_ticks_max * CONFIG.tick_ms / 1000
GRACE_SECONDS = FAILOVERS * ELECTION_SECONDS


def failing(health: Health) -> list[str]:
    return [check.name for check in health.checks() if check.failure]


def test_node_with_leader_stays_ready_during_failover() -> None:
    cluster = trio()
    second = cluster.machines[1]
    health = Health(second.manager, lambda: False)
    assert failing(health) == ["leader"], "no check has run yet"
    assert health.update(100.0)
    for replica in second.manager.replicas.values():
        replica.consensus.leader = 1  # like a learner, which never campaigns
        replica.consensus.elapsed = CONFIG.election_ticks_max + 1
    assert health.update(100.0 + ELECTION_SECONDS)
    assert not health.update(101.0 + GRACE_SECONDS)
    assert failing(health) == ["leader"]


def test_full_disk_lost_state_and_shutdown_fail_readiness() -> None:
    cluster = trio()
    machine = cluster.machines[1]
    health = Health(machine.manager, lambda: False)
    health.update(0.0)
    machine.free_bytes = 0
    machine.tick()
    assert failing(health) == ["disk"]
    machine.free_bytes = 1 << 40
    machine.tick()
    machine.manager.replicas[GROUP].consensus.lose_state()
    machine.manager.stopping = True
    assert failing(health) == ["state", "running"]


def test_new_replica_without_state_is_not_ready() -> None:
    machine = trio().machines[1]
    health = Health(machine.manager, lambda: False)
    assert health.update(0.0)
    machine.manager.replicas[GROUP].applied = (0, 0)
    (state,) = (check for check in health.checks() if check.failure)
    assert (state.name, state.failure) == ("state", f"group {GROUP} has not received its data yet")


def test_node_without_cluster_reports_reason() -> None:
    manager = Machine(1).manager
    assert "other initial nodes" in Health(manager, lambda: False).checks()[0].failure
    assert "kvorum member add" in Health(manager, lambda: True).checks()[0].failure


def test_report_has_status_code_and_reason() -> None:
    checks = [Check("member"), Check("disk", "is full")]
    assert report("readyz", checks, verbose=False) == (503, "[-] disk: is full\nreadyz failed\n")
    assert report("readyz", checks[:1], verbose=False) == (200, "ok\n")
