"""A follower of a group, of either protocol: takes in what the leader sends; campaigns when it
hears none.

Its log is the leader's up to the first difference, and everything it has acknowledged is durable.

Section numbers are those of the Raft paper, "thesis" is Ongaro's.
"""

from typing import TYPE_CHECKING

from kvorum_server.types import (
    AppendRequest,
    AppendResponse,
    Committed,
    ConsensusMessage,
    HeartbeatRequest,
    HeartbeatResponse,
    LeaderStepDown,
    LogRequest,
    LogResponse,
    ReplicaId,
    TimeoutNow,
)

if TYPE_CHECKING:
    from kvorum_server.consensus.core import ConsensusCore

STEP_DOWN_TICKS_MAX = 3
"""When a leader steps down, its followers campaign within so many ticks, spread to avoid
collisions."""


STAND_BACK_TIMEOUTS = 3
"""A replica without a state campaigns after so many election timeouts without a leader."""


class Follower:
    """Takes in what the leader sends; campaigns when it hears none."""

    __slots__ = ("_answered_at", "_fresh_at", "_vouched", "core")

    def __init__(self, core: "ConsensusCore") -> None:
        self.core = core
        self._fresh_at = 0
        self._vouched: tuple[int, int] | None = None
        """(commit index, time): when that much is applied, the state is as fresh as that."""
        self._answered_at: int | None = None

    def fresh_at(self, applied: int) -> int:
        """See ``Status.fresh_at``."""
        if self._vouched is not None and self._vouched[0] <= applied:
            self._fresh_at = max(self._fresh_at, self._vouched[1])
            self._vouched = None
        return self._fresh_at

    def tick(self) -> bool:
        """Campaigns when the election timeout has passed without a leader; others come first if
        this replica has no state.
        """
        core = self.core
        timeout = core.timeout * (STAND_BACK_TIMEOUTS if core.rebuilding else 1)
        if core.elapsed < timeout or not core.has_vote():
            return False
        core.campaign(connection_lost=core.leader in core.disconnected)
        return True

    def may_rest(self, ticks: int) -> bool:
        """Whether the election timeout comes later than in so many ticks."""
        return self.core.elapsed + ticks < self.core.timeout

    def step(self, source: ReplicaId, message: ConsensusMessage) -> None:
        """Messages of the present term."""
        core = self.core
        match message:
            case AppendRequest():
                core.follow(source)
                self._append(source, message)
            case HeartbeatRequest():
                core.follow(source)
                assert isinstance(core.state, Follower), "who follows is a follower"
                core.state.answer_heartbeat(source, message)
            case Committed():
                core.follow(source)
                assert message.commit <= core.log.last_index, "what we acknowledged is in our log"
                core.commit_to(max(core.commit, message.commit))
            case TimeoutNow() if source == core.leader and core.may_campaign():
                # The leader itself asks: nobody needs to be asked whether it is gone (thesis 3.10).
                core.stand_for_election(transfer=True, connection_lost=False)
            case LeaderStepDown() if source == core.leader:
                core.become_follower(core.term, None, "the leader stepped down")
                core.timeout = core.randomness.randrange(1, STEP_DOWN_TICKS_MAX + 1)
            case LogRequest():
                self._show_log(source, message)
            case _:
                # Answers to a role that we no longer have, or orders of somebody who does not lead.
                return

    def _append(self, source: ReplicaId, request: AppendRequest) -> None:
        """The receiver's part of AppendEntries (figure 2)."""
        core = self.core
        log = core.log
        if request.previous_index < core.commit:
            # An old request, or a probe that went back too far: up to our commit all logs agree.
            core.promise(source, AppendResponse(core.term, True, matched_index=core.commit))
            return
        if log.term_of(request.previous_index) != request.previous_term:
            hint_index, hint_term = log.agreement(request.previous_index, request.previous_term)
            refusal = AppendResponse(
                core.term,
                False,
                refused_index=request.previous_index,
                hint_index=hint_index,
                hint_term=hint_term,
            )
            core.send(source, refusal)
            return
        knows_commit = request.commit >= core.commit
        if request.entries and core.log_is_overlong and knows_commit:
            # Like a lost message: the leader repeats it, later. A new leader may need us to find
            # out what is committed, and we its state to get rid of our log.
            return
        log.merge(request.entries, core.commit)
        matched = request.previous_index + len(request.entries)
        assert log.term_of(matched) is not None, "what is acknowledged is in the log"
        core.commit_to(max(core.commit, min(request.commit, matched)))
        core.promise(source, AppendResponse(core.term, True, matched_index=matched))

    def _show_log(self, source: ReplicaId, request: LogRequest) -> None:
        """For a candidate of Multi-Paxos that we have voted for: what its log lacks of ours."""
        core = self.core
        log = core.log
        index, term = log.agreement(request.last_index, request.last_term)
        entries = log.slice(index + 1, core.config.append_bytes_max)
        answer = LogResponse(core.term, index, term, entries, core.commit)
        core.send(source, answer)

    def answer_heartbeat(self, source: ReplicaId, request: HeartbeatRequest) -> None:
        """Confirms the leader. The commit index in a heartbeat is capped at what we have
        acknowledged.

        An echo counts as news only between our first answer to this leader and now: one from
        before a restart belongs to another clock.
        """
        core = self.core
        assert request.commit <= core.log.last_index, "what we acknowledged is in our log"
        core.commit_to(max(core.commit, request.commit))
        core.hear_log_time(request.log_time)
        if self._answered_at is None:
            self._answered_at = core.now_ms
        elif self._answered_at <= request.echo <= core.now_ms:
            self.fresh_at(core.applied_index)
            self._vouched = self._vouched or (request.commit, request.echo)
        answer = HeartbeatResponse(
            core.term,
            request.round,
            core.now_ms,
            core.disk_full,
            core.watched,
            core.rebuilding,
        )
        core.send(source, answer)
