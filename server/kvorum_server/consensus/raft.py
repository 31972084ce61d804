"""Raft: only a replica that has every committed entry can become the leader.

A voter rejects a candidate whose log is behind its own (Raft paper, 5.4.1). A committed entry is
stored on a quorum, which overlaps the quorum that elects the leader. The leader therefore has every
committed entry, and elections transfer no entries. In exchange, some candidates cannot win, and two
concurrent candidates can split the vote. The rest of the protocol is in ``core.py``.
"""

from collections.abc import Mapping

from kvorum_server.consensus.core import ConsensusCore
from kvorum_server.consensus.log import Log
from kvorum_server.types import PreVoteRequest, ReplicaId, VoteRequest, VoteResponse


class Raft:
    __slots__ = ()

    def next_term(self, term: int, replica: ReplicaId) -> int:
        return term + 1

    def commit_to_send(self, commit: int) -> int:
        """Return 0, because Raft vote requests do not need the commit index."""
        return 0

    def may_lead(self, log: Log, request: PreVoteRequest | VoteRequest) -> bool:
        return log.is_up_to_date(request.last_index, request.last_term)

    def vote(self, log: Log, term: int) -> VoteResponse:
        # Unlike a Multi-Paxos candidate, a Raft candidate does not need the voter's last log index
        # and term, so `log` is unused.
        return VoteResponse(term, granted=True)

    def elected(self, core: ConsensusCore, votes: Mapping[ReplicaId, VoteResponse]) -> None:
        core.become_leader()
