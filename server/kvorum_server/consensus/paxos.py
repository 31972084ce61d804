"""Multi-Paxos: a replica with an incomplete log can be elected, and then fetches what it lacks.

This is the protocol of "Paxos Made Simple" (Lamport, 2001) and "Paxos Made Live" (Chandra et al.,
2007) on a log without gaps. ``docs/reference/consensus.md`` describes the trade-offs for users.
"""

from collections.abc import Mapping
from typing import Final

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

REPLICAS_MAX: Final = 1_000_000
"""The exclusive upper bound on replica ids. It is large because ids are never reused.

A Paxos term is ``round * REPLICAS_MAX + replica``. For example, 3000002 is round 3 of replica 2.
"""


class Paxos:
    """Implements ``Elections`` (``elections.py``) for Multi-Paxos.

    The code uses Raft's names for the Paxos concepts:

        Paxos                       this code
        ballot number               term
        slot                        log index
        prepare, promise (phase 1)  VoteRequest, VoteResponse
        accept, accepted (phase 2)  AppendRequest, AppendResponse

    Phase 1 runs once per election, not once per entry. Phase 2 is pipelined, as in Raft.

    Each term is reserved for one replica, so two candidates can never win the same term. Election
    quorums therefore need to overlap only write quorums, not each other. This lets the operator
    choose the size of the write quorum (see ``quorum.py``).
    """

    __slots__ = ()

    def next_term(self, term: int, replica: ReplicaId) -> int:
        """Return the lowest term above `term` that is reserved for `replica`.

        >>> paxos = Paxos()
        >>> paxos.next_term(0, 2), paxos.next_term(2, 3), paxos.next_term(3, 2)
        (2, 3, 1000002)
        """
        assert 0 < replica < REPLICAS_MAX, "the replica id does not fit in a term"
        mine = term - term % REPLICAS_MAX + replica
        return mine if mine > term else mine + REPLICAS_MAX

    def commit_to_send(self, commit: int) -> int:
        """Return `commit`, which shows voters the entries that the candidate may lack."""
        return commit

    def may_lead(self, log: Log, request: PreVoteRequest | VoteRequest) -> bool:
        """Return whether the candidate has, or can fetch, all entries of the voter's `log`."""
        is_complete = log.is_up_to_date(request.last_index, request.last_term)
        # Unlike in Raft, a candidate that is behind is accepted too, because it can fetch the
        # missing entries from a voter after it wins. It is rejected only if it may lack entries
        # that this voter has compacted, because it would then need a snapshot.
        return is_complete or request.commit >= log.start_index

    def vote(self, log: Log, term: int) -> VoteResponse:
        """Grant the vote, with the end of `log`, so that the winner can find the best log."""
        return VoteResponse(term, granted=True, last_index=log.last_index, last_term=log.last_term)

    def elected(self, core: ConsensusCore, votes: Mapping[ReplicaId, VoteResponse]) -> None:
        """Become the leader, after fetching the entries of a voter whose log is more up to date."""
        log = core.log
        # Every committed entry is stored on a write quorum, which overlaps every election quorum.
        # The most up-to-date log among the voters, by term and then index, therefore contains all
        # committed entries.
        end, voter = max(
            ((vote.last_term, vote.last_index), voter) for voter, vote in votes.items()
        )
        if (log.last_term, log.last_index) >= end:
            # The new leader replicates its log, followed by a no-op. Followers accept entries only
            # in order, so there are no holes to fill, and committing the no-op commits all entries.
            core.become_leader()
            return
        recovery = LogRecovery(core, votes, voter, end)
        core.state = recovery
        core.record_role_change(f"elected, lacks entries of {voter}")
        recovery.request_entries(log.last_index, log.last_term)


class LogRecovery(Candidate):
    """The role of a replica that has won a Multi-Paxos election, but must fetch missing log entries
    before it can lead.

    The replica fetches them from the voter with the most up-to-date log, and overwrites its own
    conflicting entries. Fetching can safely stop halfway. If the voter fails or the election
    timeout expires, another election follows.
    """

    __slots__ = ("_end", "_requested", "_voter")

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
        """The (term, index) at which the voter's log ends."""
        self._requested = (0, 0)
        """The (index, term) after which the latest request asked for entries."""

    def tick(self) -> bool:
        """Resend the request in case it was lost, or campaign again after the election timeout.
        Return whether there was work.
        """
        core = self.core
        if core.elapsed >= core.timeout + core.election_delay:
            return super().tick()
        if core.ticks % core.config.heartbeat_ticks == 0:
            self.request_entries(core.log.last_index, core.log.last_term)
            return True
        return False

    def request_entries(self, index: int, term: int) -> None:
        self._requested = (index, term)
        # The voter uses `index` and `term` to check that the two logs match.
        self.core.send(self._voter, LogRequest(self.core.term, index, term))

    def step(self, source: ReplicaId, message: ConsensusMessage) -> None:
        """Handle fetched entries and late votes. Lead once the entries are durable."""
        match message:
            case LogResponse() if source == self._voter:
                self._take_over(message)
            case VoteResponse() if source == self.core.replica:
                self.votes[source] = message
                self._lead()
            case VoteResponse() if message.granted:
                # A late vote may be needed if the fetched entries change the membership. Ignore it
                # if the sender's log is ahead of the log being fetched: the sender may have entries
                # that were committed by members not yet known here.
                if (message.last_term, message.last_index) <= self._end:
                    self.votes[source] = message
            case _:
                super().step(source, message)

    def _take_over(self, response: LogResponse) -> None:
        """Merge the fetched entries into the log, and request more until it is complete."""
        core = self.core
        log = core.log
        # The voter has compacted entries that this replica lacks.
        if response.previous_index > log.last_index:
            core.become_follower(core.term, None, "needs a snapshot")
            return
        if log.term_of(response.previous_index) != response.previous_term:
            common = log.agreement(response.previous_index, response.previous_term)
            # The same position again means that the voter has compacted its log after voting.
            # Another request would get the same response.
            if common != self._requested:
                self.request_entries(*common)
            return
        # The voter's log contains every committed entry, so local entries that conflict with it
        # were never committed.
        log.merge(response.entries, core.commit)
        matched = response.previous_index + len(response.entries)
        core.commit_to(max(core.commit, min(response.commit, matched)))
        core.elapsed = 0
        if (log.last_term, log.last_index) >= self._end:
            # This replica receives its own vote only after the fetched entries are durable.
            # `step` then calls `_lead`.
            core.send_after_sync(core.replica, core.elections.vote(log, core.term))
        else:
            self.request_entries(log.last_index, log.last_term)

    def _lead(self) -> None:
        """Lead if the votes are still a quorum. The fetched entries must be durable."""
        core = self.core
        own = self.votes[core.replica]
        complete = (own.last_term, own.last_index) >= self._end
        assert complete, "the candidate's own vote arrived before its log was recovered"
        # The fetched entries may have changed the group's membership. Without a quorum of the new
        # membership, the group could have two leaders.
        if can_elect(core.log.configuration, self.votes):
            core.become_leader()
        elif core.may_campaign():
            core.campaign(connection_lost=False, reason="learned of other members")
        else:
            core.become_follower(core.term, None, "may not campaign again")
