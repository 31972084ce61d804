"""Voting rules shared by both protocols.

Protocol-specific rules are in ``test_raft.py`` and ``test_paxos.py``.
"""

import random

import pytest

from kvorum_server.config import Config
from kvorum_server.consensus.core import ConsensusCore
from kvorum_server.consensus.elections import Elections
from kvorum_server.consensus.paxos import Paxos
from kvorum_server.consensus.raft import Raft
from kvorum_server.consensus.ready import Role
from kvorum_server.types import (
    Configuration,
    HardState,
    HeartbeatRequest,
    HeartbeatResponse,
    ReplicaId,
    VoteRequest,
    VoteResponse,
)

CONFIG = Config(heartbeat_ticks=2, election_ticks_min=10, election_ticks_max=20)
THREE = Configuration.initial((11, 12, 13))
NO_MEMBERS = Configuration((), (), (), (), 1)

both = pytest.mark.parametrize("elections", [Raft(), Paxos()], ids=["raft", "paxos"])


def voter(elections: Elections, configuration: Configuration = THREE) -> ConsensusCore:
    return ConsensusCore(
        elections=elections,
        replica=1,
        boot=1,
        config=CONFIG,
        randomness=random.Random(1),
        configuration=configuration,
        hard_state=HardState(),
        log_start=(0, 0),
        entries=[],
        applied=0,
    )


def answers_to(agreement: ConsensusCore, source: ReplicaId, request: VoteRequest) -> list[object]:
    """Pass `request` to the voter and return its messages to `source`, including those that it
    sends only after saving its vote.
    """
    agreement.step(source, request)
    ready = agreement.ready()
    return [
        message
        for target, message in (*ready.messages, *ready.messages_after_append)
        if target == source
    ]


@both
def test_a_voter_has_one_vote_in_a_term(elections: Elections) -> None:
    agreement = voter(elections)
    term = elections.next_term(0, 2)
    request = VoteRequest(term, 0, 0)
    (first,) = answers_to(agreement, 2, request)
    (second,) = answers_to(agreement, 3, request)
    (again,) = answers_to(agreement, 2, request)
    assert isinstance(first, VoteResponse)
    assert first.granted
    assert first == again, "the first response may have been lost"
    assert second == VoteResponse(term, False)


@both
def test_voter_with_live_leader_ignores_vote_request(elections: Elections) -> None:
    agreement = voter(elections)
    term = elections.next_term(0, 2)
    agreement.step(2, HeartbeatRequest(term, 0))
    agreement.ready()
    later = elections.next_term(term, 3)
    assert answers_to(agreement, 3, VoteRequest(later, 0, 0)) == []
    assert agreement.term == term, "the term must not change"


@both
def test_empty_replica_rejects_vote_request(elections: Elections) -> None:
    """The replica may have lost its data, including an earlier vote."""
    term = elections.next_term(0, 2)
    (answer,) = answers_to(voter(elections, NO_MEMBERS), 2, VoteRequest(term, 0, 0))
    assert answer == VoteResponse(term, False)


@both
def test_stale_leader_receives_current_term(elections: Elections) -> None:
    agreement = voter(elections)
    old = elections.next_term(0, 2)
    present = elections.next_term(old, 3)
    answers_to(agreement, 3, VoteRequest(present, 0, 0))
    agreement.step(2, HeartbeatRequest(old, 0))
    ((target, answer),) = agreement.ready().messages
    assert isinstance(answer, HeartbeatResponse)
    assert (target, answer.term) == (2, present)


@both
def test_single_voter_campaigns_immediately(elections: Elections) -> None:
    alone, one_of_three = voter(elections, Configuration.initial((11,))), voter(elections)
    alone.tick()
    one_of_three.tick()
    assert (alone.role, one_of_three.role) == (Role.CANDIDATE, Role.FOLLOWER)
