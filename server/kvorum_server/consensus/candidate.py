"""A candidate: counts answers, first to the pre-vote and then, in the next term, to the vote.

Nobody leaves its term for the question whether others would help, so a replica that cannot win
disturbs nobody. What a candidate does that has won is a matter of the protocol
(``Elections.elected``).
"""

from typing import TYPE_CHECKING

from kvorum_server.consensus.quorum import ElectionOutcome, Tally
from kvorum_server.types import (
    AppendRequest,
    ConsensusMessage,
    HeartbeatRequest,
    PreVoteResponse,
    ReplicaId,
    VoteResponse,
)

if TYPE_CHECKING:
    from kvorum_server.consensus.core import ConsensusCore


class Candidate:
    """Counts answers, first to the pre-vote and then, in the next term, to the vote (5.2)."""

    __slots__ = ("connection_lost", "core", "is_pre_vote", "next_term", "tally", "votes")

    def __init__(self, core: "ConsensusCore", *, is_pre_vote: bool, connection_lost: bool) -> None:
        self.core = core
        self.is_pre_vote = is_pre_vote
        self.connection_lost = connection_lost
        self.tally = Tally()
        self.votes: dict[ReplicaId, VoteResponse] = {}
        self.next_term = core.elections.next_term(core.term, core.replica)
        """What a pre-vote asks for."""

    def tick(self) -> bool:
        """Starts again with a pre-vote when no election result came within the timeout.

        That counts from when the own vote is durable and the requests leave. A candidate whose disk
        hangs would otherwise go from term to term, and drag all who ask it for a pre-vote along.
        """
        core = self.core
        if not self.is_pre_vote and core.replica not in self.votes:
            core.elapsed = 0
        if core.elapsed < core.timeout:
            return False
        if core.may_campaign():
            core.campaign(connection_lost=self.connection_lost)
        else:
            core.become_follower(core.term, None, "may not campaign again")
        return True

    def may_rest(self, ticks: int) -> bool:
        """A candidate has something to do at every tick, or may have."""
        return False

    def step(self, source: ReplicaId, message: ConsensusMessage) -> None:
        """Messages of the present term, and pre-votes granted for the next one."""
        core = self.core
        match message:
            case PreVoteResponse() if self.is_pre_vote:
                if not message.granted or message.term == self.next_term:
                    self.count(source, message.granted)
            case VoteResponse() if not self.is_pre_vote:
                if message.granted:
                    self.votes[source] = message
                self.count(source, message.granted)
            case AppendRequest() | HeartbeatRequest():
                core.follow(source)
                core.state.step(source, message)
            case _:
                return

    def count(self, replica: ReplicaId, granted: bool) -> None:
        """Takes in an answer and acts on the result when there is one."""
        core = self.core
        assert core.state is self, "only the present candidacy counts"
        self.tally.record(replica, granted)
        match self.tally.outcome(core.log.configuration):
            case ElectionOutcome.OPEN:
                return
            case ElectionOutcome.LOST:
                core.become_follower(core.term, None, "refused by a quorum")
            case ElectionOutcome.WON if self.is_pre_vote:
                core.stand_for_election(transfer=False, connection_lost=self.connection_lost)
            case ElectionOutcome.WON:
                core.elections.elected(core, self.votes)
