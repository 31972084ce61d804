"""Multi-Paxos: anybody may lead, and first makes its log complete.

The protocol of "Paxos Made Simple" (Lamport, 2001) and "Paxos Made Live" (Chandra and others, 2007)
on a log without gaps. What a user gains by it, and what it costs, is told in
``docs/reference/consensus.md``.
"""

from collections.abc import Mapping

from kvorum_server.consensus.candidate import Candidate
from kvorum_server.consensus.core import ConsensusCore
from kvorum_server.consensus.log import Log
from kvorum_server.consensus.quorum import can_elect
from kvorum_server.types import (
    ConsensusMessage,
    LogRequest,
    LogResponse,
    PreVoteRequest,
    ReplicaId,
    VoteRequest,
    VoteResponse,
)

REPLICAS_MAX = 1_000_000
"""Terms are counted in steps of this, so that people can read them: 3000002 is round 3 of replica
2. Replica ids are given out one by one, a new one for each move of a group to another node."""


class Paxos:
    """See ``Elections`` for what each method means. In the words of this project:

        ballot                     term: (round, replica) in one number, so that each has one owner
        slot                       index
        prepare, promise (phase 1) VoteRequest, VoteResponse: once for all places of the log to come
        accept, accepted (phase 2) AppendRequest, AppendResponse: pipelined, as in Raft

    Since terms have owners, quorums of phase 1 need not overlap each other, but only those of phase
    2: the operator may choose the latter (``quorum.py``).
    """

    __slots__ = ()

    def next_term(self, term: int, replica: ReplicaId) -> int:
        """The smallest term above ``term`` that belongs to ``replica``.

        >>> paxos = Paxos()
        >>> paxos.next_term(0, 2), paxos.next_term(2, 3), paxos.next_term(3, 2)
        (2, 3, 1000002)
        """
        assert 0 < replica < REPLICAS_MAX, "a term has room for so many owners"
        mine = term - term % REPLICAS_MAX + replica
        return mine if mine > term else mine + REPLICAS_MAX

    def told_commit(self, commit: int) -> int:
        """Up to there the candidate lacks nothing."""
        return commit

    def may_lead(self, log: Log, request: PreVoteRequest | VoteRequest) -> bool:
        """Whether the voter still has all that the candidate may lack.

        If it has cut what the candidate may lack, it refuses: such a candidate needs a snapshot.
        Whom Raft would let lead is never refused.
        """
        is_complete = log.is_up_to_date(request.last_index, request.last_term)
        return is_complete or request.commit >= log.start_index

    def vote(self, log: Log, term: int) -> VoteResponse:
        """A promise, with the end of the voter's log.

        It promises, durably, not to accept anything of an older term.
        """
        return VoteResponse(term, True, log.last_index, log.last_term)

    def elected(self, core: ConsensusCore, votes: Mapping[ReplicaId, VoteResponse]) -> None:
        """Leads, if no voter's log goes further; else takes over that log first.

        What was chosen in an older term is on a quorum of phase 2, which shares a voter with every
        quorum of phase 1; and the log that ends latest, by term and then by index, holds it.

        The new leader proposes everything above what a follower has as its own, closed by a no-op.
        An acceptance of one place is one of all places before it, so when the no-op is chosen, all
        is. Because voters accept in order, a log has no holes to be filled.
        """
        log = core.log
        end, voter = max(
            ((vote.last_term, vote.last_index), voter) for voter, vote in votes.items()
        )
        if (log.last_term, log.last_index) >= end:
            core.become_leader()
            return
        recovery = LogRecovery(core, votes, voter, end)
        core.state = recovery
        core.tell(f"elected, lacks entries of {voter}")
        recovery.ask(log.last_index, log.last_term)


class LogRecovery(Candidate):
    """Has been elected, and takes over what a voter's log has and its own has not.

    What its own log has instead was never chosen, because the voter's log holds everything that
    was. So its log is changed at once, like a follower's, and may be left half way: if the voter
    dies or the time is over, another election decides.

    There may be another configuration in what it learns. Its votes have to be a quorum of that one,
    or it would lead beside the leader of a group that has long had other members. So votes that
    come late may be needed, and count if the log that is taken over holds all that they speak of.
    """

    __slots__ = ("_asked", "_end", "_voter")

    def __init__(
        self,
        core: ConsensusCore,
        votes: Mapping[ReplicaId, VoteResponse],
        voter: ReplicaId,
        end: tuple[int, int],
    ) -> None:
        super().__init__(core, is_pre_vote=False, connection_lost=False)
        self.votes.update(votes)
        self._voter = voter
        self._end = end
        """Term and index of the voter's last entry."""
        self._asked = (0, 0)
        """The place that was asked for last."""

    def tick(self) -> bool:
        """Asks again, since a message may be lost; campaigns anew when the time is over."""
        core = self.core
        if core.elapsed >= core.timeout:
            return super().tick()
        if core.ticks % core.config.heartbeat_ticks == 0:
            self.ask(core.log.last_index, core.log.last_term)
            return True
        return False

    def ask(self, index: int, term: int) -> None:
        """Wants what follows the last place up to ``index`` where both logs may agree."""
        self._asked = (index, term)
        self.core.send(self._voter, LogRequest(self.core.term, index, term))

    def step(self, source: ReplicaId, message: ConsensusMessage) -> None:
        """Takes in pieces of the voter's log; leads when the last one is durable."""
        match message:
            case LogResponse() if source == self._voter:
                self._take_over(message)
            case VoteResponse() if source == self.core.replica:
                self.votes[source] = message
                self._lead()
            case VoteResponse() if message.granted:
                # Whose log goes further may hold what was chosen by members we do not know yet.
                if (message.last_term, message.last_index) <= self._end:
                    self.votes[source] = message
            case _:
                super().step(source, message)

    def _take_over(self, response: LogResponse) -> None:
        core = self.core
        log = core.log
        if response.previous_index > log.last_index:
            core.become_follower(core.term, None, "needs a snapshot")
            return
        if log.term_of(response.previous_index) != response.previous_term:
            common = log.agreement(response.previous_index, response.previous_term)
            if common != self._asked:  # else the voter has cut its log since it has voted
                self.ask(*common)
            return
        log.merge(response.entries, core.commit)
        matched = response.previous_index + len(response.entries)
        core.commit_to(max(core.commit, min(response.commit, matched)))
        core.elapsed = 0
        if (log.last_term, log.last_index) >= self._end:
            core.promise(core.replica, core.elections.vote(log, core.term))
        else:
            self.ask(log.last_index, log.last_term)

    def _lead(self) -> None:
        """Our own vote has come back, so what it says of our log is durable."""
        core = self.core
        own = self.votes[core.replica]
        complete = (own.last_term, own.last_index) >= self._end
        assert complete, "the vote of the candidate came back before anybody was asked"
        if can_elect(core.log.configuration, self.votes):
            core.become_leader()
        elif core.may_campaign():
            core.campaign(connection_lost=False, reason="learned of other members")
        else:
            core.become_follower(core.term, None, "may not campaign again")
