"""A replica with corrupt or lost rows is detected, stops serving and is rebuilt."""

from dataclasses import replace

import pytest

from kvorum_proto import command_pb2 as wire
from kvorum_server.consensus.ready import Role
from kvorum_server.events import PeerConnected, StateCheckRequested, TransferRequested
from kvorum_server.replica.state_hash import shared_rows
from kvorum_server.storage.errors import StateDamaged
from kvorum_server.storage.lost_state import irreplaceable, without_states
from kvorum_server.storage.record import StateLost, StateRebuilt
from kvorum_server.storage.rows import Table, table_prefix
from tests.unit.server.multigroup.manager_setup import (
    CONFIG,
    GROUP,
    Machine,
    Trio,
    alone,
    put,
    trio,
)

STATE_CHECK_CONFIG = replace(CONFIG, state_hash_interval_ms=500, state_hash_slice_rows=2)

LOG_COMPACTION_CONFIG = replace(STATE_CHECK_CONFIG, checkpoint_entries=10, log_tail_entries=2)
"""Compacts logs, so that a state cannot be rebuilt from the local log."""


def fill(cluster: Trio, leader: Machine, count: int = 8) -> None:
    """Write `count` keys, one per turn, and apply them on all nodes."""
    for number in range(count):
        leader.propose(put(b"key%d" % number, b"value"))
        cluster.settle()
    cluster.tick(2)


def flip_a_row(machine: Machine) -> None:
    """Flip one bit of a current row directly in the engine."""
    start = table_prefix(machine.replica.space, Table.CURRENT)
    key, value = next(machine.engine.scan(start, start + b"\xff"))
    machine.engine.write({key: bytes((*value[:-1], value[-1] ^ 1))})


def found(machine: Machine, name: str) -> int:
    """Return how many times `machine` has logged the replica state change `name`."""
    return sum(transition.name == name for transition in machine.transitions)


def rows(machine: Machine) -> list[tuple[bytes, bytes]]:
    """Return the rows that must be equal on all replicas."""
    return list(shared_rows(machine.engine, machine.replica.space))


def assert_same_state(cluster: Trio, one: Machine, other: Machine) -> None:
    """Assert that the rows are equal once both replicas have applied the same entries."""
    ticks_left = 20
    while one.replica.applied != other.replica.applied and ticks_left:
        cluster.tick()
        ticks_left -= 1
    assert rows(one) == rows(other)


def lose_the_state(machine: Machine) -> None:
    """Delete all rows from the storage engine of the node `machine`, but keep its
    write-ahead log.
    """
    for space in machine.engine.spaces():
        machine.engine.drop(space)
    machine.engine.flush()


# --- Comparing ---


def test_equal_states_are_found_equal_once_an_interval() -> None:
    cluster = trio(STATE_CHECK_CONFIG)
    leader = cluster.machines[0]
    fill(cluster, leader)
    cluster.tick(60)
    verdict = leader.replica.state_check.last_result
    assert verdict is not None
    assert verdict.describe().endswith(")"), "all replicas responded"
    assert verdict.agreed is not None
    assert not verdict.differs
    assert leader.replica.state_check.agreed_at[0] == verdict.index
    # Nothing was written since: nothing is compared again.
    cluster.tick(100)
    assert leader.replica.state_check.last_result == verdict


def test_comparison_runs_on_request() -> None:
    cluster = trio(replace(STATE_CHECK_CONFIG, state_hash_interval_ms=0))
    leader = cluster.machines[0]
    fill(cluster, leader)
    cluster.tick(100)
    assert leader.replica.state_check.last_result is None, (
        "an interval of 0 disables automatic comparison"
    )
    for machine in cluster.machines:
        machine.turn(StateCheckRequested())
    cluster.tick(40)
    for group in (0, GROUP):
        verdict = leader.manager.replicas[group].state_check.last_result
        assert verdict is not None
        assert not verdict.differs
        assert not verdict.missing


def test_a_flipped_row_is_found_and_replaced_by_a_snapshot() -> None:
    cluster = trio(STATE_CHECK_CONFIG)
    leader, _, damaged = cluster.machines
    fill(cluster, leader)
    flip_a_row(damaged)
    assert rows(damaged) != rows(leader)
    cluster.tick(80)
    assert found(leader, "states differ") == 1
    assert found(damaged, "state lost") == 1
    assert found(damaged, "snapshot installed") == 1
    assert rows(damaged) == rows(leader)
    assert any(isinstance(record, StateRebuilt) for record in damaged.log_records)
    assert damaged.engine.spaces() == sorted(
        replica.space for replica in damaged.manager.replicas.values()
    )
    # The next comparison finds all equal, and the replica may lead.
    cluster.tick(100)
    leader.turn(StateCheckRequested())
    cluster.tick(100)
    verdict = leader.replica.state_check.last_result
    assert verdict is not None
    assert not verdict.differs
    assert not verdict.missing
    leader.turn(TransferRequested(GROUP, damaged.identity))
    cluster.tick(2)
    assert damaged.is_leader()


def test_leader_with_minority_hash_steps_down() -> None:
    cluster = trio(STATE_CHECK_CONFIG)
    damaged, *others = cluster.machines
    fill(cluster, damaged)
    flip_a_row(damaged)
    while not found(damaged, "state lost"):
        cluster.tick()
    assert not damaged.is_leader()
    cluster.tick(60)
    assert any(machine.is_leader() for machine in others)
    assert found(damaged, "snapshot installed") == 1
    assert rows(damaged) == rows(others[0])


def test_no_state_is_dropped_without_majority_hash() -> None:
    cluster = trio(STATE_CHECK_CONFIG)
    leader = cluster.machines[0]
    fill(cluster, leader)
    for machine in cluster.machines[1:]:
        start = table_prefix(machine.replica.space, Table.CURRENT)
        machine.engine.write({start + b"ghost\x00\x01": b"%d" % machine.identity})
    cluster.tick(60)
    verdict = leader.replica.state_check.last_result
    assert verdict is not None
    assert verdict.agreed is None
    assert verdict.differing == (1, 2, 3)
    assert not any(found(machine, "state lost") for machine in cluster.machines)


def test_unresponsive_replica_is_reported_missing_after_timeout() -> None:
    cluster = trio(STATE_CHECK_CONFIG)
    leader, _, silent = cluster.machines
    fill(cluster, leader)
    cluster.cut_off.add(silent.identity)
    leader.propose(put(b"more"))
    # The stream stays open, but no messages arrive.
    cluster.tick(60)
    assert leader.replica.state_check.last_result is None
    cluster.tick(60)
    verdict = leader.replica.state_check.last_result
    assert verdict is not None
    assert verdict.missing == (3,)
    assert not verdict.differs


# --- Rebuilding ---


def test_rebuilding_replica_rejects_reads_but_counts_for_commit() -> None:
    cluster = trio(STATE_CHECK_CONFIG)
    leader, away, damaged = cluster.machines
    fill(cluster, leader)
    cluster.message_filter = lambda sent: [
        one for one in sent if type(one[2].message).__name__ != "SnapshotChunk"
    ]
    flip_a_row(damaged)
    while not damaged.replica.consensus.rebuilding:
        cluster.tick()
    (request,) = damaged.ask(wire.Query(get=wire.Get(key=b"key1"), consistency=wire.Query.STALE))
    assert damaged.error(request).code == wire.TOO_STALE
    cluster.cut_off.add(away.identity)
    (request,) = leader.propose(put(b"with", b"two"))
    cluster.tick(2)
    assert leader.answers[request].put.revision, (
        "the leader and the rebuilding replica form a quorum"
    )
    cluster.cut_off.add(leader.identity)
    for _ in range(100):
        damaged.tick()
    assert damaged.replica.consensus.role is Role.FOLLOWER, (
        "a replica without state does not campaign"
    )
    cluster.cut_off.clear()
    cluster.message_filter = lambda sent: sent
    cluster.tick(200)
    assert rows(damaged) == rows(leader)
    assert damaged.value(b"with") == b"two"


@pytest.mark.slow
@pytest.mark.parametrize("steps", [0, 1, 2, 3, 4, 6, 9, 12])
def test_rebuild_survives_crash_at_any_step(steps: int) -> None:
    """Simulate a power failure between any two turns, syncs or flushes of the rebuilding node."""
    cluster = trio(LOG_COMPACTION_CONFIG)
    leader, _, damaged = cluster.machines
    fill(cluster, leader, count=30)
    for machine in cluster.machines:
        machine.settle()
    assert damaged.replica.log_start > 0
    flip_a_row(damaged)
    while not found(damaged, "state lost"):
        cluster.tick()
    leader.propose(put(b"meanwhile"))
    for _ in range(steps):
        for machine in (leader, cluster.machines[1]):
            machine.tick()
        cluster.deliver()
        damaged.now += LOG_COMPACTION_CONFIG.tick_ms
        if damaged.writes:
            damaged.sync()
        elif damaged.flushes:
            damaged.flush()
        else:
            damaged.turn()
    was_rebuilding = damaged.replica.consensus.rebuilding
    is_recorded = any(isinstance(record, StateLost) for record in damaged.log_records)
    damaged.crash()
    damaged.start()
    if is_recorded and was_rebuilding:
        assert damaged.replica.consensus.rebuilding, "partial state must not be served"
    for other in cluster.machines:
        if other is not damaged:
            damaged.turn(PeerConnected(other.identity))
    ticks_left = 150
    while damaged.replica.consensus.rebuilding and ticks_left:
        cluster.tick()
        ticks_left -= 1
    cluster.tick(10)
    assert not damaged.replica.consensus.rebuilding
    assert_same_state(cluster, damaged, leader)
    assert damaged.manager.identity == damaged.identity


def test_node_without_state_is_rebuilt_with_same_identity() -> None:
    cluster = trio(LOG_COMPACTION_CONFIG)
    leader, _, damaged = cluster.machines
    fill(cluster, leader, count=30)
    lose_the_state(damaged)
    with pytest.raises(StateDamaged):
        damaged.start()
    vote = damaged.recovered.replicas[GROUP].hard_state
    assert irreplaceable(damaged.recovered.replicas) is None
    damaged.start_without_state()
    assert damaged.replica.consensus.rebuilding
    assert damaged.recovered.replicas[GROUP].hard_state == vote
    leader.propose(put(b"meanwhile", b"seen"))
    cluster.tick(60)
    for group in (0, GROUP):
        assert not damaged.manager.replicas[group].consensus.rebuilding
    assert rows(damaged) == rows(leader)
    assert damaged.value(b"meanwhile") == b"seen"
    # The rebuilt state survives a restart.
    damaged.crash()
    damaged.start()
    cluster.tick(20)
    assert rows(damaged) == rows(leader)


def test_uncompacted_log_rebuilds_state() -> None:
    machine = alone(replace(CONFIG, checkpoint_entries=10, log_tail_entries=1000))
    for number in range(12):
        machine.propose(put(b"key%d" % number, b"value"))
        machine.settle()
    assert machine.replica.checkpoint_index > 0
    lose_the_state(machine)
    with pytest.raises(StateDamaged):
        machine.start()
    assert irreplaceable(machine.recovered.replicas) is None
    machine.start_without_state()
    machine.tick(CONFIG.election_ticks_max + 1)
    assert machine.is_leader()
    assert machine.value(b"key11") == b"value"
    machine.crash()
    machine.start()
    machine.tick(CONFIG.election_ticks_max + 1)
    assert machine.value(b"key0") == b"value"


def test_single_node_with_compacted_log_cannot_rebuild_state() -> None:
    machine = alone(replace(CONFIG, checkpoint_entries=5, log_tail_entries=0))
    for number in range(30):
        machine.propose(put(b"key%d" % number, b"value"))
        machine.settle()
    assert machine.replica.log_start > 0
    machine.crash()
    machine.start()
    assert irreplaceable(machine.recovered.replicas) is not None
    assert all(
        replica.state_lost for replica in without_states(machine.recovered).replicas.values()
    )
