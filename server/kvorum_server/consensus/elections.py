"""Leader elections: the shared voting rules, and an interface that Raft and Multi-Paxos implement.

Each protocol has its own rule for which candidates may win. In both, a replica votes at most once
per term. It does not vote if it may have lost its log. Nor does it vote while its leader is active,
unless that leader is transferring its leadership.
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
    """The parts of a leader election that differ between Raft and Multi-Paxos. Implementations are
    stateless.
    """

    def next_term(self, term: int, replica: ReplicaId) -> int:
        """Return the term that `replica` must use for its next election, given its current `term`.

        In Raft, the result is ``term + 1``. Multi-Paxos may skip terms, because it reserves each
        term for one replica.
        """
        ...

    def commit_to_send(self, commit: int) -> int:
        """Return the ``commit`` field of a candidate's vote requests, given its commit index."""
        ...

    def may_lead(self, log: Log, request: PreVoteRequest | VoteRequest) -> bool:
        """Return whether the candidate that sent `request` has enough log entries to get a vote.
        `log` is the voter's own log.
        """
        ...

    def vote(self, log: Log, term: int) -> VoteResponse:
        """Return a response that grants the vote for `term`. `log` is the voter's own log."""
        ...

    def elected(self, core: ConsensusCore, votes: Mapping[ReplicaId, VoteResponse]) -> None:
        """Handle a won election. With Raft, become the leader immediately. With Multi-Paxos, first
        fetch any missing log entries from a voter.
        """
        ...


class Voter:
    """Responds to vote and pre-vote requests, regardless of the replica's role."""

    __slots__ = ("core", "elections")

    def __init__(self, core: ConsensusCore, elections: Elections) -> None:
        self.core = core
        self.elections = elections

    def handle_pre_vote(self, source: ReplicaId, request: PreVoteRequest) -> None:
        """Respond to a pre-vote request. This changes neither the term nor the vote."""
        core = self.core
        granted = (
            request.term > core.term
            and not self._has_live_leader(request.connection_lost)
            and self._may_vote_for(request)
        )
        response = PreVoteResponse(request.term if granted else core.term, granted)
        core.send(source, response)
        if granted and self._yields_to(source, request):
            core.become_follower(core.term, None, f"yields to {source}")
        elif not granted and self._should_restart_pre_vote(request):
            # `source` may have rejected this replica's earlier request because `source` was still
            # connected to the leader then. Request its vote again, so that the group need not wait
            # for an election timeout. This cannot loop: only the replica with the more up-to-date
            # log restarts.
            core.campaign(connection_lost=True)
        elif not granted and self._should_pass_on_log(source, request):
            core.campaign(
                connection_lost=request.connection_lost, reason=f"has a log that {source} lacks"
            )

    def handle_vote(self, source: ReplicaId, request: VoteRequest) -> None:
        """Respond to a vote request. Grant at most one vote per term (Raft paper, section 5.2)."""
        core = self.core
        assert request.term == core.term, "the caller handles other terms"
        may_vote = core.vote in (0, source) and core.leader is None
        if not (may_vote and self._may_vote_for(request)):
            core.send(source, VoteResponse(core.term, granted=False))
            return
        assert not isinstance(core.state, Leader), "a leader has already voted for itself"
        core.vote = source
        core.elapsed = 0
        core.send_after_sync(source, self.elections.vote(core.log, core.term))

    def should_ignore(self, request: VoteRequest) -> bool:
        # The leader itself requests the election for a leadership transfer, so an active leader is
        # not a reason to ignore that election.
        return (
            request.term > self.core.term
            and not request.transfer
            and self._has_live_leader(request.connection_lost)
        )

    def respond_to_stale(self, source: ReplicaId, message: ConsensusMessage) -> None:
        """Send the current term to a stale leader or candidate, so that it steps down."""
        core = self.core
        term = core.term
        assert message.term < term, "expected a message of an older term"
        match message:
            case AppendRequest():
                rejected = message.previous_index
                core.send(source, AppendResponse(term, accepted=False, refused_index=rejected))
            case HeartbeatRequest():
                core.send(source, HeartbeatResponse(term, sent_at=core.now_ms))
            case VoteRequest() | LogRequest():
                core.send(source, VoteResponse(term, granted=False))
            case _:
                return

    def _may_vote_for(self, request: PreVoteRequest | VoteRequest) -> bool:
        core = self.core
        log = core.log
        # A replica that has never received anything may have lost its disk, and with it its votes
        # and acknowledgements. Initial members are exempt: they have the first configuration from
        # the bootstrap record.
        if log.last_index == 0 and not core.is_voter():
            return False
        return self.elections.may_lead(log, request)

    def _yields_to(self, source: ReplicaId, request: PreVoteRequest) -> bool:
        """Return whether this replica should abandon its pre-vote because `source` is a better
        candidate. The better candidate has the more up-to-date log or, in a tie, the higher replica
        id.

        This avoids split votes, because all followers of a crashed leader lose their connections
        and campaign at almost the same time.
        """
        core = self.core
        if not isinstance(core.state, Candidate) or not core.state.is_pre_vote:
            return False
        log = core.log
        ours = (log.last_term, log.last_index, core.replica)
        return (request.last_term, request.last_index, source) > ours

    def _should_restart_pre_vote(self, request: PreVoteRequest) -> bool:
        """Return whether this replica's pre-vote and the rejected `request` both follow a lost
        connection to the leader, and the other candidate's log is too far behind to win.
        """
        state = self.core.state
        return (
            isinstance(state, Candidate)
            and state.is_pre_vote
            and state.connection_lost
            and request.connection_lost
            and not self.elections.may_lead(self.core.log, request)
        )

    def _should_pass_on_log(self, source: ReplicaId, request: PreVoteRequest) -> bool:
        """Return whether this replica is rebuilding and should campaign after rejecting the
        pre-vote `request` from `source`.

        Such a replica may have the only log that can win an election. As the leader, it can copy
        that log to `source`. It therefore campaigns if `source` is a voter that is too far behind
        to win, and the entries that `source` lacks are not compacted.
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
        """Return whether this replica is the leader, or has received a message from its current
        leader within the minimum election timeout (Raft thesis, section 4.2.3).

        `connection_lost` is true if a candidate reports that it has lost its connection to the
        leader. If this replica has lost its connection to the leader too, return False.
        """
        core = self.core
        if isinstance(core.state, Leader):
            return True
        if core.leader is None or core.elapsed >= core.config.election_ticks_min:
            return False
        return not (connection_lost and core.leader in core.disconnected)
