"""A leader collects commands while an entry is uncommitted, unless commits are slow."""

import pytest

from kvorum_proto import command_pb2 as wire
from kvorum_server.events import Received, Ticked
from kvorum_server.replica.requests import COLLECTED_COMMANDS_MAX, FAST_COMMIT_AGE_MS
from kvorum_server.types import Envelope, HeartbeatResponse
from tests.unit.server.multigroup.manager_setup import CONFIG, GROUP, put, trio

RENEWAL = wire.Submission(lease_keep_alive={"leases": [1]})
GET_AS_RANGE = wire.Submission(txn={"success": [{"range": {"key": b"k", "range_end": b"k\0"}}]})


def cluster_with_commits_of(milliseconds):
    cluster = trio()
    cluster.tick(FAST_COMMIT_AGE_MS // CONFIG.tick_ms + 1)
    leader = cluster.machines[0]
    leader.propose(put(b"k"))
    leader.now += milliseconds
    cluster.settle()
    return cluster, leader


def last_index(machine):
    return machine.replica.consensus.log.last_index


@pytest.mark.parametrize(("commit_ms", "entries"), [(1, 2), (20, 5)])
def test_commands_share_an_entry_only_if_commits_are_fast(commit_ms, entries):
    cluster, leader = cluster_with_commits_of(commit_ms)
    before = last_index(leader)
    requests = list(leader.propose(put(b"first")))
    assert last_index(leader) == before + 1
    for _ in range(4):
        requests += leader.propose(put(b"next"))
    cluster.settle()
    assert last_index(leader) == before + entries
    revisions = [leader.answers[request].put.revision for request in requests]
    assert revisions == list(range(revisions[0], revisions[0] + 5))


@pytest.mark.parametrize("cause", ["tick", "size"])
def test_collected_commands_are_appended_without_a_commit(cause):
    _, leader = cluster_with_commits_of(1)
    leader.propose(put(b"first"))
    before = last_index(leader)
    leader.propose(put(b"next"))
    assert last_index(leader) == before
    if cause == "tick":
        leader.turn(Ticked(leader.free_bytes))
    else:
        leader.propose(*[put(b"next")] * COLLECTED_COMMANDS_MAX)
    assert last_index(leader) == before + 1


@pytest.mark.parametrize(("command", "urgent"), [(RENEWAL, True), (GET_AS_RANGE, False)])
def test_renewals_and_txns_with_gets_share_an_entry(command, urgent):
    cluster, leader = cluster_with_commits_of(1)
    leader.propose(put(b"first"))
    before = last_index(leader)
    requests = [leader.propose(command, urgent=urgent)[0] for _ in range(4)]
    cluster.settle()
    assert last_index(leader) == before + 1
    assert not any(leader.answers[request].HasField("error") for request in requests)


@pytest.mark.parametrize(("command", "urgent"), [(RENEWAL, True), (put(b"next"), False)])
def test_collected_command_is_safe_to_retry_after_leader_change(command, urgent):
    cluster, leader = cluster_with_commits_of(1)
    (appended,) = leader.propose(put(b"first"))
    (collected,) = leader.propose(command, urgent=urgent)
    other = cluster.machines[1]
    later = HeartbeatResponse(leader.replica.consensus.term + 1)
    envelope = Envelope(GROUP, other.replica.replica, leader.replica.replica, later)
    leader.turn(Received(other.identity, (envelope,)))
    assert leader.error(appended).code == wire.UNCERTAIN
    assert leader.error(collected).code == wire.NOT_LEADER
    assert leader.replica.admission.pending_commands == 0
