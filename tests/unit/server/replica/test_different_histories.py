"""Replicas whose committed entries contradict each other, as after a return to disk snapshots."""

import dataclasses

import pytest

from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_proto.peer_pb2 import Bootstrap, CommittedEntry
from kvorum_server.events import Received
from kvorum_server.peers.handshake import HandshakeRejected, LocalNode, validate_hello
from kvorum_server.types import (
    AppendRequest,
    AppendResponse,
    Committed,
    Entry,
    EntryKind,
    Envelope,
    HeartbeatRequest,
)
from tests.unit.server.multigroup.manager_setup import GROUP, put, trio


def cluster_with_writes():
    cluster = trio()
    for _ in range(5):
        cluster.machines[0].propose(put(b"key"))
        cluster.settle()
    cluster.tick(2)
    return cluster


def send(source, target, message):
    """Deliver `message`, and return the names of the log events."""
    envelope = Envelope(GROUP, source.replica.replica, target.replica.replica, message)
    effects = target.turn(Received(source.identity, (envelope,)))
    return [transition.name for transition in effects.transitions]


@pytest.mark.parametrize(
    ("source", "target", "message"),
    [
        (1, 0, lambda term: AppendResponse(term, accepted=True, matched_index=1000)),
        (1, 0, lambda term: HeartbeatRequest(term, 0)),
        (1, 2, lambda term: HeartbeatRequest(term, 0)),
        (0, 1, lambda term: HeartbeatRequest(term, 1000)),
        (0, 1, lambda term: Committed(term, 1000)),
    ],
)
def test_impossible_message_is_ignored_and_logged_once(source, target, message):
    cluster = cluster_with_writes()
    leader, machines = cluster.machines[0], cluster.machines
    impossible = message(leader.replica.consensus.term)
    assert send(machines[source], machines[target], impossible) == ["different histories"]
    assert send(machines[source], machines[target], impossible) == []
    leader.propose(put(b"key", b"later"))
    cluster.tick(2)
    assert [machine.value(b"key") for machine in machines] == [b"later"] * 3


def test_follower_does_not_acknowledge_a_leader_that_lacks_its_committed_entries():
    _, follower, stale = cluster_with_writes().machines
    term = follower.replica.consensus.term
    no_op = Entry(4, term + 1, EntryKind.NO_OP, 0, 1, b"")
    follower.sent.clear()
    assert "different histories" in send(
        stale, follower, AppendRequest(term + 1, 3, term, (no_op,), 3)
    )
    follower.settle()
    assert not [one for _, one in follower.sent if isinstance(one.message, AppendResponse)]


@pytest.mark.parametrize("is_compacted", [False, True])
@pytest.mark.parametrize(
    ("index_ahead", "ahead", "is_rejected"),
    [(-2, 0, False), (0, 0, False), (5, 1, False), (-2, 1, True), (0, 1, True), (5, -1, True)],
)
@pytest.mark.parametrize("field", ["term", "stamp"])
def test_handshake_compares_committed_entries(field, index_ahead, ahead, is_rejected, is_compacted):
    core = cluster_with_writes().machines[0].replica.consensus
    if is_compacted:
        core.compact(core.commit)
    own = LocalNode(
        "n1", 1, 1, FEATURE_LEVEL, b"hash", Bootstrap(cluster_id=b"c" * 16), cores={GROUP: core}
    )
    hello = dataclasses.replace(own, name="n2", identity=2).hello()
    (entry,) = hello.committed
    assert entry == CommittedEntry(
        group=GROUP, index=core.commit, term=core.term, stamp=core.log.last_stamp
    )
    entry.index += index_ahead
    setattr(entry, field, getattr(entry, field) + ahead)
    if is_rejected:
        with pytest.raises(HandshakeRejected, match=r"different histories.*--force-new-cluster"):
            validate_hello(own, hello)
    else:
        validate_hello(own, hello)
