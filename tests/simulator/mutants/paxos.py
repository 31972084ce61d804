"""Mistakes to plant in Multi-Paxos: promises, the log that a new leader takes over, quorums.

Each function breaks the product in one place for as long as its patch lasts; its docstring says the
mistake in one sentence. Those of ``consensus.py`` show under both protocols, as far as
they are not about what Raft asks of a candidate.
"""

from collections.abc import Mapping
from typing import Any

import pytest

from kvorum_server.consensus import quorum
from kvorum_server.consensus.core import ConsensusCore
from kvorum_server.consensus.paxos import LogRecovery, Paxos
from kvorum_server.consensus.quorum import majority
from kvorum_server.types import ConsensusMessage, HardState, ReplicaId, VoteResponse
from tests.simulator.mutants.consensus import reuse_read_rounds


def forget_the_promise(patch: pytest.MonkeyPatch) -> None:
    """A restarted node knows the terms of what it has accepted, and not what it has promised."""
    original = ConsensusCore.__init__

    def init(self: ConsensusCore, **arguments: Any) -> None:
        entries = arguments.get("entries") or ()
        accepted = entries[-1].term if entries else arguments["log_start"][1]
        commit = arguments["hard_state"].commit
        original(self, **{**arguments, "hard_state": HardState(accepted, 0, commit)})

    patch.setattr(ConsensusCore, "__init__", init)


def ignore_what_was_accepted(patch: pytest.MonkeyPatch) -> None:
    """A new leader proposes what its own log holds, whatever those who voted have accepted."""

    def elected(self: Paxos, core: ConsensusCore, votes: Mapping[ReplicaId, VoteResponse]) -> None:
        core.become_leader()

    patch.setattr(Paxos, "elected", elected)


def compare_accepted_logs_by_length(patch: pytest.MonkeyPatch) -> None:
    """A new leader takes over the longest log of its voters, not that of the latest term."""
    original = Paxos.elected

    def elected(self: Paxos, core: ConsensusCore, votes: Mapping[ReplicaId, VoteResponse]) -> None:
        longest = max(vote.last_index for vote in votes.values())
        original(self, core, {r: v for r, v in votes.items() if v.last_index == longest})

    patch.setattr(Paxos, "elected", elected)


def count_late_votes(patch: pytest.MonkeyPatch) -> None:
    """A vote that comes while a log is taken over counts, though its voter has accepted more."""
    original = LogRecovery.step

    def step(self: LogRecovery, source: ReplicaId, message: ConsensusMessage) -> None:
        if isinstance(message, VoteResponse) and message.granted:
            self.votes[source] = message
        original(self, source, message)

    patch.setattr(LogRecovery, "step", step)


def leave_places_open(patch: pytest.MonkeyPatch) -> None:
    """A new leader takes over the first piece of what it lacks and proposes its own after it."""
    original = LogRecovery._take_over

    def take_over(self: LogRecovery, response: Any) -> None:
        if response.entries:
            last = response.entries[-1]
            self._end = min(self._end, (last.term, last.index))
        original(self, response)

    patch.setattr(LogRecovery, "_take_over", take_over)


def elect_by_majority(patch: pytest.MonkeyPatch) -> None:
    """Half of the voters and one elect a leader, however few have to hold a write."""
    patch.setattr(quorum, "election_quorum", lambda configuration, voters: majority(voters))


def reuse_barriers(patch: pytest.MonkeyPatch) -> None:
    """The numbers of read barriers begin again, and an answer to an old one counts."""
    reuse_read_rounds(patch)
