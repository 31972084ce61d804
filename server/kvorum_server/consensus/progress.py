"""A leader's replication state and flow control for one follower."""

import enum
from collections import deque
from dataclasses import dataclass, field


class ProgressState(enum.Enum):
    """How the leader replicates to a follower.

        PROBE ------ a request was accepted ------> REPLICATE
          ^  <----- a request was rejected --------   |
          |                                           |
          +-- failed --  SNAPSHOT  <-- needs compacted entries (from either state)

    *PROBE*: the position where the logs match is unknown. One request at a time tests a guess, and
    it is resent after each heartbeat response in case it was lost.

    *REPLICATE*: the position is known. Requests are pipelined: ``next_index`` runs ahead of the
    responses, with at most ``append_inflight_max`` requests in flight.

    *SNAPSHOT*: the follower needs compacted entries. The caller of the core sends them from its
    disk, or sends a snapshot.
    """

    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


@dataclass(slots=True)
class Progress:
    """The leader's record of one follower's replication progress in the current term.

    ``matched`` is the index up to which the follower has confirmed that its log is durable and
    matches the leader's. It never decreases, even if messages are lost, duplicated or reordered.
    """

    next_index: int
    """The index of the next log entry to send to this follower (Raft's nextIndex)."""
    responded_at: int
    """The leader's tick at the follower's last response, or when this record was created."""
    has_responded: bool = False
    is_learner: bool = False
    matched: int = 0
    state: ProgressState = ProgressState.PROBE
    probing: bool = False
    """Whether a request of the PROBE state (a *probe*) is in flight."""
    lost_probes: int = 0
    """The consecutive probes that the follower has ignored while it responded to heartbeats."""
    inflight: deque[int] = field(default_factory=deque)
    """The last log index of each pipelined append request in flight."""
    sent_commit: int = 0
    sent_at: int = 0
    """The time at which the follower sent its latest heartbeat response (ms, follower's clock)."""
    round_started_at: int = 0
    """The value of ``sent_at`` when the latest read round started."""
    confirmed_at: int = 0
    """The follower's timestamp (ms) after which the leader has confirmed its leadership. Heartbeats
    return it as ``HeartbeatRequest.echo``, so that the follower can bound its staleness.
    """
    disk_full: bool = False
    watched: bool = False
    """Whether clients watch the follower, which then gets new commit indexes without delay."""
    rebuilding: bool | None = None
    """None until the follower's first heartbeat response."""
    is_behind: bool = False
    """The follower's latest report of ``ConsensusCore.is_behind``."""

    def may_send(self, inflight_max: int) -> bool:
        if self.state is ProgressState.REPLICATE:
            return len(self.inflight) < inflight_max
        return self.state is ProgressState.PROBE and not self.probing

    def sent(self, last_index: int) -> None:
        """Record that an append request with entries up to `last_index` was sent to the follower.
        For a request without entries, `last_index` is ``next_index - 1``.
        """
        assert self.state is not ProgressState.SNAPSHOT, "nothing is sent during a snapshot"
        assert last_index >= self.next_index - 1, "requests must be sent in log order"
        if self.state is ProgressState.PROBE:
            self.probing = True
        else:
            self.next_index = last_index + 1
            self.inflight.append(last_index)

    def accepted(self, matched: int, log_start: int) -> bool:
        """Record that the follower's log matches the leader's up to the index `matched`. Return
        whether that index is higher than the one recorded before.

        `log_start` is the index up to which the leader has compacted its log.
        """
        advanced = matched > self.matched
        # An unchanged index is normally a duplicate. In the PROBE state it still counts, because it
        # ends the search for the position where the logs match.
        ends_probe = matched == self.matched and self.state is ProgressState.PROBE
        if not advanced and not ends_probe:
            return False
        self.matched = matched
        self.next_index = max(self.next_index, matched + 1)
        while self.inflight and self.inflight[0] <= matched:
            self.inflight.popleft()
        # Start sending the entries after `matched`, unless the leader has compacted some of them.
        # In that case, the follower needs a snapshot first.
        if self.state is not ProgressState.REPLICATE and matched >= log_start:
            self._become(ProgressState.REPLICATE)
            self.next_index = matched + 1
        assert self.matched < self.next_index, "next_index must be greater than matched"
        return advanced

    def rejected(self, refused_index: int, common_index: int) -> None:
        """Handle the follower's rejection of the entries after `refused_index`. Unless the
        rejection is outdated, probe again at `common_index`, the last index at which the logs may
        match.
        """
        match self.state:
            case ProgressState.PROBE:
                # Only the response to the latest request counts.
                stale = refused_index != self.next_index - 1
            case ProgressState.REPLICATE:
                # The logs are already known to match up to `matched`.
                stale = refused_index <= self.matched
            case ProgressState.SNAPSHOT:
                stale = True
        if not stale:
            self.become_probe(max(self.matched, min(refused_index - 1, common_index)) + 1)

    def become_probe(self, next_index: int) -> None:
        assert next_index > self.matched, "next_index must be greater than matched"
        self._become(ProgressState.PROBE)
        self.next_index = next_index

    def become_snapshot(self) -> None:
        """Stop sending entries. The leader still sends empty append requests."""
        assert self.state is not ProgressState.SNAPSHOT, "one snapshot at a time"
        self._become(ProgressState.SNAPSHOT)

    def _become(self, state: ProgressState) -> None:
        self.state = state
        self.probing = False
        self.lost_probes = 0
        self.inflight.clear()

    def check_invariants(self) -> None:
        assert self.matched < self.next_index
        assert list(self.inflight) == sorted(self.inflight), "requests must be in log order"
        assert not self.inflight or self.state is ProgressState.REPLICATE
        assert not self.inflight or self.matched < self.inflight[0]
        assert not self.probing or self.state is ProgressState.PROBE
