"""Maintenance commands of a leader: none starves, and lease ages survive a restart."""

from dataclasses import replace

from kvorum_proto import command_pb2 as wire
from kvorum_server.events import Stopping, Ticked
from kvorum_server.kv.sessions.lease import IDLE_TIMESTAMP_INTERVAL_MS, TIMESTAMP_INTERVAL_MS
from tests.unit.server.multigroup.manager_setup import CONFIG, alone, put, trio

HOUR_MS = 3_600_000
SECOND_TICKS = 1000 // CONFIG.tick_ms


def put_with_ttl(key, ttl_ms):
    return wire.Submission(put=wire.Put(key=key, value=b"v", ttl_ms=ttl_ms))


def last_stamp(machine):
    return machine.replica.consensus.log.last_stamp


def test_upkeep_kinds_are_proposed_while_other_kinds_are_in_flight():
    leader = trio().machines[0]
    upkeep = leader.replica.upkeep
    settle = wire.Submission(settle=wire.Settle())
    upkeep.queue_follow_up(b"name", settle, 10, is_urgent=True)
    leader.turn(Ticked(leader.free_bytes))
    for _ in range(2):
        upkeep.submit(wire.Submission(lease_expire=wire.LeaseExpire()))
        upkeep.submit(wire.Submission(forget=wire.Forget()))
        leader.turn(Ticked(leader.free_bytes))
    assert leader.replica.admission.pending_commands == 3


def test_expiry_that_found_the_log_full_goes_before_new_writes():
    machine = alone(replace(CONFIG, log_inflight_bytes_max=100))
    machine.propose(put_with_ttl(b"k", 1000))
    machine.settle()
    for _ in range(SECOND_TICKS + 5):
        # At every tick the log is full, and a client refills it as soon as it has capacity.
        machine.propose(put(b"filler", b"x" * 200))
        machine.now += CONFIG.tick_ms
        machine.turn(Ticked(machine.free_bytes))
        machine.settle()
    assert machine.value(b"k") is None


def test_unused_group_writes_nothing_when_idle_or_stopping():
    machine = alone()
    last = machine.replica.consensus.last
    machine.tick(10 * SECOND_TICKS)
    machine.turn(Stopping())
    assert machine.replica.consensus.last == last
    assert machine.manager.has_saved_log_time


def test_group_without_leases_records_log_time_rarely_and_is_hashed_once():
    machine = alone(replace(CONFIG, state_hash_interval_ms=1000))
    machine.propose(put(b"k", b"v"))
    machine.tick(2 * SECOND_TICKS)
    hashed = machine.replica.state_check.index
    assert hashed == machine.replica.consensus.last[0]
    machine.tick(IDLE_TIMESTAMP_INTERVAL_MS // CONFIG.tick_ms + 5 * SECOND_TICKS)
    assert machine.replica.consensus.last[0] == hashed + 1


def test_graceful_stop_without_leases_keeps_log_time():
    cluster = trio()
    leader, follower, _ = cluster.machines
    leader.propose(put(b"k", b"v"))
    cluster.tick(5 * SECOND_TICKS)
    follower.turn(Stopping())
    assert not follower.manager.has_saved_log_time
    cluster.settle()
    assert last_stamp(follower) == leader.replica.log_time


def test_group_with_lease_records_log_time_regularly():
    machine = alone()
    machine.propose(put_with_ttl(b"k", HOUR_MS))
    first_index, _ = machine.replica.consensus.last
    for _ in range(10 * SECOND_TICKS):
        machine.tick()
        assert machine.replica.log_time - last_stamp(machine) <= TIMESTAMP_INTERVAL_MS
    assert machine.replica.consensus.last[0] == first_index + 3


def test_graceful_stop_of_single_node_keeps_log_time():
    machine = alone()
    machine.propose(put_with_ttl(b"k", HOUR_MS))
    machine.tick(2 * SECOND_TICKS)
    log_time = machine.replica.log_time
    machine.turn(Stopping())
    assert not machine.manager.has_saved_log_time
    machine.settle()
    assert machine.manager.has_saved_log_time
    machine.crash()
    machine.start()
    assert last_stamp(machine) == log_time


def test_stopping_follower_waits_for_an_entry_with_current_log_time():
    cluster = trio()
    leader, follower, _ = cluster.machines
    leader.propose(put_with_ttl(b"k", HOUR_MS))
    cluster.tick(2 * SECOND_TICKS)
    follower.turn(Stopping())
    assert not follower.manager.has_saved_log_time
    cluster.settle()
    assert follower.manager.has_saved_log_time
    assert last_stamp(follower) == leader.replica.log_time
