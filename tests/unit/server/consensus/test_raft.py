"""One Raft replica in isolation: its responses, and which of them must wait for fsync.

The scripts in ``tests/scripts/consensus`` cover the interaction of replicas.
"""

import random

import pytest

from kvorum_server.config.options import Config
from kvorum_server.consensus.core import ConsensusCore
from kvorum_server.consensus.raft import Raft
from kvorum_server.consensus.ready import ImpossibleMessage, ProposeRejection, Ready, Role
from kvorum_server.types import (
    AppendRequest,
    AppendResponse,
    Configuration,
    Entry,
    EntryKind,
    HardState,
    HeartbeatRequest,
    HeartbeatResponse,
    PreVoteRequest,
    PreVoteResponse,
    ReplicaId,
    SnapshotMeta,
    VoteRequest,
    VoteResponse,
)

CONFIG = Config(heartbeat_ticks=2, election_ticks_min=10, election_ticks_max=20)
THREE = Configuration.initial((11, 12, 13))
NO_MEMBERS = Configuration((), (), (), (), 1)


def log_of(*terms: int) -> list[Entry]:
    return [
        Entry(index, term, EntryKind.COMMANDS, 0, 1, b"") for index, term in enumerate(terms, 1)
    ]


def replica(
    *terms: int,
    number: ReplicaId = 1,
    configuration: Configuration = THREE,
    hard_state: HardState = HardState(),
    applied: int = 0,
) -> ConsensusCore:
    return ConsensusCore(
        elections=Raft(),
        replica=number,
        boot=1,
        config=CONFIG,
        randomness=random.Random(number),
        configuration=configuration,
        hard_state=hard_state,
        log_start=(0, 0),
        entries=log_of(*terms),
        applied=applied,
    )


def drain(raft: ConsensusCore) -> Ready:
    """Collect all pending output of a replica in one Ready."""
    total = Ready()
    while raft.has_ready():
        ready = raft.ready()
        assert ready != Ready(), "has_ready() was true but there is no output"
        total.hard_state = ready.hard_state or total.hard_state
        total.entries += ready.entries
        total.messages += ready.messages
        total.messages_after_append += ready.messages_after_append
        total.committed += ready.committed
    raft.check_invariants()
    assert raft.ready() == Ready(), "no output remains after draining"
    return total


def test_new_replica_has_no_output() -> None:
    raft = replica()
    assert not raft.has_ready()
    assert raft.role is Role.FOLLOWER
    assert (raft.term, raft.leader, raft.last) == (0, None, (0, 0))


def test_granted_vote_is_sent_after_write() -> None:
    raft = replica()
    raft.step(2, VoteRequest(1, 0, 0))
    ready = drain(raft)
    assert ready.hard_state == HardState(1, 2, 0)
    assert ready.messages == []
    assert ready.messages_after_append == [(2, VoteResponse(1, True))]


def test_rejected_vote_needs_no_write() -> None:
    raft = replica(1, hard_state=HardState(1, 3))
    raft.step(2, VoteRequest(1, 1, 1))
    ready = drain(raft)
    assert ready.messages == [(2, VoteResponse(1, False))]
    assert ready.messages_after_append == []
    assert ready.hard_state is None


def test_pending_response_is_dropped_on_term_change() -> None:
    """The term changes before a follower has written an entry to disk. The follower must not send
    its acknowledgement, because a later leader could replace the entry before it is written.
    """
    raft = replica(1, 1)
    old = Entry(3, 1, EntryKind.COMMANDS, 0, 1, b"old")
    raft.step(2, AppendRequest(1, 2, 1, (old,), 0))
    raft.step(3, VoteRequest(2, 3, 1))
    raft.step(2, AppendRequest(3, 2, 1, (), 0))
    ready = drain(raft)
    assert ready.hard_state == HardState(3, 0, 0)
    assert ready.messages_after_append == [(2, AppendResponse(3, True, 2))]


def test_a_repeated_request_gets_the_same_vote_again() -> None:
    raft = replica(hard_state=HardState(1, 2))
    raft.step(2, VoteRequest(1, 0, 0))
    assert drain(raft).messages_after_append == [(2, VoteResponse(1, True))]


def test_a_pre_vote_changes_nothing() -> None:
    raft = replica(1, hard_state=HardState(1, 3))
    raft.step(2, PreVoteRequest(7, 1, 1))
    ready = drain(raft)
    assert ready.messages == [(2, PreVoteResponse(7, True))]
    assert ready.hard_state is None
    assert (raft.term, raft.status().vote) == (1, 3)


def test_empty_replica_grants_no_vote() -> None:
    raft = replica(number=4, configuration=NO_MEMBERS)
    assert raft.role is Role.LEARNER
    raft.step(1, PreVoteRequest(1, 5, 1))
    raft.step(1, VoteRequest(1, 5, 1))
    ready = drain(raft)
    assert (1, PreVoteResponse(0, False)) in ready.messages
    assert (1, VoteResponse(1, False)) in ready.messages
    assert ready.messages_after_append == []


def test_append_is_acknowledged_after_write() -> None:
    raft = replica()
    entries = tuple(log_of(1, 1))
    raft.step(2, AppendRequest(1, 0, 0, entries, 1))
    ready = drain(raft)
    assert ready.messages == []
    assert ready.entries == list(entries)
    assert ready.messages_after_append == [(2, AppendResponse(1, True, matched_index=2))]
    assert ready.committed == [], "entry 1 is committed but not yet durable here"
    raft.appended(2, 1)
    assert drain(raft).committed == [entries[0]]


def test_append_rejection_is_sent_immediately_with_hint() -> None:
    raft = replica(1, 1, hard_state=HardState(2, 0))
    raft.step(2, AppendRequest(2, 7, 2, (), 0))
    ready = drain(raft)
    rejection = AppendResponse(2, False, refused_index=7, hint_index=2, hint_term=1)
    assert ready.messages == [(2, rejection)]


def test_stale_leader_receives_current_term() -> None:
    raft = replica(hard_state=HardState(5, 0))
    raft.step(2, HeartbeatRequest(4, 0))
    assert drain(raft).messages == [(2, HeartbeatResponse(5))]


def test_two_leaders_in_one_term_assert() -> None:
    raft = replica()
    raft.step(2, HeartbeatRequest(1, 0))
    with pytest.raises(ImpossibleMessage, match="two leaders"):
        raft.step(3, HeartbeatRequest(1, 0))


def test_commit_index_change_alone_causes_no_write() -> None:
    raft = replica(1, 1, hard_state=HardState(1, 2))
    raft.step(2, HeartbeatRequest(1, 2))
    ready = drain(raft)
    assert [entry.index for entry in ready.committed] == [1, 2]
    assert ready.hard_state is None
    # The commit index is stored with the next write.
    raft.step(2, AppendRequest(1, 2, 1, (Entry(3, 1, EntryKind.COMMANDS, 0, 1, b""),), 2))
    assert drain(raft).hard_state == HardState(1, 2, 2)


def test_applied_entries_are_committed_after_restart() -> None:
    raft = replica(1, 1, 1, hard_state=HardState(1, 2, commit=1), applied=2)
    status = raft.status()
    assert (status.commit, status.applied) == (2, 2)
    assert drain(raft).committed == []


def test_committed_unapplied_entries_are_delivered_after_restart() -> None:
    raft = replica(1, 1, 1, hard_state=HardState(1, 2, commit=3), applied=1)
    assert [entry.index for entry in drain(raft).committed] == [2, 3]


def test_entries_with_torn_hard_state_set_term_without_vote() -> None:
    raft = replica(1, 2, hard_state=HardState(1, 3))
    assert raft.term == 2
    assert drain(raft).hard_state == HardState(2, 0, 0)


def test_proposals_and_reads_need_a_leader() -> None:
    raft = replica()
    assert raft.propose(EntryKind.COMMANDS, 0, 1, b"") is ProposeRejection.NOT_LEADER
    assert raft.reconfigure(THREE, 0, 1) is ProposeRejection.NOT_LEADER
    assert not raft.read(1)
    assert not raft.transfer(2)
    raft.step_down()
    assert not raft.has_ready()


def test_configuration_entry_via_propose_asserts() -> None:
    with pytest.raises(AssertionError, match="reconfigure"):
        replica().propose(EntryKind.CONFIGURATION, 0, 1, b"")


def test_installed_snapshot_is_acknowledged_after_write() -> None:
    raft = replica(1)
    raft.step(2, HeartbeatRequest(3, 0))
    drain(raft)
    assert raft.install(SnapshotMeta(9, 2, 0, THREE))
    ready = drain(raft)
    assert ready.hard_state == HardState(3, 0, 9)
    assert ready.messages_after_append == [(2, AppendResponse(3, True, matched_index=9))]
    assert (raft.last, raft.status().applied) == ((9, 2), 9)
    assert not raft.install(SnapshotMeta(9, 2, 0, THREE)), (
        "the snapshot is not newer than the commit index"
    )


def test_only_applied_entries_are_compacted() -> None:
    raft = replica(1, 1, hard_state=HardState(1, 0, commit=2))
    drain(raft)
    with pytest.raises(AssertionError, match="unapplied"):
        raft.compact(2)
    raft.applied(2)
    assert raft.compact(2) == SnapshotMeta(2, 1, 0, THREE)
    assert raft.log_bytes == 0


def test_freshness_advances_only_after_entries_are_applied() -> None:
    raft = replica(1, 1)
    raft.at(50)
    raft.step(2, HeartbeatRequest(1, 2))
    drain(raft)
    raft.at(100)
    raft.step(2, HeartbeatRequest(1, 2, echo=50))
    assert raft.status().fresh_at == 0, "the entries committed at 50 are not applied"
    drain(raft)
    raft.applied(1)
    assert raft.status().fresh_at == 0, "entry 2 is not applied"
    raft.applied(2)
    assert raft.status().fresh_at == 50


def test_echo_from_before_restart_is_ignored() -> None:
    raft = replica()
    raft.at(50)
    raft.step(2, HeartbeatRequest(1, 0, echo=40))
    raft.at(100)
    raft.step(2, HeartbeatRequest(1, 0, echo=40))
    assert raft.status().fresh_at == 0, "the first response to this leader was sent at 50"
    raft.step(2, HeartbeatRequest(1, 0, echo=5_000))
    assert raft.status().fresh_at == 0, "an echo from the future is invalid"
    raft.step(2, HeartbeatRequest(1, 0, echo=50))
    assert raft.status().fresh_at == 50


@pytest.mark.parametrize("seed", range(20))
def test_election_timeouts_are_within_limits(seed: int) -> None:
    raft = ConsensusCore(
        elections=Raft(),
        replica=1,
        boot=1,
        config=CONFIG,
        randomness=random.Random(seed),
        configuration=THREE,
        hard_state=HardState(term=1),
        log_start=(0, 0),
    )
    ticks = 0
    while raft.role is Role.FOLLOWER:
        raft.tick()
        ticks += 1
    assert CONFIG.election_ticks_min <= ticks < CONFIG.election_ticks_max
