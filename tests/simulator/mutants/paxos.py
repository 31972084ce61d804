"""Mutants of Multi-Paxos: promises, log recovery by a new leader, and quorums.

See ``consensus.py`` for the conventions. Its mutants apply to both protocols, except those that
concern Raft's election restriction.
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
    """A restarted node recovers the terms of its accepted entries but not its promise."""
    original = ConsensusCore.__init__

    def init(self: ConsensusCore, **arguments: Any) -> None:
        entries = arguments.get("entries") or ()
        accepted = entries[-1].term if entries else arguments["log_start"][1]
        commit = arguments["hard_state"].commit
        original(self, **{**arguments, "hard_state": HardState(accepted, 0, commit)})

    patch.setattr(ConsensusCore, "__init__", init)


def ignore_accepted_entries(patch: pytest.MonkeyPatch) -> None:
    """A new leader proposes its own log and ignores the entries that its voters accepted."""

    def elected(self: Paxos, core: ConsensusCore, votes: Mapping[ReplicaId, VoteResponse]) -> None:
        core.become_leader()

    patch.setattr(Paxos, "elected", elected)


def compare_accepted_logs_by_length(patch: pytest.MonkeyPatch) -> None:
    """A new leader adopts its voters' longest log instead of the one with the latest term."""
    original = Paxos.elected

    def elected(self: Paxos, core: ConsensusCore, votes: Mapping[ReplicaId, VoteResponse]) -> None:
        longest = max(vote.last_index for vote in votes.values())
        original(self, core, {r: v for r, v in votes.items() if v.last_index == longest})

    patch.setattr(Paxos, "elected", elected)


def count_late_votes(patch: pytest.MonkeyPatch) -> None:
    """A late vote wrongly counts even if the voter's log is ahead of the log being recovered."""
    original = LogRecovery.step

    def step(self: LogRecovery, source: ReplicaId, message: ConsensusMessage) -> None:
        if isinstance(message, VoteResponse) and message.granted:
            self.votes[source] = message
        original(self, source, message)

    patch.setattr(LogRecovery, "step", step)


def recover_only_first_batch(patch: pytest.MonkeyPatch) -> None:
    """A new leader recovers only the first batch of missing entries before proposing its own."""
    original = LogRecovery._take_over

    def take_over(self: LogRecovery, response: Any) -> None:
        if response.entries:
            last = response.entries[-1]
            self._end = min(self._end, (last.term, last.index))
        original(self, response)

    patch.setattr(LogRecovery, "_take_over", take_over)


def elect_by_majority(patch: pytest.MonkeyPatch) -> None:
    """A simple majority elects a leader even if the write quorum is smaller than a majority."""
    patch.setattr(quorum, "election_quorum", lambda configuration, voters: majority(voters))


def reuse_barriers(patch: pytest.MonkeyPatch) -> None:
    """Read barrier numbers restart, and responses to old barriers are counted."""
    reuse_read_rounds(patch)
