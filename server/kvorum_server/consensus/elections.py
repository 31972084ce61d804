"""Elections: what Raft and Multi-Paxos do differently, and what every voter asks before it helps.

Whom a voter may help to lead is a matter of the protocol. When it does so is not: one vote in a
term, none while a living leader is heard, none from a replica that may have forgotten something.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Protocol

from kvorum_server.consensus.candidate import Candidate
from kvorum_server.consensus.follower import Follower
from kvorum_server.consensus.leader import Leader
from kvorum_server.consensus.log import Log
from kvorum_server.types import (
    AppendRequest,
    AppendResponse,
    ConsensusMessage,
    HeartbeatRequest,
    HeartbeatResponse,
    LogRequest,
    PreVoteRequest,
    PreVoteResponse,
    ReplicaId,
    VoteRequest,
    VoteResponse,
)

if TYPE_CHECKING:
    from kvorum_server.consensus.core import ConsensusCore


class Elections(Protocol):
    """What the protocols do differently. Without state: everything is in the arguments."""

    def next_term(self, term: int, replica: ReplicaId) -> int:
        """The term that ``replica`` starts when it has heard of ``term``."""
        ...

    def told_commit(self, commit: int) -> int:
        """What a candidate says of its commit index; 0 where no voter wants to know."""
        ...

    def may_lead(self, log: Log, request: PreVoteRequest | VoteRequest) -> bool:
        """Whether a voter with ``log`` helps the candidate."""
        ...

    def vote(self, log: Log, term: int) -> VoteResponse:
        """The vote for a candidate in ``term``, with what it has to know of the voter's log."""
        ...

    def elected(self, core: "ConsensusCore", votes: Mapping[ReplicaId, VoteResponse]) -> None:
        """A quorum has voted for this candidate: it leads, or does first what is left to do."""
        ...


class Voter:
    """What a replica answers to those who want to lead, whatever its own role is."""

    __slots__ = ("core", "elections")

    def __init__(self, core: "ConsensusCore", elections: Elections) -> None:
        self.core = core
        self.elections = elections

    def judge_pre_vote(self, source: ReplicaId, request: PreVoteRequest) -> None:
        """Would we vote for ``source`` in a later term? Saying so changes neither term nor vote."""
        core = self.core
        granted = (
            request.term > core.term
            and not self._has_live_leader(request.connection_lost)
            and self._may_help(request)
        )
        answer = PreVoteResponse(request.term if granted else core.term, granted)
        core.send(source, answer)
        if granted and self._yields_to(source, request):
            core.become_follower(core.term, None, f"yields to {source}")
        elif not granted and self._can_win_over(request):
            core.campaign(connection_lost=True)
        elif not granted and self._can_help(source, request):
            core.campaign(
                connection_lost=request.connection_lost, reason=f"has a log that {source} lacks"
            )

    def judge_vote(self, source: ReplicaId, request: VoteRequest) -> None:
        """One vote per term (5.2), for whom the protocol lets lead."""
        core = self.core
        assert request.term == core.term, "older ones are answered, later ones adopted before"
        may_vote = core.vote in (0, source) and core.leader is None
        if not (may_vote and self._may_help(request)):
            core.send(source, VoteResponse(core.term, False))
            return
        assert not isinstance(core.state, Leader), "a leader has given its vote to itself"
        core.vote = source
        core.elapsed = 0
        core.promise(source, self.elections.vote(core.log, core.term))

    def disregards(self, request: VoteRequest) -> bool:
        """A voter with a living leader ignores a later term, unless the leader wants it."""
        return (
            request.term > self.core.term
            and not request.transfer
            and self._has_live_leader(request.connection_lost)
        )

    def answer_stale(self, source: ReplicaId, message: ConsensusMessage) -> None:
        """Tells an old leader or candidate the present term, so that it steps down."""
        core = self.core
        term = core.term
        assert message.term < term, "this is for messages of older terms"
        match message:
            case AppendRequest():
                refused = message.previous_index
                core.send(source, AppendResponse(term, False, refused_index=refused))
            case HeartbeatRequest():
                core.send(source, HeartbeatResponse(term, sent_at=core.now_ms))
            case VoteRequest() | LogRequest():
                core.send(source, VoteResponse(term, False))
            case _:
                return

    def _may_help(self, request: PreVoteRequest | VoteRequest) -> bool:
        """Whether the protocol lets this candidate lead with our vote.

        A replica that was never told anything may have lost its disk and what it had promised, so
        no vote. Initial members know the first configuration from the bootstrap record and are not
        empty.
        """
        core = self.core
        log = core.log
        if log.last_index == 0 and not core.is_voter():
            return False
        return self.elections.may_lead(log, request)

    def _yields_to(self, source: ReplicaId, request: PreVoteRequest) -> bool:
        """Of two that ask for pre-votes at the same time one stands back: no split votes.

        A broken connection makes all followers of a dead leader campaign at nearly the same moment.
        """
        core = self.core
        if not isinstance(core.state, Candidate) or not core.state.is_pre_vote:
            return False
        log = core.log
        ours = (log.last_term, log.last_index, core.replica)
        return (request.last_term, request.last_index, source) > ours

    def _can_win_over(self, request: PreVoteRequest) -> bool:
        """Whether one who lost the leader later than we did, and cannot win itself, may help us.

        It had a live leader when we asked: if we did not begin anew both would wait for an election
        timeout. It does not ask back, since we can win.
        """
        state = self.core.state
        return (
            isinstance(state, Candidate)
            and state.is_pre_vote
            and state.connection_lost
            and request.connection_lost
            and not self.elections.may_lead(self.core.log, request)
        )

    def _can_help(self, source: ReplicaId, request: PreVoteRequest) -> bool:
        """Whether a voter asks in vain because its log is behind that of one without a state, and
        this log goes back far enough to complete it.
        """
        core = self.core
        return (
            core.rebuilding
            and isinstance(core.state, Follower)
            and core.has_vote()
            and source in core.log.configuration.voters
            and request.last_index >= core.log.start_index
            and not self._has_live_leader(request.connection_lost)
            and not self.elections.may_lead(core.log, request)
        )

    def _has_live_leader(self, connection_lost: bool) -> bool:
        """Stickiness (thesis 4.2.3): has a living leader been heard of within the shortest election
        timeout?

        Then this voter helps nobody else, except by the leader's own order (transfer), after it
        stepped down, or when both the candidate and the voter have lost their own connection to it.
        ``connection_lost`` is the candidate's word for that.
        """
        core = self.core
        if isinstance(core.state, Leader):
            return True
        if core.leader is None or core.elapsed >= core.config.election_ticks_min:
            return False
        return not (connection_lost and core.leader in core.disconnected)
