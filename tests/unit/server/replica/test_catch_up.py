"""A lagging follower receives compacted entries from the leader's disk instead of a snapshot."""

import dataclasses
from random import Random

import pytest

from kvorum_server.config.options import KIB, Config
from kvorum_server.events import Bootstrapped, EntriesRead
from kvorum_server.node.log_reads import LogReads
from kvorum_server.node.log_writer import LogWriter
from kvorum_server.replica.catch_up import CatchUp
from kvorum_server.storage.record import EntriesAppended, SnapshotInstalled
from kvorum_server.storage.retained_log import retained_name
from kvorum_server.types import AppendRequest, Entry, EntryKind, LogRead
from tests.unit.server.multigroup import manager_setup
from tests.unit.server.multigroup.manager_setup import GROUP, alone, put, trio

CONFIG = Config(
    segment_bytes=4 * KIB,
    checkpoint_entries=5,
    log_tail_entries=0,
    append_bytes_max=700,
    snapshot_window=2,
)


def write(cluster, leader, count=40):
    for number in range(count):
        leader.propose(put(b"key %d" % number, bytes(300)))
        cluster.settle()


def with_lagging_follower(**options):
    cluster = trio(dataclasses.replace(CONFIG, **options))
    leader, _, behind = cluster.machines
    cluster.cut_off = {behind.identity}
    write(cluster, leader)
    assert leader.replica.log_start > behind.replica.applied[0]
    return cluster, leader, behind


def snapshots_to_catch_up(cluster, leader, behind):
    cluster.cut_off = set()
    for _ in range(600):
        cluster.tick()
        if behind.replica.applied == leader.replica.applied:
            break
    assert behind.replica.applied == leader.replica.applied
    assert behind.value(b"key 39") == bytes(300)
    installed = [one for one in behind.log_records if isinstance(one, SnapshotInstalled)]
    return sum(one.group == GROUP for one in installed)


def retained_files(machine):
    machine.wal.check_invariants()
    return [name for name in machine.disk.names() if name.startswith("retained")]


def remove_unneeded(machine):
    while machine.wal.retained.unneeded():
        machine.wal.sync()


@pytest.mark.parametrize("protocol", ["raft", "paxos"])
def test_lagging_follower_gets_only_the_missed_entries(protocol, monkeypatch):
    def bootstrapped(record):
        record.protocol = protocol
        return Bootstrapped(record)

    monkeypatch.setattr(manager_setup, "Bootstrapped", bootstrapped)
    cluster, leader, behind = with_lagging_follower()
    assert len(retained_files(leader)) > 2
    missed = range(behind.replica.applied[0] + 1, leader.replica.log_start + 1)
    sent_indexes = []

    def record(sent):
        for _, target, envelope in sent:
            message = envelope.message
            if target == behind.identity and isinstance(message, AppendRequest):
                sent_indexes.extend(one.index for one in message.entries if envelope.group == GROUP)
        return sent

    cluster.message_filter = record
    assert snapshots_to_catch_up(cluster, leader, behind) == 0
    assert [index for index in sent_indexes if index in missed] == list(missed)
    cluster.tick(2)
    remove_unneeded(leader)
    assert retained_files(leader) == []


@pytest.mark.parametrize("seed", range(3))
def test_catch_up_survives_lost_duplicated_and_reordered_messages(seed):
    cluster, leader, behind = with_lagging_follower()
    random = Random(seed)

    def disturb(sent):
        copies = [
            one
            for one in sent
            for _ in range(random.choice((0, 1, 1, 1, 2)) if one[1] == behind.identity else 1)
        ]
        return random.sample(copies, len(copies))

    cluster.message_filter = disturb
    assert snapshots_to_catch_up(cluster, leader, behind) == 0


def test_nothing_is_retained_without_a_lagging_follower():
    cluster = trio(CONFIG)
    write(cluster, cluster.machines[0])
    cluster.tick()
    for machine in cluster.machines:
        remove_unneeded(machine)
        assert retained_files(machine) == []


@pytest.mark.parametrize("limit", ["budget", "free space"])
def test_segments_beyond_the_limit_are_deleted_and_a_snapshot_is_sent(limit):
    options = {"log_retention_bytes": 8 * KIB} if limit == "budget" else {}
    cluster, leader, behind = with_lagging_follower(**options)
    if limit == "free space":
        leader.free_bytes = 2 * CONFIG.disk_reserve_bytes + 8 * KIB
    cluster.tick()
    write(cluster, leader)
    cluster.tick()
    remove_unneeded(leader)
    assert GROUP not in leader.wal.retained.needed_after
    assert len(retained_files(leader)) <= 2, "only the catalog's entries are within the limit"
    assert not leader.manager.disk_full
    assert snapshots_to_catch_up(cluster, leader, behind) == 1


def with_two_full_followers(reserve_bytes):
    """Let one follower's disk fill up, and the other's after the leader has compacted its log."""
    cluster = trio(dataclasses.replace(CONFIG, disk_reserve_bytes=reserve_bytes))
    leader, current, behind = cluster.machines
    behind.free_bytes = 1
    cluster.tick(50)
    write(cluster, leader)
    assert leader.replica.log_start > behind.replica.applied[0]
    cluster.tick()
    current.free_bytes = 1
    cluster.tick(100)
    return cluster, leader, current, behind


def test_full_follower_gets_the_retained_entries_that_fit_its_reserve():
    _, leader, _, behind = with_two_full_followers(1024 * KIB)
    assert behind.replica.applied == leader.replica.applied


def test_full_follower_gets_many_retained_entries_only_if_the_quorum_needs_it():
    cluster, leader, current, behind = with_two_full_followers(32 * KIB)
    assert behind.value(b"key 0") is None
    cluster.cut_off = {current.identity}
    cluster.tick(300)
    assert leader.is_leader()
    assert behind.value(b"key 39") == bytes(300)


def test_corrupt_retained_segment_causes_a_snapshot():
    cluster, leader, behind = with_lagging_follower()
    leader.disk.open(retained_name(max(leader.wal.retained.sizes))).write(1000, b"corrupt")
    assert snapshots_to_catch_up(cluster, leader, behind) == 1


def test_new_leader_retains_entries_for_a_follower_that_has_not_responded():
    cluster = trio(CONFIG)
    old, leader, _ = cluster.machines
    cluster.cut_off = {old.identity}
    cluster.elect(leader)
    write(cluster, leader)
    assert snapshots_to_catch_up(cluster, leader, old) == 0


def test_follower_that_lacks_earlier_entries_gets_a_snapshot():
    cluster, old, behind = with_lagging_follower()
    leader = cluster.machines[1]
    assert old.replica.consensus.transfer(leader.replica.replica)
    cluster.tick(2)
    assert leader.is_leader()
    write(cluster, leader)
    assert retained_files(leader)
    assert snapshots_to_catch_up(cluster, leader, behind) == 1


def test_restart_deletes_retained_segments():
    _, leader, _ = with_lagging_follower()
    assert retained_files(leader)
    leader.start()
    assert retained_files(leader) == []


def test_overwritten_entry_is_never_read():
    machine = alone(dataclasses.replace(CONFIG, segment_bytes=64 * KIB))
    wal, replica = machine.wal, machine.replica.replica
    index = machine.replica.applied[0] + 1
    for term in (7, 8):
        offset = wal.durable_end.offset
        entry = Entry(index, term, EntryKind.COMMANDS, 1, 1, b"")
        wal.append([EntriesAppended(GROUP, replica, (entry,))])
        wal.sync()

    def read():
        request = LogRead(GROUP, replica, index, index)
        list(wal.begin_read([request]).steps())
        return request.entries

    assert read() == [entry]
    machine.disk.open(wal.segment_names[-1]).write(offset, bytes(200))
    assert read() == []


def test_rewind_resends_only_unacknowledged_entries():
    entries = [Entry(index, 1, EntryKind.COMMANDS, 1, 1, b"") for index in (1, 2, 3)]
    catch_up = CatchUp((0, 0))
    catch_up.unsent.extend(entries)
    assert [catch_up.next_entries(1) for _ in entries] == [(entry,) for entry in entries]
    catch_up.acknowledge(1)
    catch_up.rewind()
    assert catch_up.sent == (1, 1)
    assert catch_up.next_entries(KIB) == tuple(entries[1:])


def test_log_reads_wait_for_the_read_in_flight():
    machine = alone(dataclasses.replace(CONFIG, segment_bytes=64 * KIB))
    wal, index = machine.wal, machine.replica.applied[0]
    running, events = [], []
    writer = LogWriter(wal=wal, claim_idle_ms=50, sync=None, appended=None, disk_full=None)
    reads = LogReads(wal, writer, lambda *job: running.append(job), events.append, None)
    requests = [LogRead(GROUP, machine.replica.replica, index, index) for _ in range(2)]
    for request in requests:
        reads.add([request])
    for request in requests:
        ((steps, done),) = running
        running.clear()
        list(steps)
        done()
        assert isinstance(events[-1], EntriesRead)
        assert events.pop().read is request
        assert [entry.index for entry in request.entries] == [index]
    assert not running
