"""What every voter asks before it helps somebody to lead, whatever the protocol.

Whom it helps, and what its vote says, is in ``test_raft.py`` and ``test_paxos.py``.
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
NOBODY = Configuration((), (), (), (), 1)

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
    """What the voter tells ``source``, now and when its promise is durable."""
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
    assert first == again, "an answer may have been lost"
    assert second == VoteResponse(term, False)


@both
def test_a_voter_is_loyal_to_a_leader_that_lives(elections: Elections) -> None:
    agreement = voter(elections)
    term = elections.next_term(0, 2)
    agreement.step(2, HeartbeatRequest(term, 0))
    agreement.ready()
    later = elections.next_term(term, 3)
    assert answers_to(agreement, 3, VoteRequest(later, 0, 0)) == []
    assert agreement.term == term, "nobody is disturbed"


@both
def test_a_replica_that_was_never_told_anything_helps_nobody(elections: Elections) -> None:
    """It may be the ghost of one that has forgotten what it promised."""
    term = elections.next_term(0, 2)
    (answer,) = answers_to(voter(elections, NOBODY), 2, VoteRequest(term, 0, 0))
    assert answer == VoteResponse(term, False)


@both
def test_an_old_leader_hears_the_present_term(elections: Elections) -> None:
    agreement = voter(elections)
    old = elections.next_term(0, 2)
    present = elections.next_term(old, 3)
    answers_to(agreement, 3, VoteRequest(present, 0, 0))
    agreement.step(2, HeartbeatRequest(old, 0))
    ((target, answer),) = agreement.ready().messages
    assert isinstance(answer, HeartbeatResponse)
    assert (target, answer.term) == (2, present)


@both
def test_the_only_voter_waits_for_nobody(elections: Elections) -> None:
    alone, one_of_three = voter(elections, Configuration.initial((11,))), voter(elections)
    alone.tick()
    one_of_three.tick()
    assert (alone.role, one_of_three.role) == (Role.CANDIDATE, Role.FOLLOWER)
