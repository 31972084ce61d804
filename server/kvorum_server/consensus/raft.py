"""Raft: only who holds everything that is committed may lead.

A voter refuses a candidate whose log is behind its own (Raft paper, 5.4.1). A committed entry is on
a quorum, a leader has the votes of a quorum, and the two share a voter: so a leader lacks nothing
and no entry has to travel in an election. The price is that a candidate may have to stand back, and
that two who ask at the same time can split the votes of a term. All else is in
``consensus_core.py``.
"""

from collections.abc import Mapping

from kvorum_server.consensus.core import ConsensusCore
from kvorum_server.consensus.log import Log
from kvorum_server.types import PreVoteRequest, ReplicaId, VoteRequest, VoteResponse


class Raft:
    """See ``Elections`` for what each method means."""

    __slots__ = ()

    def next_term(self, term: int, replica: ReplicaId) -> int:
        """Terms belong to nobody: one more."""
        return term + 1

    def told_commit(self, commit: int) -> int:
        """Voters compare where logs end."""
        return 0

    def may_lead(self, log: Log, request: PreVoteRequest | VoteRequest) -> bool:
        """Whether the candidate's log is at least as complete as the voter's."""
        return log.is_up_to_date(request.last_index, request.last_term)

    def vote(self, log: Log, term: int) -> VoteResponse:
        """The voter has judged: there is nothing more to say."""
        return VoteResponse(term, True)

    def elected(self, core: ConsensusCore, votes: Mapping[ReplicaId, VoteResponse]) -> None:
        """Leads at once."""
        core.become_leader()
