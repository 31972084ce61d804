"""Tests for `ReplicaManager.turn`, which takes events and returns messages and disk writes.

They check what it returns, which messages must wait for a disk sync, and which requests it rejects.
"""

import itertools
from dataclasses import replace

import pytest

from kvorum_proto import command_pb2 as wire
from kvorum_proto.command_pb2 import (
    BUSY,
    DISK_FULL,
    INVALID_REQUEST,
    LOCKED,
    NOT_LEADER,
    TOO_STALE,
    UNAVAILABLE,
    UNCERTAIN,
    WRONG_GROUP,
    Compact,
    Query,
    Submission,
)
from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_server.config.options import Config
from kvorum_server.events import (
    Appended,
    Bootstrapped,
    Disconnected,
    Event,
    Proposed,
    Queried,
    Received,
    StateCheckRequested,
    Ticked,
    TransferRequested,
)
from kvorum_server.multigroup.checkpoints import Checkpoints
from kvorum_server.replica.outbox import Outbox
from kvorum_server.replica.replica import Replica
from kvorum_server.state_machine import UnknownLevel
from kvorum_server.storage.errors import StateDamaged
from kvorum_server.storage.record import (
    BootstrapRecord,
    CheckpointTaken,
    EntriesAppended,
    LogCut,
    ReplicaCreated,
)
from kvorum_server.types import (
    AppendRequest,
    AppendResponse,
    Entry,
    EntryKind,
    Envelope,
    HeartbeatRequest,
    ReplicaRemoved,
    TimeoutNow,
    VoteRequest,
    VoteResponse,
)
from tests.unit.server.multigroup.manager_setup import (
    CLIENT,
    CONFIG,
    GROUP,
    PLENTY_BYTES,
    Machine,
    Sent,
    alone,
    bootstrap_record,
    delete,
    encoded,
    get,
    put,
    trio,
)


def with_options(**options: int) -> Config:
    return Config(**{"segment_bytes": 64 * 1024, "checkpoint_entries": 1 << 30} | options)  # type: ignore[arg-type]


# --- One node ---


def test_a_fresh_node_waits_for_its_cluster() -> None:
    machine = Machine(11)
    (request,) = machine.propose(put(b"k"))
    assert machine.error(request).code == UNAVAILABLE
    assert "start its other initial nodes" in machine.error(request).message


def test_bootstrap_record_is_durable_before_it_is_shared() -> None:
    machine = Machine(11)
    effects = machine.turn(Bootstrapped(bootstrap_record([11])))
    assert effects.append is not None
    kinds = [type(record) for record in effects.append.records]
    assert kinds == [BootstrapRecord, ReplicaCreated, ReplicaCreated]
    assert not machine.manager.has_bootstrapped
    machine.sync()
    assert machine.manager.has_bootstrapped


def test_a_put_is_not_answered_before_its_write_is_durable() -> None:
    machine = alone()
    (request,) = machine.propose(put(b"k"))
    machine.turn()
    assert request not in machine.answers
    assert machine.value(b"k") is None
    machine.sync()
    assert machine.answers[request].put.revision == 2
    assert machine.value(b"k") == b"v"


def test_one_turn_makes_one_entry_for_all_its_clients() -> None:
    machine = alone()
    events = [
        Proposed(client, GROUP, (client,), encoded(put(b"%d" % client))) for client in (1, 2, 3)
    ]
    effects = machine.turn(*events)
    assert effects.append is not None
    appended = [one for one in effects.append.records if isinstance(one, EntriesAppended)]
    ((entry,),) = (record.entries for record in appended)
    assert len(wire.CommandBatch.FromString(entry.payload).submissions) == 3
    replies = machine.sync().replies
    assert [(reply.connection, reply.ids) for reply in replies] == [(1, [1]), (2, [2]), (3, [3])]


def test_writes_share_a_sync_and_are_confirmed_together() -> None:
    machine = alone()
    first, second = machine.propose(put(b"a")) + machine.propose(put(b"b"))
    assert len(machine.writes) == 2
    machine.sync()
    assert {first, second} <= set(machine.answers)


def test_crash_loses_only_unacknowledged_writes() -> None:
    machine = alone()
    machine.propose(put(b"kept"))
    machine.sync()
    machine.propose(put(b"lost"))
    machine.crash()
    machine.start()
    machine.tick(CONFIG.election_ticks_max + 1)
    assert machine.value(b"kept") == b"v"
    assert machine.value(b"lost") is None


def test_disconnect_drops_pending_reads() -> None:
    machine = alone()
    (request,) = machine.ask(get(b"k", stale=True))
    machine.turn(Queried(CLIENT, GROUP, machine.request(), (get(b"k"),)), Disconnected(CLIENT))
    machine.settle()
    assert set(machine.answers) == {request}
    assert machine.replica.reads.waiting == 0


def test_request_for_absent_group_returns_wrong_group() -> None:
    machine = alone()
    machine.turn(
        Proposed(CLIENT, 99, (1,), encoded(put(b"k"))), Queried(CLIENT, 99, (2,), (get(b"k"),))
    )
    assert machine.error(1).code == machine.error(2).code == WRONG_GROUP


def test_too_many_commands_in_flight_return_busy() -> None:
    machine = alone(with_options(pending_commands_max=2))
    machine.propose(put(b"a"), put(b"b"))
    (third,) = machine.propose(put(b"c"))
    assert machine.error(third).code == BUSY
    assert machine.error(third).retry_after_ms > 0
    machine.sync()
    (fourth,) = machine.propose(put(b"d"))
    machine.sync()
    assert machine.answers[fourth].HasField("put")


def test_query_with_unknown_consistency_is_rejected() -> None:
    machine = alone()
    query = Query(get=wire.Get(key=b"k"))
    query.MergeFromString(b"\xa0\x01\x07")  # consistency = 7
    (request,) = machine.ask(query)
    assert machine.error(request).code == INVALID_REQUEST


def test_an_entry_of_an_unknown_feature_level_stops_the_node_before_applying() -> None:
    machine = Machine(22)
    machine.turn(Bootstrapped(bootstrap_record([11, 22])))
    machine.settle()
    later = FEATURE_LEVEL + 1
    entry = Entry(1, 1, EntryKind.COMMANDS, 0, later, encoded(put(b"k")))
    machine.turn(Received(11, (Envelope(GROUP, 1, 2, AppendRequest(1, 0, 0, (entry,), 1)),)))
    needed = f"entry 1 of group 1 needs feature level {later}.*upgrade"
    machine.settle()
    with pytest.raises(UnknownLevel, match=needed):
        machine.tick()
    assert machine.replica.machine.status().applied_index == 0


# --- A full disk ---


def test_full_disk_rejects_puts_and_admits_deletes() -> None:
    machine = alone(with_options(disk_reserve_bytes=1000))
    machine.propose(put(b"k"))
    machine.sync()
    machine.free_bytes = 999
    machine.tick()
    (refused,) = machine.propose(put(b"k2"))
    assert machine.error(refused).code == DISK_FULL
    assert machine.value(b"k") == b"v"
    freeing = machine.propose(delete(b"k"), Submission(compact=Compact(revision=2)))
    machine.sync()
    assert [machine.answers[one].WhichOneof("result") for one in freeing] == ["delete", "compact"]


@pytest.mark.parametrize(("free_bytes", "is_full"), [(1999, True), (2000, False)])
def test_a_disk_is_usable_again_above_twice_the_reserve(free_bytes: int, is_full: bool) -> None:
    machine = alone(with_options(disk_reserve_bytes=1000))
    machine.free_bytes = 0
    machine.tick()
    machine.free_bytes = free_bytes
    machine.tick()
    (request,) = machine.propose(put(b"k"))
    machine.settle()
    assert machine.answers[request].HasField("error") == is_full


def test_leader_with_full_disk_transfers_leadership() -> None:
    cluster = trio()
    full = cluster.machines[0]
    full.free_bytes = 0
    cluster.tick(10)
    assert not full.is_leader()
    (leader,) = [machine for machine in cluster.machines if machine.is_leader()]
    (request,) = leader.propose(put(b"k"))
    cluster.settle()
    assert leader.answers[request].HasField("put")


def test_quorum_of_full_disks_rejects_puts() -> None:
    cluster = trio()
    leader, *followers = cluster.machines
    for follower in followers:
        follower.free_bytes = 0
    cluster.tick(10)
    (request,) = leader.propose(put(b"k"))
    assert leader.error(request).code == DISK_FULL


# --- Three nodes ---


def test_a_follower_does_not_accept_before_its_own_write_is_durable() -> None:
    cluster = trio()
    leader, follower, _ = cluster.machines
    leader.propose(put(b"k"))
    cluster.deliver()
    assert follower.writes
    assert not [e for _, e in follower.sent if isinstance(e.message, AppendResponse)]
    follower.sync()
    answers = [e.message for _, e in follower.sent if isinstance(e.message, AppendResponse)]
    assert [answer.accepted for answer in answers] == [True]


def test_append_response_is_dropped_if_term_ends_before_sync() -> None:
    cluster = trio()
    leader, follower, _ = cluster.machines
    leader.propose(put(b"k"))
    cluster.deliver()
    term = follower.replica.consensus.term
    vote = VoteRequest(term + 1, 99, term, transfer=True)
    follower.turn(Received(33, (Envelope(GROUP, 3, 2, vote),)))
    follower.sync()
    messages = [e.message for _, e in follower.sent]
    assert not [message for message in messages if isinstance(message, AppendResponse)]
    assert VoteResponse(term + 1, granted=True) in messages


def test_a_leader_replicates_before_its_own_write_is_durable() -> None:
    cluster = trio()
    leader, *followers = cluster.machines
    (request,) = leader.propose(put(b"k"))
    for _ in range(3):
        cluster.deliver()
        for follower in followers:
            if follower.writes:
                follower.sync()
    cluster.deliver()
    assert leader.writes
    assert request not in leader.answers, "the entry is committed but not durable on the leader"
    leader.sync()
    assert leader.answers[request].HasField("put")


def test_follower_redirects_to_leader() -> None:
    cluster = trio()
    follower = cluster.machines[1]
    write = follower.propose(put(b"k"))[0]
    read = follower.ask(get(b"k"))[0]
    for request in (write, read):
        assert follower.error(request).code == NOT_LEADER
        assert follower.error(request).leader == "n1:7400"


def test_lost_leadership_makes_commands_uncertain_and_rejects_reads() -> None:
    cluster = trio()
    old, new, _ = cluster.machines
    cluster.cut_off = {old.identity}
    (write,) = old.propose(put(b"k", b"old"))
    (read,) = old.ask(get(b"k"))
    cluster.settle()
    cluster.elect(new)
    cluster.cut_off = set()
    cluster.tick(5)
    assert old.error(write).code == UNCERTAIN
    assert old.error(read).code == NOT_LEADER
    assert old.value(b"k") is None


def test_a_linearizable_read_takes_a_round_and_a_stale_one_does_not() -> None:
    cluster = trio()
    leader, follower, _ = cluster.machines
    leader.propose(put(b"k"))
    cluster.settle()
    (linearizable,) = leader.ask(get(b"k"))
    assert linearizable not in leader.answers
    rounds = [e for _, e in leader.sent if isinstance(e.message, HeartbeatRequest)]
    assert rounds
    cluster.settle()
    assert leader.answers[linearizable].get.item.value == b"v"
    (stale,) = follower.ask(get(b"k", stale=True))
    assert stale in follower.answers


def test_isolated_follower_rejects_bounded_stale_read() -> None:
    cluster = trio()
    cluster.tick(3 * CONFIG.heartbeat_ticks)
    follower = cluster.machines[1]
    (fresh,) = follower.ask(get(b"k", stale=True, staleness_ms_max=500))
    cluster.cut_off = {follower.identity}
    follower.now += 600
    (bounded,) = follower.ask(get(b"k", stale=True, staleness_ms_max=500))
    (unbounded,) = follower.ask(get(b"k", stale=True))
    assert follower.answers[fresh].HasField("get")
    assert follower.error(bounded).code == TOO_STALE
    assert follower.answers[unbounded].HasField("get")


def test_leader_confirms_leadership_for_bounded_stale_read() -> None:
    cluster = trio()
    leader = cluster.machines[0]
    leader.now += 501
    (bounded,) = leader.ask(get(b"k", stale=True, staleness_ms_max=500))
    assert bounded not in leader.answers, "it may have been deposed long ago"
    cluster.settle()
    assert leader.answers[bounded].HasField("get")


def test_bounded_stale_read_fails_on_lock_older_than_bound() -> None:
    cluster = trio()
    leader, follower, _ = cluster.machines
    opening = leader.propose(wire.Submission(session_open=wire.SessionOpen()))[0]
    cluster.settle()
    prepare = wire.Submission(session=leader.answers[opening].session_open.session, sequence=1)
    prepare.prepare.transaction.MergeFrom(
        wire.TransactionId(number=b"t" * 16, primary=GROUP + 1, not_after=1 << 40)
    )
    prepare.prepare.part.writes.add().put.key = b"k"
    (prepared,) = leader.propose(prepare)
    cluster.settle()
    assert leader.answers[prepared].HasField("done")
    cluster.tick(450 // CONFIG.tick_ms)
    for machine in (leader, follower):
        old, newer = machine.ask(
            get(b"k", stale=True, staleness_ms_max=1000),
            get(b"k", stale=True, staleness_ms_max=400),
        )
        cluster.settle()
        assert machine.answers[old].HasField("get")
        assert machine.error(newer).code == LOCKED


def test_a_message_from_the_wrong_node_is_dropped() -> None:
    cluster = trio()
    leader, follower, _ = cluster.machines
    term = leader.replica.consensus.term
    follower.turn(Received(33, (Envelope(GROUP, 1, 2, TimeoutNow(term)),)))
    assert follower.replica.consensus.role.value == "follower"
    follower.turn(Received(11, (Envelope(GROUP, 1, 2, TimeoutNow(term)),)))
    assert follower.replica.consensus.role.value == "candidate"


def test_message_to_removed_replica_gets_removal_notice() -> None:
    machine = alone()
    machine.manager._replicas.retired[5] = 3
    machine.sent.clear()
    machine.turn(Received(22, tuple(Envelope(5, 9, id_, TimeoutNow(1)) for id_ in (2, 3, 4))))
    assert machine.sent == [
        (22, Envelope(5, 2, 9, ReplicaRemoved(2))),
        (22, Envelope(5, 3, 9, ReplicaRemoved(3))),
    ]


def test_leadership_is_transferred_on_request() -> None:
    cluster = trio()
    old, _, wanted = cluster.machines
    old.turn(TransferRequested(GROUP, wanted.identity))
    cluster.settle()
    assert wanted.is_leader()
    assert not old.is_leader()


# --- Checkpoints and the log ---


def test_checkpoint_is_durable_before_log_compaction() -> None:
    machine = alone(with_options(checkpoint_entries=5, log_tail_entries=0))
    for number in range(5):
        machine.propose(put(b"%d" % number))
        machine.sync()
    assert machine.flushes
    assert not any(isinstance(record, LogCut) for record in machine.log_records)
    effects = machine.flush()
    assert effects.append is not None
    kinds = [type(record) for record in effects.append.records]
    assert kinds[0] is CheckpointTaken
    assert set(kinds[1:]) == {LogCut}
    machine.settle()
    machine.crash()
    machine.start()
    assert machine.recovered.replicas[GROUP].log_start[0] > 0
    machine.tick(CONFIG.election_ticks_max + 1)
    assert machine.value(b"4") == b"v"


def test_overlong_log_of_small_commands_is_compacted() -> None:
    """Entry overhead counts toward the limit; otherwise a full log would stay full."""
    machine = alone(with_options(log_bytes_max=500, log_tail_entries=0))
    for _ in range(50):
        (written,) = machine.propose(put(b"k"))
        machine.settle()
        machine.tick()
        assert machine.answers[written].HasField("put")


def test_overlong_log_is_compacted_without_new_checkpoint() -> None:
    """A follower restarts with a log that is over its size limit and already covered by a
    checkpoint. It accepts no entries until it compacts that log.
    """
    cluster = trio()
    leader, follower, _ = cluster.machines
    for _ in range(20):
        leader.propose(put(b"k", b"v" * 500))
        cluster.tick(2)
    cluster.tick(10)
    follower.config = replace(CONFIG, log_bytes_max=2000)
    follower.start()
    assert follower.replica.checkpoint_index == leader.replica.applied[0]
    assert follower.replica.consensus.log_is_overlong
    leader.propose(put(b"k", b"later"))
    cluster.tick(40)
    assert follower.value(b"k") == b"later"


def test_state_older_than_checkpoint_is_rejected() -> None:
    machine = alone(with_options(checkpoint_entries=5, log_tail_entries=0))
    for number in range(6):
        machine.propose(put(b"%d" % number))
        machine.settle()
    for space in machine.engine.spaces():
        machine.engine.drop(space)
    with pytest.raises(StateDamaged, match=r"the state of group . ends at entry 0"):
        machine.start()


def test_orphaned_rows_are_deleted_at_startup() -> None:
    machine = alone()
    machine.engine.write({(1 << 30).to_bytes(4, "big") + b"garbage": b"x"})
    named = {replica.space for replica in machine.manager.replicas.values()}
    machine.start()
    assert set(machine.engine.spaces()) <= named


def test_flush_requests_during_flush_share_next_one() -> None:
    replicas: dict[int, Replica] = {}
    checkpoints = Checkpoints(CONFIG, replicas)
    done: list[str] = []
    checkpoints.after_flush(lambda _: done.append("first"))
    assert checkpoints.begin() == 1
    checkpoints.after_flush(lambda _: done.append("second"))
    checkpoints.after_flush(lambda _: done.append("third"))
    assert checkpoints.begin() is None
    checkpoints.done(1, Outbox())
    assert done == ["first"]
    assert checkpoints.begin() == 2
    checkpoints.done(2, Outbox())
    assert done == ["first", "second", "third"]


# --- Time ---


def test_stall_advances_log_time_by_at_most_one_election_timeout() -> None:
    machine = alone()
    before = machine.replica.machine.status().log_time
    machine.now += 60_000
    machine.propose(put(b"k"))
    machine.sync()
    elapsed = machine.replica.machine.status().log_time - before
    assert elapsed <= CONFIG.election_timeout_ms + CONFIG.tick_ms * (CONFIG.election_ticks_max + 2)
    machine.turn(Ticked(PLENTY_BYTES), Appended(0))
    with pytest.raises(AssertionError, match="went backwards"):
        machine.manager.turn(0, [Ticked(PLENTY_BYTES)])


# --- Responses to the leader ---


def acknowledgements_of_put(leader: Machine, followers: list[Machine]) -> list[Event]:
    """Propose a put and return its acknowledgements, as events to pass to `leader`.

    The first event reports the leader's own disk sync. The others are the followers' responses.
    """
    leader.propose(put(b"k"))
    (write,), leader.writes = leader.writes, []
    leader.wal.append(write.records)
    leader.wal.sync()
    responses: list[Event] = [Appended(write.number)]
    appends = dict(leader.sent)
    leader.sent = []
    for follower in followers:
        follower.turn(Received(leader.identity, (appends[follower.identity],)))
        follower.sync()
        responses += [Received(follower.identity, (answer,)) for _, answer in follower.sent]
        follower.sent = []
    return responses


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
def test_put_is_answered_once_it_is_committed_and_durable_on_the_leader(
    order: tuple[int, ...],
) -> None:
    cluster = trio()
    leader, *followers = cluster.machines
    cluster.tick(8)
    responses = acknowledgements_of_put(leader, followers)
    replied = []
    for position in order:
        leader.turn(responses[position])
        while leader.manager.has_work:
            leader.turn()
        leader.manager.check_invariants()
        replied.append(leader.last_request in leader.answers)
    assert leader.answers[leader.last_request].HasField("put")
    # The second event commits. If the leader's sync comes last, apply waits for it.
    assert replied == [False, order[2] != 0, True]
    cluster.tick(8)
    assert [machine.value(b"k") for machine in cluster.machines] == [b"v"] * 3


def test_idle_leader_wakes_to_send_commit_index() -> None:
    cluster = trio()
    leader, *followers = cluster.machines
    cluster.tick(8)
    own, first, second = acknowledgements_of_put(leader, followers)
    while leader.turn(own, first).again:
        own = first = Ticked(PLENTY_BYTES)
    leader.settle()
    leader.tick()
    leader.sent = []
    leader.turn(second)
    assert leader.manager.skippable_ticks == 0
    leader.tick()
    assert followers[1].identity in {target for target, _ in leader.sent}


def test_late_response_completes_leader_transfer() -> None:
    cluster = trio()
    leader, *followers = cluster.machines
    cluster.tick(8)
    own, first, second = acknowledgements_of_put(leader, followers)
    leader.turn(own, first)
    leader.turn(TransferRequested(GROUP, followers[1].identity))
    leader.settle()
    assert not leader.manager.has_work
    leader.turn(second)  # the transfer target has caught up
    assert TimeoutNow in {type(envelope.message) for _, envelope in leader.sent}


def test_late_response_can_commit_under_joint_configuration() -> None:
    cluster = trio(count=4)
    leader, leaving, late, _ = cluster.machines
    cluster.tick(8)
    withheld: list[Envelope] = []

    def withhold(sent: list[Sent]) -> list[Sent]:
        withheld.extend(envelope for source, _, envelope in sent if source is late)
        return [one for one in sent if one[0] is not late]

    def reconfigure(outgoing: tuple[int, ...]) -> None:
        present = leader.replica.consensus.configuration
        leader.replica.reconfigure(replace(present, voters=(1, 3, 4), outgoing=outgoing), 1)
        leader.turn(StateCheckRequested())  # any event that involves all replicas

    cluster.message_filter = withhold
    reconfigure(outgoing=(1, 2, 3))
    cluster.settle()
    cluster.cut_off.add(leaving.identity)
    (request,) = leader.propose(put(b"k"))
    cluster.settle()
    reconfigure(outgoing=())
    assert request not in leader.answers
    leader.turn(Received(late.identity, (withheld[0],)))
    while leader.manager.has_work:
        leader.turn()
    assert leader.answers[request].HasField("put")


# --- Order within a turn ---


def test_a_follower_acknowledges_before_it_applies() -> None:
    machine = Machine(22)
    machine.turn(Bootstrapped(bootstrap_record([11, 22])))
    machine.settle()
    payload = encoded(put(b"k", b"v" * 5000))
    first, second = (Entry(n, 1, EntryKind.COMMANDS, 0, 1, payload) for n in (1, 2))
    machine.turn(Received(11, (Envelope(GROUP, 1, 2, AppendRequest(1, 0, 0, (first,), 0)),)))
    machine.settle()
    machine.turn(Received(11, (Envelope(GROUP, 1, 2, AppendRequest(1, 1, 1, (second,), 1)),)))
    assert machine.replica.applied[0] == 0, "the new entry is written first"
    acknowledging = machine.sync()
    assert acknowledging.messages[11], "the acknowledgement is sent in the turn of the sync"
    assert machine.replica.applied[0] == 0
    assert acknowledging.again, "the next turn follows immediately"
    machine.turn()
    assert machine.replica.applied[0] == 1


def test_follower_applies_small_entries_in_batches() -> None:
    cluster = trio()
    leader, follower, _ = cluster.machines
    before = follower.replica.applied[0]
    for number in range(3):
        leader.propose(put(b"%d" % number))
        cluster.settle()
    assert follower.replica.applied[0] == before
    assert follower.value(b"0") == b"v", "a read does not wait for the batch"
    leader.propose(put(b"3"))
    cluster.settle()
    assert follower.replica.applied != leader.replica.applied
    cluster.tick(2)
    assert follower.replica.applied == leader.replica.applied
    for number in range(40):
        leader.propose(put(b"%d" % number))
        cluster.settle()
    assert leader.replica.applied[0] - follower.replica.applied[0] < 20, (
        "a large backlog is applied without delay"
    )


def test_candidate_without_quorum_logs_once_per_term() -> None:
    cluster = trio()
    isolated, *others = cluster.machines
    cluster.cut_off = {machine.identity for machine in others}
    cluster.tick(20 * CONFIG.election_ticks_max)
    roles = [change.details for change in isolated.transitions if change.group == GROUP]
    assert [role["term"] for role in roles if role.get("reason") == "timeout"] == [0, 1]
