"""Full disks: which operations continue, leader transfer, and automatic recovery."""

import dataclasses

import pytest

from kvorum_proto import command_pb2 as wire
from kvorum_proto.command_pb2 import DISK_FULL, Compact, Submission
from kvorum_server.config.options import KIB
from kvorum_server.events import Proposed
from kvorum_server.kv.commands.delete_pacing import PAUSED
from kvorum_server.multigroup.checkpoints import FULL_DISK_MS
from kvorum_server.node.status import alarms
from kvorum_server.storage.rows import Table, table_end, table_prefix
from kvorum_server.types import AppendRequest, SnapshotChunk
from tests.unit.server.multigroup.full_disk_setup import RESERVED, writes
from tests.unit.server.multigroup.manager_setup import (
    CLIENT,
    CONFIG,
    GROUP,
    PLENTY_BYTES,
    Machine,
    Sent,
    Trio,
    alone,
    delete,
    encoded,
    put,
    trio,
)


def entries_to(cluster: Trio, target: Machine) -> list[AppendRequest]:
    """Return the non-empty appends in flight to `target`."""
    return [
        envelope.message
        for machine in cluster.machines
        for to, envelope in machine.sent
        if to == target.identity
        and envelope.group == GROUP
        and isinstance(envelope.message, AppendRequest)
        and envelope.message.entries
    ]


def test_disk_without_free_bytes_is_full_even_without_reserve() -> None:
    machine = alone(dataclasses.replace(CONFIG, disk_reserve_bytes=0))
    machine.free_bytes = 0
    machine.tick()
    (refused,) = machine.propose(put(b"k"))
    assert machine.error(refused).code == DISK_FULL
    machine.free_bytes = 1
    machine.tick()
    (request,) = machine.propose(put(b"k"))
    machine.settle()
    assert machine.answers[request].HasField("put")


def test_full_replica_gets_no_entries_until_space_is_free() -> None:
    cluster = trio(RESERVED)
    leader, full, other = cluster.machines
    full.free_bytes = 0
    cluster.tick(10)
    behind = full.replica.consensus.status().last_index
    for number in range(20):
        leader.propose(put(b"%d" % number))
        assert not entries_to(cluster, full)
        assert entries_to(cluster, other)
        cluster.settle()
        cluster.tick()
    assert full.replica.consensus.status().last_index == behind
    assert leader.value(b"19") == b"v"
    full.free_bytes = PLENTY_BYTES
    cluster.tick(10)
    assert full.value(b"19") == b"v"


def test_one_full_and_one_dead_node_allow_reads_and_deletes() -> None:
    cluster = trio(RESERVED)
    leader, full, dead = cluster.machines
    assert writes(cluster, leader, b"k")
    full.free_bytes = 0
    cluster.tick(10)
    cluster.cut_off = {dead.identity}
    cluster.tick(RESERVED.election_ticks_max + 2)
    assert leader.is_leader()
    assert not writes(cluster, leader, b"more")
    (freed,) = leader.propose(delete(b"k"))
    cluster.tick(4)
    assert leader.answers[freed].delete.deleted, "the full replica accepts deletes"
    assert full.value(b"k") is None
    cluster.cut_off = set()
    cluster.tick(6)
    assert writes(cluster, leader, b"more"), "with the third node back, a quorum has space"


def test_full_replica_eventually_accepts_put_pending_on_dead_one() -> None:
    cluster = trio(RESERVED)
    leader, full, dead = cluster.machines
    full.free_bytes = 0
    cluster.tick(10)
    cluster.cut_off = {dead.identity}
    (request,) = leader.propose(put(b"k"))
    cluster.tick(4)
    assert request not in leader.answers
    cluster.tick(RESERVED.election_ticks_max)
    assert leader.answers[request].HasField("put"), "the reserve is used to complete the put"


def test_all_disks_full_allows_deletes_and_recovers_automatically() -> None:
    cluster = trio(RESERVED)
    assert writes(cluster, cluster.machines[0], b"k")
    for machine in cluster.machines:
        machine.free_bytes = 999
    cluster.tick(20)
    (leader,) = (machine for machine in cluster.machines if machine.is_leader())
    term = leader.replica.consensus.term
    cluster.tick(100)
    assert leader.replica.consensus.term == term, "no other node has more space"
    assert not writes(cluster, leader, b"more")
    session = Submission(session_open=wire.SessionOpen())
    freeing = leader.propose(session, delete(b"k"), Submission(compact=Compact(revision=2)))
    cluster.tick(4)
    answered = [leader.answers[request].WhichOneof("result") for request in freeing]
    assert answered == ["session_open", "delete", "compact"]
    for machine in cluster.machines:
        machine.free_bytes = 1999
    cluster.tick(4)
    assert not writes(cluster, leader, b"more"), "writes resume at twice the reserve"
    for machine in cluster.machines:
        machine.free_bytes = 2000
    cluster.tick(4)
    assert writes(cluster, leader, b"more")


def test_delete_on_full_disk_is_checkpointed_within_a_second() -> None:
    """Neither the log nor the state shrinks until a checkpoint includes the deletion."""
    machine = alone(dataclasses.replace(RESERVED, checkpoint_age_ms=10**9))
    machine.propose(put(b"k"))
    machine.settle()
    ticks = FULL_DISK_MS // RESERVED.tick_ms
    machine.tick(2 * ticks)
    assert machine.manager.replicas[GROUP].checkpoint_index == 0, (
        "no early checkpoint while the disk has space"
    )
    machine.free_bytes = 999
    (request,) = machine.propose(delete(b"k"))
    machine.settle()
    assert machine.answers[request].delete.deleted
    applied = machine.manager.replicas[GROUP].applied[0]
    machine.tick(2 * ticks)
    assert machine.manager.replicas[GROUP].checkpoint_index >= applied


def test_disk_full_alarms_are_raised_and_cleared() -> None:
    cluster = trio(RESERVED)
    leader, *followers = cluster.machines
    assert alarms(leader.manager, "") == []
    for follower in followers:
        follower.free_bytes = 0
    cluster.tick(4)
    assert alarms(leader.manager, "") == [
        "group 1 refuses writes: too few of its nodes have free disk space for a quorum"
    ]
    (alarm,) = alarms(followers[0].manager, "")
    assert alarm == "disk full: writes are refused until space is free for state/"
    for follower in followers:
        follower.free_bytes = PLENTY_BYTES
    cluster.tick(4)
    assert [alarms(machine.manager, "") for machine in cluster.machines] == [[], [], []]


@pytest.mark.parametrize("with_space", [1, 2])
def test_full_leader_transfers_to_node_with_space(with_space: int) -> None:
    cluster = trio(RESERVED)
    for machine in cluster.machines:
        machine.free_bytes = PLENTY_BYTES if machine is cluster.machines[with_space] else 0
    cluster.tick(20)
    assert cluster.machines[with_space].is_leader()


def test_the_members_can_be_changed_on_a_full_disk() -> None:
    machine = alone(RESERVED)
    machine.free_bytes = 0
    machine.tick()
    (request,) = machine.request()
    command = Submission(add_member=wire.AddMember(name="n2", address="n2:7400"))
    machine.turn(Proposed(CLIENT, 0, (request,), encoded(command)))
    machine.settle()
    assert machine.answers[request].error.code != DISK_FULL


@pytest.mark.parametrize("retention", [0, PLENTY_BYTES])
def test_full_node_does_not_catch_up_until_space_is_free(retention: int) -> None:
    cluster = trio(
        dataclasses.replace(
            RESERVED, checkpoint_entries=5, log_tail_entries=0, log_retention_bytes=retention
        )
    )
    leader, behind, _ = cluster.machines
    cluster.cut_off = {behind.identity}
    for number in range(30):
        leader.propose(put(b"%d" % number))
        cluster.tick()
    cluster.cut_off = set()
    behind.free_bytes = 0
    chunks = 0

    def count(sent: list[Sent]) -> list[Sent]:
        nonlocal chunks
        chunks += sum(isinstance(envelope.message, SnapshotChunk) for _, _, envelope in sent)
        return sent

    cluster.message_filter = count
    cluster.tick(40)
    assert behind.value(b"29") is None
    assert chunks < 40, "the snapshot must not be resent on every tick"
    behind.free_bytes = PLENTY_BYTES
    cluster.tick(RESERVED.snapshot_timeout_ticks + 20)
    assert behind.value(b"29") == b"v"


@pytest.mark.parametrize("has_started", [False, True])
def test_snapshot_for_full_follower_is_taken_once_it_has_space(has_started: bool) -> None:
    cluster = trio(
        dataclasses.replace(
            RESERVED, checkpoint_entries=5, log_tail_entries=0, log_retention_bytes=0
        )
    )
    leader, behind, other = cluster.machines
    cluster.cut_off = {behind.identity}
    for number in range(30):
        leader.propose(put(b"%d" % number))
        cluster.tick()
    cluster.cut_off = set()
    if has_started:
        cluster.message_filter = lambda sent: [
            one for one in sent if not isinstance(one[2].message, SnapshotChunk)
        ]
        cluster.tick(10)
        assert leader.replica.transfers.is_sending
    behind.free_bytes = other.free_bytes = 0  # no quorum has space, so the leader needs `behind`
    cluster.tick(20)
    leader.propose(delete(b"29"))
    cluster.tick(10)
    assert leader.value(b"29") is None
    deleted_at, indexes = leader.replica.applied[0], set()

    def record(sent: list[Sent]) -> list[Sent]:
        messages = [envelope.message for _, _, envelope in sent if envelope.group == GROUP]
        indexes.update(one.meta.index for one in messages if isinstance(one, SnapshotChunk))
        return sent

    cluster.message_filter = record
    behind.free_bytes = PLENTY_BYTES
    cluster.tick(30)
    assert behind.value(b"28") == b"v"
    assert min(indexes) >= deleted_at


def test_small_log_disk_stops_and_resumes_writes_beside_a_large_state_disk() -> None:
    machine = alone(RESERVED)
    machine.log_free_bytes, machine.log_volume_bytes = 999, 2000
    machine.tick()
    (request,) = machine.propose(put(b"k"))
    assert (
        "999 bytes for new data in log/; writes resume when 1,125" in machine.error(request).message
    )
    machine.log_free_bytes = 1125
    machine.tick()
    assert not machine.manager.disk_full


def test_small_volume_accepts_writes_again_below_twice_the_reserve() -> None:
    machine = alone(RESERVED)
    machine.volume_bytes = 2000
    for free_bytes in (999, 1124):
        machine.free_bytes = free_bytes
        machine.tick()
        (request,) = machine.propose(put(b"k"))
        assert "writes resume when 1,125 bytes are free" in machine.error(request).message
    machine.free_bytes = 1125
    machine.tick()
    (request,) = machine.propose(put(b"k"))
    machine.settle()
    assert machine.answers[request].HasField("put")


def run(machine: Machine, command: Submission) -> wire.Result:
    (request,) = machine.propose(command)
    machine.settle()
    return machine.answers[request]


KEYS, KEY_BYTES, VALUE_BYTES = 1000, 100, 1000
"""One command can delete these keys. The history copies their values, which are below 1 KiB."""
LOADED = 1 + KEYS
"""The revision after ``with_many_keys``."""


def key_of(number: int) -> bytes:
    return b"%0*d" % (KEY_BYTES, number)


def with_many_keys(keys: int = KEYS) -> Machine:
    """Return a node with keys of lease 7, whose deletion needs more space than one step has."""
    machine = alone(RESERVED)
    run(machine, Submission(lease_grant=wire.LeaseGrant(lease=7, ttl_ms=5000)))
    puts = (
        wire.Put(key=key_of(number), value=bytes(VALUE_BYTES), lease=7) for number in range(keys)
    )
    for one in puts:
        machine.propose(Submission(put=one))
    machine.settle()
    assert machine.replica.machine.status().revision == 1 + keys
    return machine


def history_bytes(machine: Machine) -> int:
    space = machine.replica.space
    rows = machine.engine.scan(table_prefix(space, Table.HISTORY), table_end(space, Table.HISTORY))
    return sum(len(value) for _, value in rows)


ALL_KEYS = wire.DeleteRange(key=b"0", range_end=b"9")


@pytest.mark.parametrize(
    "command",
    [
        Submission(delete_range=ALL_KEYS),
        Submission(txn=wire.Txn(success=[wire.Operation(delete_range=ALL_KEYS)])),
        Submission(lease_revoke=wire.LeaseRevoke(lease=7)),
        None,
    ],
    ids=["range", "txn", "revoke", "expiry"],
)
def test_large_delete_on_full_disk_pauses_deletes_until_its_copies_are_gone(
    command: Submission | None,
) -> None:
    machine = with_many_keys()
    run(machine, Submission(compact=Compact(revision=LOADED)))
    machine.free_bytes = 999
    machine.tick()
    if command is not None:
        run(machine, command)
    while machine.value(key_of(KEYS - 1)) is not None:
        machine.tick()
    assert run(machine, delete(b"k")).error == PAUSED
    machine.tick(5)
    assert history_bytes(machine) == 0
    assert run(machine, delete(b"k")).HasField("delete")


@pytest.mark.parametrize(
    ("free_bytes", "command"),
    [(999, delete(key_of(0))), (PLENTY_BYTES, Submission(delete_range=ALL_KEYS))],
    ids=["small delete", "enough space"],
)
def test_delete_that_fits_keeps_the_history(free_bytes: int, command: Submission) -> None:
    machine = with_many_keys()
    run(machine, Submission(compact=Compact(revision=LOADED)))
    machine.free_bytes = free_bytes
    machine.tick()
    run(machine, command)
    machine.tick()
    machine.free_bytes = 999
    machine.tick(5)
    assert machine.replica.machine.status().compacted_revision == LOADED


def test_delete_of_large_values_on_full_disk_copies_nothing_and_does_not_pause() -> None:
    machine = alone(RESERVED)
    for number in range(8):
        run(machine, put(b"%d" % number, bytes(512 * KIB)))
    run(machine, Submission(compact=Compact(revision=9)))
    machine.free_bytes = 999
    machine.tick()
    run(machine, Submission(delete_range=ALL_KEYS))
    assert machine.value(b"7") is None
    assert history_bytes(machine) < KIB
    assert run(machine, delete(b"k")).HasField("delete")


def test_partial_compaction_on_full_disk_limits_its_copies() -> None:
    keys = 4 * KEYS
    machine = with_many_keys(keys)
    for _ in range(4):
        deleted = run(machine, Submission(delete_range=ALL_KEYS)).delete_range
    machine.free_bytes = 999
    machine.tick()
    run(machine, Submission(compact=Compact(revision=1 + keys)))
    machine.tick(10)
    assert history_bytes(machine) < 3 * 512 * KIB
    run(machine, Submission(compact=Compact(revision=deleted.revision)))
    machine.tick(10)
    assert history_bytes(machine) == 0
