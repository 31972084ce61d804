"""A leader's view of the health of its group: which replicas respond, which have free disk space,
which are behind, and which have lost their state.

The information comes from the followers' responses and is valid for one term only.
"""

from typing import TYPE_CHECKING, Final

from kvorum_server.consensus.progress import Progress, ProgressState
from kvorum_server.consensus.quorum import can_elect, has_quorum
from kvorum_server.types import ReplicaId

if TYPE_CHECKING:
    from kvorum_server.consensus.core import ConsensusCore

LOST_PROBES_MAX: Final = 3
"""The number of consecutive unanswered probes after which a leader assumes that a follower is not
accepting entries. A probe is an append request that searches for where the two logs match.

For example, a follower ignores new entries while its in-memory log exceeds the size limit.
"""

BACKLOG_DIVISOR: Final = 8
"""The committed entries that a full follower lacks may take one in this many bytes of its disk
reserve, because flushing their rows needs several times as much space. By default, this share
equals ``checkpoint_bytes``.
"""


class ReplicaHealth:
    """Derives the health of the replicas from `followers`, which only the leader updates."""

    __slots__ = ("_core", "_followers")

    def __init__(self, core: ConsensusCore, followers: dict[ReplicaId, Progress]) -> None:
        self._core = core
        self._followers = followers

    def has_active_quorum(self) -> bool:
        """Check-quorum: return whether a quorum responded within the maximum election timeout."""
        return has_quorum(self._core.log.configuration, self._active())

    def responsive_replicas(self) -> frozenset[ReplicaId]:
        """Return this leader and the followers that have actually responded to it recently."""
        return frozenset(
            replica
            for replica in self._active()
            if replica == self._core.replica or self._followers[replica].has_responded
        )

    def full_replicas(self) -> frozenset[ReplicaId]:
        full = {replica for replica, progress in self._followers.items() if progress.disk_full}
        return frozenset(full | {self._core.replica} if self._core.disk_full else full)

    def replicas_with_space(self) -> frozenset[ReplicaId]:
        """Return the followers that reported to this leader that their disk is not full."""
        return frozenset(
            replica
            for replica, progress in self._followers.items()
            if progress.sent_at and not progress.disk_full  # `sent_at` is 0 before a report
        )

    def behind_replicas(self) -> frozenset[ReplicaId]:
        return frozenset(
            replica for replica, progress in self._followers.items() if progress.is_behind
        )

    def outpaces_followers(self) -> bool:
        """Return whether the followers could replace this leader, but are all behind."""
        behind = self.behind_replicas()
        if not behind:
            return False
        configuration = self._core.log.configuration
        voters = self._active() & self.with_state() & configuration.all_voters()
        voters.discard(self._core.replica)
        return voters <= behind and can_elect(configuration, voters)

    def with_state(self) -> set[ReplicaId]:
        """Return the replicas whose state is known to be intact, possibly including the leader."""
        reported = {
            replica for replica, progress in self._followers.items() if progress.rebuilding is False
        }
        return reported if self._core.rebuilding else {self._core.replica, *reported}

    def quorum_has_space(self) -> bool:
        """Return whether the recently active replicas that have free disk space and keep up with
        the log form a write quorum.

        If no disk is full, return True regardless of which replicas are active.
        """
        followers = self._followers
        if not (self._core.disk_full or any(one.disk_full for one in followers.values())):
            return True
        with_space = {
            replica
            for replica in self._active() - self.full_replicas()
            if replica == self._core.replica or self._keeps_up(followers[replica])
        }
        return has_quorum(self._core.log.configuration, with_space)

    def should_withhold(self, progress: Progress) -> bool:
        """Return whether to send no entries to a follower, because its remaining disk space is
        reserved for operations that free space, and the others can commit those without it.
        """
        if not progress.disk_full:
            return False
        if self.quorum_has_space():
            return True
        # Only deletes are written now, and they free the follower's space too. But the follower
        # must first store all entries that it has missed. If those used up its reserve, it could
        # neither flush its state nor receive a snapshot.
        if self._backlog_fits(progress):
            return False
        current = {
            replica
            for replica in self._active()
            if replica == self._core.replica or self._is_current(self._followers[replica])
        }
        return has_quorum(self._core.log.configuration, current)

    def _is_current(self, progress: Progress) -> bool:
        return self._keeps_up(progress) and self._backlog_fits(progress)

    def _backlog_fits(self, progress: Progress) -> bool:
        """Return whether the unsent committed entries fit in a follower's disk reserve."""
        core = self._core
        sent = progress.next_index - 1
        start = core.log.start_index
        backlog_bytes = core.log.bytes_after(max(sent, start)) - core.log.bytes_after(core.commit)
        if sent < start:
            backlog_bytes += core.retained_bytes
        return backlog_bytes <= core.config.disk_reserve_bytes // BACKLOG_DIVISOR

    def _keeps_up(self, progress: Progress) -> bool:
        """Return whether a follower is at most slightly behind the commit index. While the leader
        is still probing, return True unless too many probes went unanswered.
        """
        if progress.state is ProgressState.PROBE:
            return progress.lost_probes < LOST_PROBES_MAX
        lag = self._core.commit - progress.matched
        return (
            progress.state is ProgressState.REPLICATE
            and lag <= self._core.config.learner_lag_entries_max
        )

    def _active(self) -> set[ReplicaId]:
        """Return the ids of this leader and of the followers that have responded within the maximum
        election timeout.
        """
        # A follower that has not responded yet is treated as if it had responded when this leader
        # started to track it.
        oldest = self._core.ticks - self._core.config.election_ticks_max
        responsive = {
            replica
            for replica, progress in self._followers.items()
            if progress.responded_at > oldest
        }
        return responsive | {self._core.replica}
