"""Readiness checks and their failure reasons."""

import dataclasses

import pytest

from kvorum_server.events import PeerConnected, Received
from kvorum_server.monitoring.probes import Check, report
from kvorum_server.node.health import BEHIND_SECONDS, FAILOVERS, LEADERLESS_SECONDS, Health
from kvorum_server.types import AppendRequest
from tests.unit.server.multigroup.manager_setup import (
    CONFIG,
    GROUP,
    Machine,
    Sent,
    Trio,
    get,
    put,
    trio,
)

ELECTION_SECONDS = CONFIG.election_ticks_max * CONFIG.tick_ms / 1000
GRACE_SECONDS = FAILOVERS * ELECTION_SECONDS
CONFIRMATION_TICKS = 3 * CONFIG.heartbeat_ticks
"""A follower of an idle group needs three heartbeats to learn that it is up to date."""
BEHIND = f"group {GROUP} has not caught up with its leader yet"


def failing(health: Health) -> list[str]:
    return [check.name for check in health.checks() if check.failure]


def failures(health: Health) -> list[str]:
    return [check.failure for check in health.checks() if check.failure]


def run(cluster: Trio, machine: Machine, health: Health, seconds: float) -> list[bool]:
    """Advance the cluster by `seconds`, and return the readiness of `machine` after each tick."""
    results = []
    for _ in range(round(seconds * 1000 / CONFIG.tick_ms)):
        cluster.tick()
        results.append(health.update(machine.now / 1000))
    return results


def withhold_entries(cluster: Trio, machine: Machine) -> None:
    """Drop the log entries that are sent to `machine`, and commit a write without it."""

    def without_entries(sent: list[Sent]) -> list[Sent]:
        return [
            (source, target, envelope)
            for source, target, envelope in sent
            if target != machine.identity
            or not (isinstance(envelope.message, AppendRequest) and envelope.message.entries)
        ]

    cluster.message_filter = without_entries
    cluster.machines[0].propose(put(b"missed"))
    cluster.tick(4)


def restart(cluster: Trio, machine: Machine) -> Health:
    machine.start()
    others = (one for one in cluster.machines if one is not machine)
    machine.turn(*(PeerConnected(one.identity) for one in others))
    return Health(machine.manager, str)


def test_restarted_node_is_ready_only_after_catching_up() -> None:
    cluster = trio()
    machine = cluster.machines[2]
    cluster.tick(CONFIG.election_ticks_max)  # until the catalog has its first entries
    cluster.machines[0].propose(put(b"received"))
    cluster.tick(2)
    withhold_entries(cluster, machine)
    health = restart(cluster, machine)
    assert not any(run(cluster, machine, health, 1))
    assert failures(health) == [BEHIND]
    assert not health.update(machine.now / 1000 + 2 * LEADERLESS_SECONDS)
    cluster.message_filter = list
    assert run(cluster, machine, health, 1)[-1]
    assert machine.value(b"missed") == b"v"


@pytest.mark.slow
def test_restarted_node_of_idle_cluster_becomes_ready() -> None:
    cluster = trio()
    machine = cluster.machines[2]
    assert run(cluster, machine, restart(cluster, machine), 1)[-1]


@pytest.mark.slow
def test_node_that_was_isolated_must_catch_up_again() -> None:
    cluster = trio()
    machine = cluster.machines[2]
    health = Health(machine.manager, str)
    assert run(cluster, machine, health, 0.5)[-1]
    cluster.message_filter = lambda sent: [one for one in sent if one[1] != machine.identity]
    run(cluster, machine, health, 2 * ELECTION_SECONDS + GRACE_SECONDS)
    assert failing(health) == ["leader"]
    withhold_entries(cluster, machine)
    assert not any(run(cluster, machine, health, 0.5))
    assert failures(health) == [BEHIND]


@pytest.mark.slow
def test_ready_node_fails_readiness_only_after_lagging_for_long() -> None:
    cluster = trio()
    machine = cluster.machines[2]
    health = Health(machine.manager, str)
    assert run(cluster, machine, health, 0.5)[-1]
    withhold_entries(cluster, machine)
    assert all(run(cluster, machine, health, 2 * GRACE_SECONDS))
    assert not health.update(machine.now / 1000 + BEHIND_SECONDS)
    assert failures(health) == [BEHIND]


@pytest.mark.slow
def test_follower_that_is_always_slightly_behind_becomes_and_stays_ready() -> None:
    """Its messages arrive one tick late, while the leader commits and reads in every tick."""
    cluster = trio()
    leader, _, machine = cluster.machines
    health = restart(cluster, machine)
    delayed: list[Sent] = []

    def delay(sent: list[Sent]) -> list[Sent]:
        delayed.extend(one for one in sent if one[1] == machine.identity)
        return [one for one in sent if one[1] != machine.identity]

    cluster.message_filter = delay
    results = []
    for _ in range(40):
        arriving, delayed[:] = delayed[:], []
        for source, _, envelope in arriving:
            machine.turn(Received(source.identity, (envelope,)))
        leader.propose(put(b"key"))
        cluster.settle()
        leader.ask(get(b"key"))
        cluster.settle()
        results += run(cluster, machine, health, CONFIG.tick_ms / 1000)
        assert machine.replica.applied < leader.replica.applied
    assert all(results[10:])


@pytest.mark.slow
def test_partition_without_leader_delays_readiness_for_a_limited_time() -> None:
    cluster = Trio(partitions=2)
    cluster.tick(2 * CONFIG.election_ticks_max)
    machine = next(one for one in cluster.machines if not one.is_leader())
    serving = Health(machine.manager, str)
    assert run(cluster, machine, serving, 0.5)[-1]
    cluster.message_filter = lambda sent: [one for one in sent if one[2].group != GROUP]
    assert all(run(cluster, machine, serving, 3 * ELECTION_SECONDS))
    assert serving.update(machine.now / 1000 + 2 * BEHIND_SECONDS)
    starting = Health(machine.manager, str)
    assert not any(run(cluster, machine, starting, 0.5))
    assert failures(starting) == [BEHIND]
    assert starting.update(machine.now / 1000 + LEADERLESS_SECONDS)


@pytest.mark.slow
def test_node_with_full_disk_is_ready_although_it_is_behind() -> None:
    cluster = trio()
    leader, _, machine = cluster.machines
    machine.free_bytes = 0
    cluster.tick(4)
    leader.propose(put(b"missed"))
    cluster.tick(4)
    health = restart(cluster, machine)
    assert run(cluster, machine, health, 1)[-1]
    assert machine.value(b"missed") is None
    assert failing(health) == ["disk"]


def test_incoming_partition_fails_readiness_only_of_a_starting_node() -> None:
    cluster = trio()
    machine = cluster.machines[2]
    serving = Health(machine.manager, str)
    assert run(cluster, machine, serving, 0.5)[-1]
    replica = machine.replica
    before = replica.consensus.configuration
    voters = tuple(one for one in before.voters if one != replica.replica)
    as_learner = dataclasses.replace(before, voters=voters, learners=(replica.replica,))
    leader = cluster.machines[0]
    leader.replica.consensus.reconfigure(as_learner, leader.replica.log_time, 1)
    leader.propose(put(b"key"))
    cluster.settle()
    assert not replica.consensus.is_voter()
    replica.applied = (0, 0)
    assert serving.update(machine.now / 1000)
    assert not Health(machine.manager, str).update(machine.now / 1000)


def test_node_with_leader_stays_ready_during_failover() -> None:
    cluster = trio()
    cluster.tick(CONFIRMATION_TICKS)
    second = cluster.machines[1]
    health = Health(second.manager, str)
    assert failing(health) == ["leader"], "no check has run yet"
    assert health.update(100.0)
    for replica in second.manager.replicas.values():
        replica.consensus.leader = 1  # like a learner, which never campaigns
        replica.consensus.elapsed = CONFIG.election_ticks_max + 1
    assert health.update(100.0 + ELECTION_SECONDS)
    assert not health.update(101.0 + GRACE_SECONDS)
    assert failing(health) == ["leader"]


def test_lost_state_and_shutdown_fail_readiness() -> None:
    cluster = trio()
    cluster.tick(CONFIRMATION_TICKS)
    machine = cluster.machines[1]
    health = Health(machine.manager, str)
    assert health.update(0.0)
    machine.manager.replicas[GROUP].consensus.lose_state()
    machine.manager.stopping = True
    assert failing(health) == ["state", "running"]


def test_new_replica_without_state_is_not_ready() -> None:
    cluster = trio()
    cluster.tick(CONFIRMATION_TICKS)
    machine = cluster.machines[1]
    health = Health(machine.manager, str)
    assert health.update(0.0)
    machine.manager.replicas[GROUP].applied = (0, 0)
    (state,) = (check for check in health.checks() if check.failure)
    assert (state.name, state.failure) == ("state", f"group {GROUP} has not received its data yet")


def test_node_without_cluster_reports_reason() -> None:
    manager = Machine(1).manager
    assert Health(manager, lambda: "the reason").checks()[0].failure == "the reason"


def test_report_has_status_code_and_reason() -> None:
    checks = [Check("member"), Check("leader", "none")]
    assert report("readyz", checks, verbose=False) == (503, "[-] leader: none\nreadyz failed\n")
    assert report("readyz", checks[:1], verbose=False) == (200, "ok\n")


def test_report_lists_optional_check_without_failing() -> None:
    checks = [Check("disk", "is full", required=False)]
    assert report("readyz", checks, verbose=False) == (200, "ok\n")
    assert report("readyz", checks, verbose=True) == (200, "[-] disk: is full\nreadyz passed\n")
