"""When a node is ready, and what it says when it is not."""

from kvorum_server.http.probes import Check, report
from kvorum_server.node.health import FAILOVERS, Health
from tests.unit.server.multigroup.manager_setup import CONFIG, GROUP, Machine, trio

ELECTION_SECONDS = CONFIG.election_ticks_max * CONFIG.tick_ms / 1000
GRACE_SECONDS = FAILOVERS * ELECTION_SECONDS


def failing(health: Health) -> list[str]:
    return [check.name for check in health.checks() if check.failure]


def test_a_node_is_ready_once_it_has_a_leader_and_through_a_change_of_leaders() -> None:
    cluster = trio()
    second = cluster.machines[1]
    health = Health(second.manager, lambda: False)
    assert failing(health) == ["leader"], "nobody has looked yet"
    assert health.look(100.0)
    for replica in second.manager.replicas.values():
        replica.consensus.leader = 1  # as one without a vote, which never campaigns
        replica.consensus.elapsed = CONFIG.election_ticks_max + 1
    assert health.look(100.0 + ELECTION_SECONDS)
    assert not health.look(101.0 + GRACE_SECONDS)
    assert failing(health) == ["leader"]


def test_a_full_disk_a_lost_state_and_a_stop_are_told() -> None:
    cluster = trio()
    machine = cluster.machines[1]
    health = Health(machine.manager, lambda: False)
    health.look(0.0)
    machine.free_bytes = 0
    machine.tick()
    assert failing(health) == ["disk"]
    machine.free_bytes = 1 << 40
    machine.tick()
    machine.manager.replicas[GROUP].consensus.lose_state()
    machine.manager.stopping = True
    assert failing(health) == ["state", "running"]


def test_a_newcomer_waits_for_its_state() -> None:
    machine = trio().machines[1]
    health = Health(machine.manager, lambda: False)
    assert health.look(0.0)
    machine.manager.replicas[GROUP].applied = (0, 0)
    (state,) = (check for check in health.checks() if check.failure)
    assert (state.name, state.failure) == ("state", f"group {GROUP} waits for its state")


def test_a_node_without_a_cluster_says_what_it_waits_for() -> None:
    manager = Machine(1).manager
    assert "other initial nodes" in Health(manager, lambda: False).checks()[0].failure
    assert "let in" in Health(manager, lambda: True).checks()[0].failure


def test_programs_get_a_status_and_people_a_reason() -> None:
    checks = [Check("member"), Check("disk", "is full")]
    assert report("readyz", checks, verbose=False) == (503, "[-] disk: is full\nreadyz failed\n")
    assert report("readyz", checks[:1], verbose=False) == (200, "ok\n")
