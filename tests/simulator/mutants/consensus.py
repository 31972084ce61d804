"""Mutants of the consensus protocol: votes, logs, commit counting and reads.

Each function patches one bug into the product, and its one-sentence docstring describes that bug.
``mutants.py`` lists all mutants with their origins and fault profiles.
"""

from collections.abc import Collection
from dataclasses import replace
from typing import Any
from weakref import WeakKeyDictionary

import pytest

from kvorum_server.consensus import core as consensus_core
from kvorum_server.consensus import follower
from kvorum_server.consensus.candidate import Candidate
from kvorum_server.consensus.core import ConsensusCore
from kvorum_server.consensus.elections import Voter
from kvorum_server.consensus.follower import Follower
from kvorum_server.consensus.health import ReplicaHealth
from kvorum_server.consensus.leader import Leader
from kvorum_server.consensus.log import Log, entry_bytes
from kvorum_server.consensus.progress import Progress, ProgressState
from kvorum_server.consensus.quorum import quorum_index
from kvorum_server.consensus.reads import ReadRounds
from kvorum_server.consensus.ready import ReadReady
from kvorum_server.multigroup import replica_manager
from kvorum_server.multigroup.leadership import hand_over
from kvorum_server.replica.replica import Replica
from kvorum_server.types import (
    AppendRequest,
    AppendResponse,
    ConsensusMessage,
    Entry,
    HeartbeatRequest,
    NodeId,
    PreVoteResponse,
    ReadRound,
    ReplicaId,
    SnapshotMeta,
)

# --- Votes ---


def forget_the_vote(patch: pytest.MonkeyPatch) -> None:
    """A restarted node does not know which candidate it voted for."""
    original = ConsensusCore.__init__

    def init(self: ConsensusCore, **arguments: Any) -> None:
        arguments["hard_state"] = replace(arguments["hard_state"], vote=0)
        original(self, **arguments)

    patch.setattr(ConsensusCore, "__init__", init)


def skip_vote_log_check(patch: pytest.MonkeyPatch) -> None:
    """A voter does not check that the candidate's log is up to date."""
    patch.setattr(Log, "is_up_to_date", lambda self, last_index, last_term: True)


def compare_logs_by_length(patch: pytest.MonkeyPatch) -> None:
    """Logs are compared by length instead of by the term of their last entry."""

    def is_up_to_date(self: Log, last_index: int, last_term: int) -> bool:
        return (last_index, last_term) >= (self.last_index, self.last_term)

    patch.setattr(Log, "is_up_to_date", is_up_to_date)


def reuse_old_votes(patch: pytest.MonkeyPatch) -> None:
    """Votes from a failed election are counted again in the next term."""
    original_start, count = ConsensusCore.start_election, Candidate.count
    votes: WeakKeyDictionary[ConsensusCore, set[ReplicaId]] = WeakKeyDictionary()

    def start_election(self: ConsensusCore, *, transfer: bool, connection_lost: bool) -> None:
        original_start(self, transfer=transfer, connection_lost=connection_lost)
        assert isinstance(self.state, Candidate)
        for replica in votes.get(self, ()):
            self.state.tally.record(replica, True)

    def count_with_old_votes(self: Candidate, replica: ReplicaId, granted: bool) -> None:
        if granted and not self.is_pre_vote:
            votes.setdefault(self.core, set()).add(replica)
        count(self, replica, granted)

    patch.setattr(ConsensusCore, "start_election", start_election)
    patch.setattr(Candidate, "count", count_with_old_votes)


def count_pre_votes_as_votes(patch: pytest.MonkeyPatch) -> None:
    """A granted pre-vote is counted as a real vote."""
    original = Candidate.step

    def step(self: Candidate, source: ReplicaId, message: ConsensusMessage) -> None:
        if isinstance(message, PreVoteResponse) and message.granted and not self.is_pre_vote:
            self.count(source, True)
        else:
            original(self, source, message)

    patch.setattr(Candidate, "step", step)


def reject_candidates_without_state(patch: pytest.MonkeyPatch) -> None:
    """A voter that lost its data wrongly blocks elections by never passing on its newer log."""
    patch.setattr(Voter, "_should_pass_on_log", lambda self, source, request: False)
    patch.setattr(follower, "REBUILDING_WAIT_TIMEOUTS", 10**6)


def abandon_leadership_transfer(patch: pytest.MonkeyPatch) -> None:
    """A stopping leader abandons the transfer after one tick while its successor catches up."""

    def hand_over_once(
        replica: Replica, connected: Collection[NodeId], target: NodeId | None
    ) -> bool:
        return replica.consensus.transferee is None and hand_over(replica, connected, target)

    patch.setattr(replica_manager, "hand_over", hand_over_once)


# --- Logs ---


def skip_previous_term_check(patch: pytest.MonkeyPatch) -> None:
    """A follower appends entries without checking the term of the previous entry."""
    original = Follower._append

    def append(self: Follower, source: ReplicaId, request: AppendRequest) -> None:
        term = self.core.log.term_of(request.previous_index)
        if term is not None:
            request = replace(request, previous_term=term)
        original(self, source, request)

    patch.setattr(Follower, "_append", append)


def acknowledge_across_a_gap(patch: pytest.MonkeyPatch) -> None:
    """A follower accepts entries whose predecessors it does not have."""
    original = Follower._append

    def append(self: Follower, source: ReplicaId, request: AppendRequest) -> None:
        if request.previous_index <= self.core.log.last_index:
            original(self, source, request)
        else:
            matched = request.previous_index + len(request.entries)
            response = AppendResponse(self.core.term, True, matched_index=matched)
            self.core.send_after_sync(source, response)

    patch.setattr(Follower, "_append", append)


def truncate_without_conflict(patch: pytest.MonkeyPatch) -> None:
    """A delayed append truncates the entries that follow it."""
    original = Log.merge

    def merge(self: Log, entries: tuple[Entry, ...], commit: int) -> None:
        last = entries[-1].index if entries else 0
        original(self, entries, commit)
        if commit <= last < self.last_index:
            self._truncate(last)

    patch.setattr(Log, "merge", merge)


def truncate_below_commit(patch: pytest.MonkeyPatch) -> None:
    """An append replaces all entries after its start, including committed ones."""
    original = Follower._append

    def append(self: Follower, source: ReplicaId, request: AppendRequest) -> None:
        group = self.core
        previous = request.previous_index
        fits = group.log.term_of(previous) == request.previous_term
        if not fits or previous >= group.commit or not request.entries:
            original(self, source, request)
            return
        group.log._truncate(previous)
        group.log.merge(request.entries, previous)
        matched = group.log.last_index
        group.send_after_sync(source, AppendResponse(group.term, True, matched_index=matched))

    patch.setattr(Follower, "_append", append)


def keep_a_conflicting_log_behind_a_snapshot(patch: pytest.MonkeyPatch) -> None:
    """A follower keeps conflicting log entries after the index of an installed snapshot."""
    original = Log.install

    def install(self: Log, meta: SnapshotMeta) -> None:
        held = self.term_of(meta.index)
        original(self, meta if held is None else replace(meta, term=held))
        self.start_term = meta.term

    patch.setattr(Log, "install", install)


def install_snapshot_as_leader(patch: pytest.MonkeyPatch) -> None:
    """A replica wrongly installs a received snapshot even if it has become leader meanwhile."""
    original = ConsensusCore.install

    def install(self: ConsensusCore, meta: SnapshotMeta) -> bool:
        assert meta.index <= self.commit or self.leader != self.replica, (
            "a leader must not need a snapshot"
        )
        return original(self, meta)

    patch.setattr(ConsensusCore, "install", install)


def reject_entry_needed_for_commit(patch: pytest.MonkeyPatch) -> None:
    """A log over its size limit wrongly rejects a new leader's first entry, so nothing commits."""

    def log_is_overlong(self: ConsensusCore) -> bool:
        return self.log.bytes > consensus_core.LOG_OVERRUN * self.config.log_bytes_max

    patch.setattr(ConsensusCore, "log_is_overlong", property(log_is_overlong))


# --- Commit counting ---


def leader_counts_itself_before_sync(patch: pytest.MonkeyPatch) -> None:
    """The leader's own entries count towards the quorum before they are durable."""
    original = Leader.matched

    def matched(self: Leader) -> dict[int, int]:
        return {**original(self), self.core.replica: self.core.log.last_index}

    patch.setattr(Leader, "matched", matched)


def commit_old_terms_by_counting(patch: pytest.MonkeyPatch) -> None:
    """A leader commits entries of earlier terms by counting replicas (Raft paper, figure 8)."""
    original = Leader.advance_commit

    def advance_commit(self: Leader) -> None:
        group = self.core
        index = quorum_index(group.log.configuration, self.matched())
        if index > group.commit and group.log.term_of(index) != group.term:
            newly = group.log.entries(group.commit + 1, index)
            self.uncommitted_bytes -= sum(map(entry_bytes, newly))
            group.commit_to(index)
        original(self)

    patch.setattr(Leader, "advance_commit", advance_commit)


def count_sent_as_acknowledged(patch: pytest.MonkeyPatch) -> None:
    """Entries that were sent to a follower count as acknowledged."""
    original = Leader.matched

    def matched(self: Leader) -> dict[ReplicaId, int]:
        sent = {
            replica: progress.next_index - 1
            for replica, progress in self.followers.items()
            if progress.state is ProgressState.REPLICATE
        }
        return {**original(self), **sent}

    patch.setattr(Leader, "matched", matched)


def commit_beyond_match_index(patch: pytest.MonkeyPatch) -> None:
    """A heartbeat commits a follower's entries beyond its match index."""
    send, original_handle = Leader._send_heartbeat, Follower.handle_heartbeat

    def send_heartbeat(self: Leader, replica: ReplicaId, progress: Progress) -> None:
        send(self, replica, progress)
        target, heartbeat = self.core.output.messages.pop()
        assert isinstance(heartbeat, HeartbeatRequest)
        self.core.send(target, replace(heartbeat, commit=self.core.commit))

    def handle_heartbeat(self: Follower, source: ReplicaId, request: HeartbeatRequest) -> None:
        commit = min(request.commit, self.core.log.last_index)
        original_handle(self, source, replace(request, commit=commit))

    patch.setattr(Leader, "_send_heartbeat", send_heartbeat)
    patch.setattr(Follower, "handle_heartbeat", handle_heartbeat)


def skip_needed_full_follower(patch: pytest.MonkeyPatch) -> None:
    """A leader wrongly stops replicating to a follower with a full disk that the quorum needs."""
    patch.setattr(ReplicaHealth, "_keeps_up", lambda self, progress: True)


# --- Reads ---


def read_without_a_round(patch: pytest.MonkeyPatch) -> None:
    """A leader serves reads without confirming its leadership."""

    def flush(self: Leader) -> None:
        original(self)
        group = self.core
        if group.reads.round.counter:
            for replica in group.log.configuration.voters:
                group.reads.acknowledge(replica, group.reads.round)
            group.output.reads += group.reads.confirmed(group.log.configuration)

    original = Leader.flush
    patch.setattr(Leader, "flush", flush)


def read_before_an_own_commit(patch: pytest.MonkeyPatch) -> None:
    """A new leader serves reads before it knows what its predecessors committed."""
    patch.setattr(Leader, "_may_serve_reads", lambda self: True)


class RecycledRounds(ReadRounds):
    """Read rounds that restart in each term but keep the acknowledgements of old rounds."""

    answered: dict[ReplicaId, int]

    def __init__(self, boot: int) -> None:
        super().__init__(boot)
        self.answered = {}

    def start(self, commit: int, leader: ReplicaId) -> ReadRound:
        """Start a round of leadership confirmation for reads.

        The injected bug: acknowledgements from earlier terms count if their round number is at
        least as high.
        """
        started = super().start(commit, leader)
        for replica, counter in self.answered.items():
            if counter >= started.counter:
                super().acknowledge(replica, started)
        return started

    def acknowledge(self, replica: ReplicaId, round: ReadRound) -> None:
        """Record that `replica` acknowledged a read round.

        The injected bug: the round number is remembered across terms.
        """
        self.answered[replica] = max(self.answered.get(replica, 0), round.counter)
        super().acknowledge(replica, round)

    def reject_all(self) -> list[ReadReady]:
        """Reject all pending reads. The injected bug: read round numbers restart from 0."""
        self.counter = 0
        return super().reject_all()


def reuse_read_rounds(patch: pytest.MonkeyPatch) -> None:
    """Read round numbers restart in each term, and responses to old rounds are counted."""
    patch.setattr(consensus_core, "ReadRounds", RecycledRounds)
