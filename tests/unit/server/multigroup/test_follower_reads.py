"""Linearizable reads at followers, and read-only txns as queries."""

import pytest

from kvorum_proto import command_pb2 as wire
from kvorum_server.events import CommitReported
from kvorum_server.types import (
    AppendRequest,
    HeartbeatRequest,
    ReadIndexRequest,
    ReadIndexResponse,
)
from tests.unit.server.multigroup.follower_read_setup import cluster_with_key, drop
from tests.unit.server.multigroup.manager_setup import CONFIG, GROUP, put

GET = wire.Query(get=wire.Get(key=b"k"), any_replica=True)
READ = wire.Operation(range=wire.Range(key=b"k"))


def answer(cluster, machine, query):
    (request,) = machine.ask(query)
    cluster.settle()
    return machine.answers[request]


@pytest.mark.parametrize(("count", "needs_round"), [(3, False), (5, True)])
def test_follower_serves_acknowledged_write_without_a_tick(count, needs_round):
    cluster, kinds = cluster_with_key(count), set()
    follower = cluster.machines[1]
    assert follower.value(b"k") is None
    cluster.message_filter = lambda sent: kinds.update(type(s[2].message) for s in sent) or sent
    assert answer(cluster, follower, GET).get.item.value == b"v"
    assert (HeartbeatRequest in kinds) == needs_round


@pytest.mark.parametrize(("later_terms", "value"), [(0, b"v"), (1, None)])
def test_reported_commit_is_applied_only_in_the_term_of_the_follower(later_terms, value):
    cluster = cluster_with_key()
    leader, follower = cluster.machines[0].manager.replicas[GROUP].consensus, cluster.machines[1]
    cluster.message_filter = lambda sent: []
    follower.turn(CommitReported(GROUP, leader.term + later_terms, leader.commit, is_awaited=True))
    cluster.settle()
    assert follower.value(b"k") == value


def test_commit_reported_before_its_entry_arrives_is_remembered():
    cluster = cluster_with_key()
    leader, follower = cluster.machines[0].manager.replicas[GROUP].consensus, cluster.machines[1]
    index, consensus = leader.commit + 1, follower.manager.replicas[GROUP].consensus
    follower.turn(CommitReported(GROUP, leader.term, index, is_awaited=False))
    assert consensus.commit == index - 1
    cluster.machines[0].propose(put(b"next"))
    cluster.settle()
    assert consensus.commit == index


def test_reads_behind_a_request_share_the_next_one():
    cluster, sent = cluster_with_key(), []
    follower = cluster.machines[1]
    cluster.message_filter = lambda batch: sent.extend(batch) or batch
    requests = [follower.ask(GET)[0] for _ in range(4)]
    cluster.settle()
    assert all(follower.answers[request].get.item.value == b"v" for request in requests)
    assert sum(isinstance(one[2].message, ReadIndexRequest) for one in sent) == 2


@pytest.mark.parametrize(
    "query",
    [
        wire.Query(get=GET.get),
        wire.Query(get=GET.get, any_replica=True, asked_at=1),
        wire.Query(get=GET.get, any_replica=True, consistency=wire.Query.OPTIMISTIC),
        wire.Query(lease=wire.LeaseQuery(lease=1), any_replica=True),
    ],
)
def test_follower_redirects_query_that_needs_the_leader(query):
    follower = cluster_with_key().machines[1]
    (request,) = follower.ask(query)
    assert follower.error(request).code == wire.NOT_LEADER
    assert not follower.sent


@pytest.mark.parametrize("lost", [ReadIndexResponse, AppendRequest])
def test_follower_redirects_read_after_lost_message(lost):
    cluster = cluster_with_key()
    leader, follower, _ = cluster.machines
    cluster.cut_off = {follower.identity}
    leader.propose(put(b"k", b"new"))
    cluster.settle()
    cluster.cut_off = set()
    drop(cluster, lost)
    (request,) = follower.ask(GET)
    cluster.tick(CONFIG.election_ticks_min + 1)
    assert follower.error(request).code == wire.NOT_LEADER
    drop(cluster, ())
    cluster.tick(2 * CONFIG.heartbeat_ticks)
    assert answer(cluster, follower, GET).get.item.value == b"new"


@pytest.mark.parametrize("node", [0, 1], ids=["leader", "follower"])
def test_txn_query_returns_the_result_of_the_command_without_an_entry(node):
    cluster = cluster_with_key()
    leader = cluster.machines[0]
    absent = wire.Compare(key=b"k", version=0)
    txn = wire.Txn(compares=[absent], failure=[READ, wire.Operation(txn=wire.Txn(success=[READ]))])
    last = leader.replica.consensus.last
    result = answer(cluster, cluster.machines[node], wire.Query(txn=txn, any_replica=True))
    assert leader.replica.consensus.last == last
    (request,) = leader.propose(wire.Submission(txn=txn))
    cluster.settle()
    assert result == leader.answers[request]
    assert result.txn.results[0].range.items[0].value == b"v"


@pytest.mark.parametrize(
    ("operations", "code"),
    [
        ([wire.Operation(put=wire.Put(key=b"k"))], wire.INVALID_REQUEST),
        (
            [wire.Operation(txn=wire.Txn(success=[{"delete": {"key": b"k"}}]))],
            wire.INVALID_REQUEST,
        ),
        ([READ] * (CONFIG.transaction_operations_max + 1), wire.LIMIT_EXCEEDED),
    ],
)
def test_invalid_txn_query_is_rejected(operations, code):
    cluster = cluster_with_key()
    leader = cluster.machines[0]
    assert answer(cluster, leader, wire.Query(txn=wire.Txn(failure=operations))).error.code == code
    assert leader.value(b"k") == b"v"


@pytest.mark.parametrize("query", [GET, wire.Query(txn=wire.Txn(success=[READ]), any_replica=True)])
def test_locked_read_is_redirected_by_follower_and_waits_at_leader(query):
    cluster = cluster_with_key()
    leader, follower, _ = cluster.machines
    (opened,) = leader.propose(wire.Submission(session_open=wire.SessionOpen()))
    cluster.settle()
    prepare = wire.Prepare(
        transaction=wire.TransactionId(primary=GROUP + 1, number=b"t" * 16),
        part=wire.TransactionPart(writes=[wire.Operation(put=wire.Put(key=b"k"))]),
    )
    session = leader.answers[opened].session_open.session
    leader.propose(wire.Submission(session=session, sequence=1, prepare=prepare))
    cluster.settle()
    assert answer(cluster, follower, query).error.code == wire.NOT_LEADER
    (request,) = leader.ask(query)
    cluster.settle()
    assert request not in leader.answers
    cluster.tick(20)
    assert leader.error(request).code == wire.LOCKED
