"""Requests between groups on different nodes; the test delivers the messages."""

from dataclasses import replace

import pytest

from kvorum_proto import command_pb2 as wire
from kvorum_server.config.options import Config
from kvorum_server.events import Proposed
from kvorum_server.multigroup.group_requests import EARLY_RETRIES_MAX, RETRY_TICKS_MIN
from kvorum_server.multigroup.leadership import hand_over
from kvorum_server.replica.rejections import busy_result
from kvorum_server.types import AppendRequest, GroupAnswer, GroupCall, GroupId
from tests.unit.server.kv.transaction_setup import decide
from tests.unit.server.multigroup.manager_setup import (
    CLIENT,
    CONFIG,
    Machine,
    Sent,
    Trio,
    encoded,
    put,
)

PRIMARY, OTHER = 1, 2


def two_leaders(log_inflight_bytes_max: int = CONFIG.log_inflight_bytes_max) -> Trio:
    """Return three nodes with two partitions that have different leaders."""
    config = Config(
        segment_bytes=CONFIG.segment_bytes, log_inflight_bytes_max=log_inflight_bytes_max
    )
    cluster = Trio(config, partitions=2)
    cluster.elect(cluster.machines[0])
    cluster.tick(4)
    for group, machine in ((PRIMARY, cluster.machines[0]), (OTHER, cluster.machines[1])):
        leader = leader_of(cluster, group)
        if leader is not machine:
            hand_over(leader.manager.replicas[group], leader.manager.peers, machine.identity)
            cluster.tick(4)
        assert leader_of(cluster, group) is machine
    return cluster


def leader_of(cluster: Trio, group: GroupId) -> Machine:
    (leader,) = [machine for machine in cluster.machines if machine.is_leader(group)]
    return leader


def submit(cluster: Trio, group: GroupId, submission: wire.Submission) -> wire.Result:
    """Submit a client command and return its result."""
    leader = leader_of(cluster, group)
    (request,) = leader.request()
    leader.turn(Proposed(CLIENT, group, (request,), encoded(submission)))
    cluster.settle()
    return leader.answers[request]


def transfer(cluster: Trio) -> wire.TransactionId:
    """Prepare a transaction that writes key "b" in the group OTHER, and return its ID."""
    session = submit(cluster, OTHER, wire.Submission(session_open=wire.SessionOpen()))
    identity = wire.TransactionId(number=b"t" * 16, primary=PRIMARY, not_after=5000)
    prepare = wire.Submission(
        session=session.session_open.session,
        sequence=1,
        prepare=wire.Prepare(
            transaction=identity,
            part=wire.TransactionPart(writes=[wire.Operation(put=wire.Put(key=b"b", value=b"2"))]),
        ),
    )
    assert submit(cluster, OTHER, prepare).HasField("done")
    return identity


def commit(cluster: Trio, identity: wire.TransactionId) -> None:
    decide = wire.Decide(transaction=identity, commit=True, participants=[OTHER])
    result = submit(cluster, PRIMARY, wire.Submission(decide=decide))
    assert result.decide.outcome == wire.COMMITTED


def other_value(cluster: Trio) -> bytes | None:
    """Return the value in the other group, or None while the key is locked."""
    leader = leader_of(cluster, OTHER)
    result = leader.manager.replicas[OTHER].machine.read(wire.Query(get=wire.Get(key=b"b")))
    assert isinstance(result, wire.Result)
    return result.get.item.value if result.HasField("get") else None


def test_primary_finishes_participants_after_commit() -> None:
    """After the commit, the participant applies its write within one tick. One tick later, neither
    group has anything left to send for the transaction.
    """
    cluster = two_leaders()
    # No client is waiting for the locks, so each step may wait one tick to be batched.
    commit(cluster, transfer(cluster))
    cluster.tick()
    assert other_value(cluster) == b"2"
    cluster.tick()
    for group in (PRIMARY, OTHER):
        machine = leader_of(cluster, group).manager.replicas[group].machine
        assert list(machine.deferred_requests(1 << 40, ())) == []


@pytest.mark.parametrize("lost", [GroupCall, GroupAnswer])
def test_lost_call_or_response_is_retried(lost: type) -> None:
    cluster = two_leaders()
    identity = transfer(cluster)

    def lose(sent: list[Sent]) -> list[Sent]:
        return [one for one in sent if not isinstance(one[2].message, lost)]

    cluster.message_filter = lose
    commit(cluster, identity)
    cluster.tick()
    assert (other_value(cluster) is None) == (lost is GroupCall)
    cluster.message_filter = lambda sent: sent
    cluster.tick(RETRY_TICKS_MIN + 2)
    assert other_value(cluster) == b"2"
    assert (
        list(leader_of(cluster, PRIMARY).manager.replicas[PRIMARY].machine.deferred_requests(0, ()))
        == []
    )


def test_call_to_busy_leader_is_retried_at_next_tick() -> None:
    """The call notifies a participant of a commit. The participant holds the transaction's locks
    until the call succeeds, so a slow retry would block other clients.
    """
    cluster = two_leaders()
    identity = transfer(cluster)
    nodes = {machine.identity: machine for machine in cluster.machines}
    refused = []

    def reject(sent: list[Sent]) -> list[Sent]:
        left = []
        for one in sent:
            sender, target, envelope = one
            if isinstance(envelope.message, GroupCall):
                answer = GroupAnswer(envelope.message.number, busy_result(1))
                one = (nodes[target], sender.identity, replace(envelope, message=answer))
                refused.append(target)
            left.append(one)
        return left

    cluster.message_filter = reject
    commit(cluster, identity)
    assert refused == [cluster.machines[1].identity], "only the leader can handle the call"
    assert other_value(cluster) is None
    cluster.message_filter = lambda sent: sent
    cluster.tick(2)
    assert other_value(cluster) == b"2"


def test_many_rejected_calls_are_not_all_retried_at_next_tick() -> None:
    cluster = two_leaders()
    calls = []

    def reject(sent: list[Sent]) -> list[Sent]:
        left = []
        for one in sent:
            sender, target, envelope = one
            if isinstance(envelope.message, GroupCall) and envelope.group == OTHER:
                calls.append(envelope)
                answer = GroupAnswer(envelope.message.number, busy_result(1))
                one = (cluster.named(target), sender.identity, replace(envelope, message=answer))
            left.append(one)
        return left

    cluster.message_filter = reject
    leader = leader_of(cluster, PRIMARY)
    aborts = [decide(name=str(one), commit=False) for one in range(EARLY_RETRIES_MAX + 5)]
    leader.propose(*aborts)
    cluster.settle()
    assert len(calls) == len(aborts)
    cluster.tick()
    assert len(calls) == len(aborts) + EARLY_RETRIES_MAX
    cluster.message_filter = lambda sent: sent
    cluster.tick(RETRY_TICKS_MIN + 3)
    assert list(leader.manager.replicas[PRIMARY].machine.deferred_requests(0, ())) == []


def test_call_result_is_kept_until_log_has_capacity() -> None:
    """Group PRIMARY gets a response from group OTHER, but its log is too full to record it. PRIMARY
    must keep the response, because every repeated call would add an entry to OTHER's log.
    """
    cluster = two_leaders(log_inflight_bytes_max=1)
    identity = transfer(cluster)
    lost: tuple[GroupId, type] = (OTHER, GroupCall)
    finishes = 0

    def lose(sent: list[Sent]) -> list[Sent]:
        nonlocal finishes
        left = [one for one in sent if (one[2].group, type(one[2].message)) != lost]
        calls = [one[2].message for one in left if isinstance(one[2].message, GroupCall)]
        for call in calls:
            (submission,) = wire.CommandBatch.FromString(call.commands).submissions
            finishes += submission.HasField("finish")
        return left

    cluster.message_filter = lose
    commit(cluster, identity)
    leader, lost = leader_of(cluster, PRIMARY), (PRIMARY, AppendRequest)
    leader.turn(Proposed(CLIENT, PRIMARY, leader.request(), encoded(put(b"a"))))
    cluster.tick(RETRY_TICKS_MIN + 2)
    assert finishes == 1
    cluster.tick(3 * RETRY_TICKS_MIN)
    lost = (PRIMARY, GroupCall)
    cluster.tick(2)
    assert other_value(cluster) == b"2"
    assert list(leader.manager.replicas[PRIMARY].machine.deferred_requests(0, ())) == []
    assert finishes == 1


def test_new_leader_finishes_decided_transaction() -> None:
    cluster = two_leaders()
    identity = transfer(cluster)
    cluster.message_filter = lambda sent: [
        one for one in sent if not isinstance(one[2].message, GroupCall)
    ]
    commit(cluster, identity)
    cluster.message_filter = lambda sent: sent
    old, new = cluster.machines[0], cluster.machines[2]
    hand_over(old.manager.replicas[PRIMARY], old.manager.peers, new.identity)
    cluster.tick(4)
    assert leader_of(cluster, PRIMARY) is new
    assert other_value(cluster) == b"2"


def test_locks_of_dead_client_are_released_after_deadline() -> None:
    cluster = two_leaders()
    transfer(cluster)
    cluster.tick(CONFIG.transaction_patience_ms // CONFIG.tick_ms + RETRY_TICKS_MIN)
    assert other_value(cluster) is None
    log_time = leader_of(cluster, PRIMARY).manager.replicas[PRIMARY].log_time
    cluster.tick((5000 - log_time) // CONFIG.tick_ms + 2 * RETRY_TICKS_MIN)
    submit(cluster, OTHER, put(b"b", b"free"))
    assert other_value(cluster) == b"free"


def test_no_client_may_finish_a_transaction() -> None:
    cluster = two_leaders()
    identity = transfer(cluster)
    finish = wire.Submission(finish=wire.Finish(transaction=identity, committed=True))
    assert submit(cluster, OTHER, finish).error.code == wire.INVALID_REQUEST
    assert other_value(cluster) is None


def test_participants_do_not_suppress_each_others_queries_for_an_outcome() -> None:
    cluster = Trio(CONFIG, partitions=3)
    cluster.elect(cluster.machines[0])
    cluster.tick(4)
    identity = wire.TransactionId(number=b"t" * 16, primary=PRIMARY, not_after=5000)
    prepare = wire.Prepare(transaction=identity, part=wire.TransactionPart(everything=True))
    in_flight = set()  # shared by all groups of a node
    for group in (OTHER, OTHER + 1):
        opened = submit(cluster, group, wire.Submission(session_open=wire.SessionOpen()))
        command = wire.Submission(session=opened.session_open.session, sequence=1, prepare=prepare)
        assert not submit(cluster, group, command).HasField("error")
        machine = leader_of(cluster, group).manager.replicas[group].machine
        (request,) = machine.deferred_requests(1 << 40, in_flight)
        in_flight.add(request.name)
