"""The storage quota: admitted commands, followers, leader changes, snapshots and recovery."""

import dataclasses

from kvorum_proto import command_pb2 as wire
from kvorum_proto.wire.rules import STORAGE_QUOTA
from kvorum_server.config.options import Config
from kvorum_server.events import Ticked
from kvorum_server.multigroup.checkpoints import Checkpoints
from kvorum_server.multigroup.space import FLUSH_MS, DiskSpace
from kvorum_server.node.status import alarms
from kvorum_server.storage.engine import DataSize
from tests.kit.memory_engine import MemoryEngine
from tests.unit.server.multigroup.lease_commands import TTL_MS, grant, keep_alive
from tests.unit.server.multigroup.manager_setup import (
    CONFIG,
    Machine,
    Trio,
    alone,
    delete,
    put,
    trio,
)

QUOTA_BYTES = 10_000
LIMITED = dataclasses.replace(CONFIG, storage_quota_bytes=QUOTA_BYTES)


class SizedEngine(MemoryEngine):
    size = DataSize(0, 0)

    def data_size(self) -> DataSize:
        return self.size


def space_of(config: Config, engine: SizedEngine) -> DiskSpace:
    return DiskSpace(config, engine, {}, Checkpoints(config, {}))


def flushes(space: DiskSpace, now: int) -> bool:
    """Measure the space, and return whether that requests a flush."""
    space.checkpoints = Checkpoints(CONFIG, {})
    space.measure(now, Ticked(1 << 40))
    return space.checkpoints.begin() is not None


def run(cluster: Trio, leader: Machine, command: wire.Submission) -> wire.Result:
    (request,) = leader.propose(command)
    cluster.tick(3)
    return leader.answers[request]


def fill(cluster: Trio, leader: Machine) -> None:
    assert run(cluster, leader, put(b"large", bytes(QUOTA_BYTES))).HasField("put")


def free(cluster: Trio, leader: Machine) -> None:
    """Delete the key that `fill` wrote, and compact its history."""
    assert run(cluster, leader, delete(b"large")).delete.deleted
    revision = leader.replica.machine.status().revision
    compact = wire.Submission(compact=wire.Compact(revision=revision))
    assert run(cluster, leader, compact).HasField("compact")


def test_quota_is_exceeded_at_its_size_and_ends_below_95_percent() -> None:
    engine = SizedEngine()
    space, states = space_of(LIMITED, engine), []
    for file_bytes in (9_999, 10_000, 9_500, 9_499, 9_999):
        engine.size = DataSize(file_bytes, 0)
        flushes(space, 0)
        states.append(space.is_over_quota)
    assert states == [False, True, True, False, False]


def test_unflushed_rows_cause_a_flush_but_no_rejection() -> None:
    engine = SizedEngine()
    space = space_of(LIMITED, engine)
    engine.size = DataSize(4_000, 5_999)
    assert not flushes(space, 0)
    engine.size = DataSize(4_000, 60_000)
    assert [flushes(space, now) for now in (0, FLUSH_MS - 1, FLUSH_MS)] == [True, False, True]
    assert not space.is_over_quota


def test_quota_is_off_by_default() -> None:
    engine = SizedEngine()
    engine.size = DataSize(1 << 50, 1 << 30)
    space = space_of(CONFIG, engine)
    assert not flushes(space, 0)
    assert not space.is_over_quota


def test_exceeded_quota_rejects_growth_until_space_is_returned() -> None:
    cluster = trio(LIMITED)
    leader = cluster.machines[0]
    fill(cluster, leader)
    error = run(cluster, leader, put(b"k")).error
    assert error.code == wire.DISK_FULL
    assert error.rule == STORAGE_QUOTA
    assert "storage_quota_bytes is 10,000" in error.message
    assert "kvorum compact" in error.message
    (alarm,) = alarms(leader.manager, "")
    assert alarm.startswith("storage quota exceeded")
    assert leader.value(b"large") == bytes(QUOTA_BYTES)
    assert leader.replica.disk_full_reason()
    assert leader.manager.replicas[0].disk_full_reason() is None, "members can still be changed"
    free(cluster, leader)
    assert run(cluster, leader, put(b"k")).HasField("put")
    assert not any(alarms(machine.manager, "") for machine in cluster.machines)


def test_exceeded_quota_allows_lease_renewal_and_revocation_but_no_grant() -> None:
    machine = alone(LIMITED)
    machine.propose(grant(5), put(b"large", bytes(QUOTA_BYTES)))
    machine.tick(2)
    revoke = wire.Submission(lease_revoke=wire.LeaseRevoke(lease=5))
    renewed, revoked, rejected = machine.propose(keep_alive(5), revoke, grant(6))
    machine.settle()
    assert list(machine.answers[renewed].lease_keep_alive.ttl_ms) == [TTL_MS]
    assert machine.answers[revoked].HasField("lease_revoke")
    assert machine.error(rejected).code == wire.DISK_FULL


def test_follower_over_its_quota_keeps_replicating_and_rejects_as_leader() -> None:
    def make(identity: int, config: object) -> Machine:
        return Machine(identity, LIMITED if identity == 33 else CONFIG)

    cluster = Trio(CONFIG, make=make)
    leader, _, limited = cluster.machines
    cluster.elect(leader)
    cluster.tick(2)
    fill(cluster, leader)
    assert limited.manager.space.is_over_quota
    assert run(cluster, leader, put(b"k")).HasField("put")
    assert limited.value(b"k") == b"v"
    cluster.cut_off = {leader.identity}
    cluster.elect(limited)
    assert run(cluster, limited, put(b"more")).error.code == wire.DISK_FULL
    cluster.tick(CONFIG.election_ticks_max)
    assert limited.is_leader(), "a transfer would evade the quota"
    free(cluster, limited)
    assert run(cluster, limited, put(b"more")).HasField("put")


def test_follower_over_its_quota_installs_the_snapshot_that_frees_it() -> None:
    cluster = trio(
        dataclasses.replace(
            LIMITED, checkpoint_entries=5, log_tail_entries=0, log_retention_bytes=0
        )
    )
    leader, _, behind = cluster.machines
    fill(cluster, leader)
    cluster.cut_off = {behind.identity}
    free(cluster, leader)
    for _ in range(20):
        run(cluster, leader, put(b"k"))
    assert behind.manager.space.is_over_quota
    cluster.cut_off = set()
    cluster.tick(60)
    assert "snapshot installed" in {transition.name for transition in behind.transitions}
    assert not behind.manager.space.is_over_quota
