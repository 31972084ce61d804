"""The leader expires leases by log time, after the keep-alives of the same turn."""

import dataclasses

from kvorum_proto import command_pb2 as wire
from kvorum_server.config.options import Config
from kvorum_server.events import Proposed, Ticked
from tests.unit.server.multigroup.lease_commands import TTL_MS, grant, keep_alive
from tests.unit.server.multigroup.manager_setup import (
    CLIENT,
    CONFIG,
    GROUP,
    Machine,
    alone,
    encoded,
    put,
    trio,
)

TICKS = TTL_MS // CONFIG.tick_ms


def leased(key: bytes, lease: int) -> wire.Submission:
    return wire.Submission(put=wire.Put(key=key, lease=lease))


def remaining(machine: Machine, lease: int) -> int:
    """Return the remaining time in milliseconds that a lease query reports."""
    query = wire.LeaseQuery(lease=lease)
    (request,) = machine.ask(wire.Query(lease=query, consistency=wire.Query.STALE))
    return machine.answers[request].lease.lease.remaining_ms


def test_idle_group_expires_leases() -> None:
    machine = alone()
    machine.propose(grant(5), leased(b"a", 5))
    machine.settle()
    machine.tick(TICKS - 1)
    assert machine.value(b"a") == b""
    assert remaining(machine, 5) == CONFIG.tick_ms, "counted from now, not from the last entry"
    before = machine.replica.applied[0]
    machine.tick()
    assert machine.value(b"a") is None
    machine.tick(TICKS)
    assert machine.replica.applied[0] == before + 1, "an expiry is proposed once"


def test_lease_renewed_in_its_expiry_turn_survives() -> None:
    machine = alone()
    machine.propose(grant(5), grant(6))
    machine.settle()
    machine.tick(TICKS - 1)
    machine.now += CONFIG.tick_ms
    (request,) = machine.request()
    machine.turn(
        Ticked(machine.free_bytes), Proposed(CLIENT, GROUP, (request,), encoded(keep_alive(5)))
    )
    machine.settle()
    assert list(machine.answers[request].lease_keep_alive.ttl_ms) == [TTL_MS]
    assert (remaining(machine, 5), remaining(machine, 6)) == (TTL_MS, 0)


def test_lease_beyond_the_range_limit_expires_in_one_revision() -> None:
    machine = alone(Config(segment_bytes=64 * 1024, range_keys_max=2))
    machine.propose(grant(5), *(leased(b"%d" % n, 5) for n in range(5)), put(b"free"))
    machine.settle()
    revision = machine.replica.machine.status().revision
    machine.tick(TICKS)
    assert [machine.value(b"%d" % n) for n in range(5)] == [None] * 5
    assert machine.replica.machine.status().revision == revision + 1
    assert machine.value(b"free") == b"v"


def test_new_leader_resumes_from_last_timestamp() -> None:
    cluster = trio()
    first, second, _ = cluster.machines
    first.propose(grant(5), leased(b"a", 5))
    cluster.settle()
    cluster.tick(TICKS - 2)
    first.propose(put(b"b"))
    cluster.settle()
    cluster.elect(second)
    assert remaining(second, 5) <= 2 * CONFIG.tick_ms, "logged time must not be lost"
    cluster.tick(3)
    assert second.value(b"a") is None


def test_snapshot_preserves_remaining_lease_time() -> None:
    config = dataclasses.replace(
        CONFIG, log_tail_entries=0, log_retention_bytes=0, checkpoint_entries=5
    )
    cluster = trio(config)
    first, _, third = cluster.machines
    cluster.cut_off = {third.identity}
    first.propose(grant(5, 10 * TTL_MS), leased(b"a", 5))
    for number in range(30):
        first.propose(put(b"%d" % number))
        cluster.tick()
    cluster.cut_off = set()
    cluster.tick(60)
    # Followers learn the log time from heartbeats, so end in a tick that sends one.
    leader = first.replica.consensus
    extra = -leader.ticks % leader.heartbeat_interval
    cluster.tick(extra)
    assert "snapshot installed" in {transition.name for transition in third.transitions}
    cluster.elect(third)
    assert remaining(third, 5) == 10 * TTL_MS - (30 + 60 + extra) * CONFIG.tick_ms, (
        "matches the log time of the previous leader"
    )
    cluster.tick(10 * TICKS)
    assert first.value(b"a") is None


def test_full_disk_allows_lease_renewal_and_expiry() -> None:
    machine = alone()
    machine.propose(grant(5), leased(b"a", 5))
    machine.settle()
    machine.free_bytes = 0
    machine.tick(TICKS - 1)
    renewed, refused = machine.propose(keep_alive(5), grant(6))
    machine.settle()
    assert list(machine.answers[renewed].lease_keep_alive.ttl_ms) == [TTL_MS]
    assert machine.error(refused).code == wire.DISK_FULL
    machine.tick(TICKS)
    assert machine.value(b"a") is None, "leases still expire on a full disk"
