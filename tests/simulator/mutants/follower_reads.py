"""Mutants of linearizable reads at followers, one for each safety rule.

See ``consensus.py`` for the conventions.
"""

import pytest

from kvorum_proto.command_pb2 import Query
from kvorum_server.consensus import core as consensus_core
from kvorum_server.consensus.follower import Follower
from kvorum_server.consensus.leader import Leader
from kvorum_server.consensus.reads import FollowerReads
from kvorum_server.kv.queries import Queries
from kvorum_server.types import ReadIndexRequest, ReplicaId


def share_earlier_read_index(patch: pytest.MonkeyPatch) -> None:
    """A follower's read uses a request that was sent before the read arrived."""
    original = Follower._request_read_index

    def request(self: Follower) -> None:
        reads = self.core.follower_reads
        if reads.in_flight:
            reads.in_flight, reads.waiting = reads.in_flight + reads.waiting, []
        original(self)

    patch.setattr(Follower, "_request_read_index", request)


def reuse_read_index_ids(patch: pytest.MonkeyPatch) -> None:
    """A restarted follower reuses the ids of its read index requests."""
    patch.setattr(consensus_core, "FollowerReads", lambda boot: FollowerReads(0))


def send_read_index_before_own_commit(patch: pytest.MonkeyPatch) -> None:
    """A new leader sends a read index before it has committed an entry of its term."""
    original = Leader._handle_read_index_request

    def handle(self: Leader, source: ReplicaId, request: ReadIndexRequest) -> None:
        if self._is_confirmed_by(source):
            self._send_read_index(source, request, self.core.commit)
        else:
            original(self, source, request)

    patch.setattr(Leader, "_handle_read_index_request", handle)


def send_read_index_without_quorum(patch: pytest.MonkeyPatch) -> None:
    """A leader treats any follower's request as a confirmation by a quorum."""
    patch.setattr(Leader, "_is_confirmed_by", lambda self, follower: True)


def commit_to_unmatched_read_index(patch: pytest.MonkeyPatch) -> None:
    """A follower commits up to a read index although its log may differ from the leader's."""
    patch.setattr(
        Follower, "_matches_leader", lambda self, index: index <= self.core.log.last_index
    )


def follower_read_ignoring_locks(patch: pytest.MonkeyPatch) -> None:
    """A read that a follower may serve ignores the locks of transactions."""
    original = Queries._check_locks

    def check_locks(self: Queries, arm: str | None, query: Query, log_time: int) -> None:
        if not query.any_replica:
            original(self, arm, query, log_time)

    patch.setattr(Queries, "_check_locks", check_locks)
