"""Multi-Paxos elections in isolation: term ownership, promises and log recovery.

The ``paxos_*.txt`` scripts in ``tests/scripts/consensus`` cover the interaction of replicas.
"""

import random

import pytest

from kvorum_server.config.options import Config
from kvorum_server.consensus.core import ConsensusCore
from kvorum_server.consensus.paxos import REPLICAS_MAX, LogRecovery, Paxos
from kvorum_server.consensus.ready import Ready, Role
from kvorum_server.types import (
    Configuration,
    Entry,
    EntryKind,
    HardState,
    LogRequest,
    LogResponse,
    PreVoteRequest,
    PreVoteResponse,
    ReplicaId,
    VoteRequest,
    VoteResponse,
)

CONFIG = Config(heartbeat_ticks=2, election_ticks_min=10, election_ticks_max=20)
THREE = Configuration.initial((11, 12, 13))


def log_of(*terms: int) -> list[Entry]:
    return [
        Entry(index, term, EntryKind.COMMANDS, 0, 1, b"") for index, term in enumerate(terms, 1)
    ]


def replica(
    *terms: int, number: ReplicaId = 1, hard_state: HardState = HardState(), applied: int = 0
) -> ConsensusCore:
    return ConsensusCore(
        elections=Paxos(),
        replica=number,
        boot=1,
        config=CONFIG,
        randomness=random.Random(number),
        configuration=THREE,
        hard_state=hard_state,
        log_start=(0, 0),
        entries=log_of(*terms),
        applied=applied,
    )


def drain(agreement: ConsensusCore) -> Ready:
    """Collect all output of a replica, treating its writes as immediately durable."""
    total = Ready()
    while agreement.has_ready():
        ready = agreement.ready()
        if ready.entries:
            agreement.appended(ready.entries[-1].index, ready.entries[-1].term)
        for target, message in ready.messages_after_append:
            if target == agreement.replica:
                agreement.step(target, message)
            else:
                total.messages_after_append.append((target, message))
        total.messages += ready.messages
        total.hard_state = ready.hard_state or total.hard_state
    agreement.check_invariants()
    return total


def elected(*terms: int, end: tuple[int, int]) -> ConsensusCore:
    """Return replica 1 after a vote from replica 2, whose log ends at `end` (index, term)."""
    agreement = replica(*terms)
    while agreement.role is Role.FOLLOWER:
        agreement.tick()
    term = Paxos().next_term(agreement.term, 1)
    agreement.step(2, PreVoteResponse(term, True))
    drain(agreement)
    agreement.step(2, VoteResponse(agreement.term, True, *end))
    return agreement


def test_every_term_belongs_to_one_replica() -> None:
    paxos = Paxos()
    generator = random.Random(7)
    for _ in range(1000):
        term = generator.randrange(5 * REPLICAS_MAX)
        owners = {paxos.next_term(term, number): number for number in range(1, 8)}
        assert len(owners) == 7
        for owned_term, owner in owners.items():
            assert term < owned_term <= term + REPLICAS_MAX
            assert owned_term % REPLICAS_MAX == owner


def test_promise_reports_last_log_position() -> None:
    agreement = replica(1, 1)
    agreement.step(2, VoteRequest(2, 0, 0))
    ready = drain(agreement)
    assert ready.messages == [], "a promise waits for its write"
    assert ready.messages_after_append == [(2, VoteResponse(2, True, 2, 1))]
    assert ready.hard_state == HardState(2, 2, 0)


def test_voter_promises_higher_term_after_lower_one() -> None:
    agreement = replica()
    agreement.step(2, VoteRequest(2, 0, 0))
    agreement.step(3, VoteRequest(3, 0, 0))
    assert drain(agreement).messages_after_append == [(3, VoteResponse(3, True))]


def test_candidate_missing_compacted_entries_is_rejected() -> None:
    agreement = replica(1, 1, 1, hard_state=HardState(1, 0, commit=3))
    drain(agreement)
    agreement.applied(3)
    agreement.compact(2)
    agreement.step(2, PreVoteRequest(2, last_index=1, last_term=1, commit=1))
    agreement.step(2, PreVoteRequest(2, last_index=2, last_term=1, commit=2))
    agreement.step(2, PreVoteRequest(2, last_index=3, last_term=1, commit=0))
    answers = [message for _, message in drain(agreement).messages]
    assert answers == [
        PreVoteResponse(1, False),
        PreVoteResponse(2, True),
        PreVoteResponse(2, True),
    ], "the last candidate has all entries, regardless of its commit index"


def test_candidate_with_complete_log_leads_immediately() -> None:
    agreement = elected(1, 1, end=(2, 1))
    assert agreement.role is Role.LEADER


def test_candidate_leads_once_recovered_entries_are_durable() -> None:
    agreement = elected(1, 1, end=(3, 2))
    assert isinstance(agreement.state, LogRecovery)
    assert drain(agreement).messages == [(2, LogRequest(agreement.term, 2, 1))]
    entries = (Entry(2, 2, EntryKind.COMMANDS, 0, 1, b""), Entry(3, 2, EntryKind.NO_OP, 0, 1, b""))
    agreement.step(2, LogResponse(agreement.term, 1, 1, entries, 2))
    assert agreement.role is Role.CANDIDATE, "the recovered entries are not durable yet"
    assert agreement.status().commit == 2
    drain(agreement)
    assert agreement.status().role is Role.LEADER
    assert agreement.last == (4, agreement.term)


def test_candidate_gives_up_when_voter_compacted_needed_entries() -> None:
    agreement = elected(1, end=(9, 2))
    agreement.step(2, LogResponse(agreement.term, 7, 2, (), 9))
    assert agreement.role is Role.FOLLOWER


def test_log_request_to_compacted_voter_is_retried_after_delay() -> None:
    """A candidate requests entries that the voter has already compacted. An immediate retry would
    get the same useless response, so the candidate waits.
    """
    agreement = elected(1, 1, 2, end=(6, 3))
    drain(agreement)
    answer = LogResponse(agreement.term, 3, 3, (), 4)
    for _ in range(3):
        agreement.step(2, answer)
        assert drain(agreement).messages == []
    agreement.tick()
    agreement.tick()
    assert [type(message) for _, message in drain(agreement).messages] == [LogRequest]


def test_replica_id_out_of_range_asserts() -> None:
    with pytest.raises(AssertionError, match="does not fit"):
        Paxos().next_term(1, REPLICAS_MAX)
