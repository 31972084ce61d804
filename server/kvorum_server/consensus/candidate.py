"""The behavior of a replica while it is a candidate in a leader election.

A pre-vote does not increase any term. A replica that cannot win therefore does not disrupt the
group. Raft and Multi-Paxos differ in what the winner does next (see ``Elections.elected``).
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
    """Counts the responses to a pre-vote, and then the votes in the next term (Raft paper, section
    5.2).
    """

    __slots__ = ("connection_lost", "core", "is_pre_vote", "next_term", "tally", "votes")

    def __init__(self, core: ConsensusCore, *, is_pre_vote: bool, connection_lost: bool) -> None:
        self.core = core
        self.is_pre_vote = is_pre_vote
        self.connection_lost = connection_lost
        """Whether this replica campaigns because it has lost its connection to the leader."""
        self.tally = Tally()
        self.votes: dict[ReplicaId, VoteResponse] = {}
        """The granted votes. This replica's own vote is added once it is durable."""
        self.next_term = core.elections.next_term(core.term, core.replica)
        """The term that the pre-vote proposes."""

    def tick(self) -> bool:
        """Start a new pre-vote if the election has timed out, and return whether it has."""
        core = self.core
        # The timeout starts once the candidate's own vote is durable and the requests are sent.
        # Otherwise a candidate with a hung disk would keep increasing its term. Other replicas
        # would adopt that term when the candidate rejects their pre-votes.
        if not self.is_pre_vote and core.replica not in self.votes:
            core.elapsed = 0
        if core.elapsed < core.timeout + core.election_delay:
            return False
        if core.may_campaign():
            core.campaign(connection_lost=self.connection_lost)
        else:
            core.become_follower(core.term, None, "may not campaign again")
        return True

    def step(self, source: ReplicaId, message: ConsensusMessage) -> None:
        """Count a vote or pre-vote response from the replica `source`. If `message` is an append
        request or a heartbeat instead, become a follower of its sender.

        The message must be of the current term, or a pre-vote granted for the next term.
        """
        core = self.core
        match message:
            case PreVoteResponse() if self.is_pre_vote:
                # A grant for another term belongs to an earlier pre-vote.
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
        """Record whether `replica` granted its vote, and act if that decides the election."""
        core = self.core
        assert core.state is self, "a stale candidate must not count votes"
        self.tally.record(replica, granted)
        match self.tally.outcome(core.log.configuration):
            case ElectionOutcome.OPEN:
                return
            case ElectionOutcome.LOST:
                core.become_follower(core.term, None, "refused by a quorum")
            case ElectionOutcome.WON if self.is_pre_vote:
                core.start_election(transfer=False, connection_lost=self.connection_lost)
            case ElectionOutcome.WON:
                core.elections.elected(core, self.votes)
