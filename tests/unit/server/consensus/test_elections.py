"""Voting rules shared by both protocols.

Protocol-specific rules are in ``test_raft.py`` and ``test_paxos.py``.
"""

import random

import pytest

from kvorum_server.config.options import Config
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
    PreVoteRequest,
    PreVoteResponse,
    ReplicaId,
    VoteRequest,
    VoteResponse,
)

CONFIG = Config(heartbeat_ticks=2, election_ticks_min=10, election_ticks_max=20)
THREE = Configuration.initial((11, 12, 13))
NO_MEMBERS = Configuration((), (), (), (), 1)

both = pytest.mark.parametrize("elections", [Raft(), Paxos()], ids=["raft", "paxos"])


def voter(
    elections: Elections, configuration: Configuration = THREE, replica: int = 1, term: int = 0
) -> ConsensusCore:
    return ConsensusCore(
        elections=elections,
        replica=replica,
        boot=1,
        config=CONFIG,
        randomness=random.Random(1),
        configuration=configuration,
        hard_state=HardState(term),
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


def pre_vote_ticks(core: ConsensusCore, ticks: int) -> list[int]:
    """Run `ticks` ticks without responses, and return those in which `core` starts a pre-vote."""
    found = []
    for tick in range(1, ticks + 1):
        core.tick()
        if any(isinstance(message, PreVoteRequest) for _, message in core.ready().messages):
            found.append(tick)
    return found


@both
def test_first_voter_of_new_group_campaigns_early_for_one_timeout(elections: Elections) -> None:
    assert pre_vote_ticks(voter(elections), 19) == [2, 4, 6, 8, 10]


@both
@pytest.mark.parametrize(
    ("configuration", "replica", "term"),
    [(THREE, 2, 0), (THREE, 3, 0), (THREE, 1, 1), (NO_MEMBERS, 1, 0), (NO_MEMBERS, 4, 0)],
)
def test_other_replicas_do_not_campaign_early(
    elections: Elections, configuration: Configuration, replica: int, term: int
) -> None:
    core = voter(elections, configuration, replica, term)
    assert pre_vote_ticks(core, CONFIG.election_ticks_min - 1) == []


@both
def test_first_voter_that_missed_the_first_election_stops_campaigning(elections: Elections) -> None:
    core = voter(elections)
    assert pre_vote_ticks(core, 2) == [2]
    core.step(2, PreVoteResponse(2, granted=False))
    assert pre_vote_ticks(core, CONFIG.election_ticks_min - 1) == []
