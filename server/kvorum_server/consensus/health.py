"""The health of a group as its leader knows it: who answers, has room on its disk, has a state.

It is heard with the answers to heartbeats, and belongs to one term like all that a leader keeps of
its followers.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING

from kvorum_server.consensus.progress import Progress, ProgressState
from kvorum_server.consensus.quorum import has_quorum
from kvorum_server.types import ReplicaId

if TYPE_CHECKING:
    from kvorum_server.consensus.core import ConsensusCore

LOST_PROBES_MAX = 3
"""Who has left so many requests in a row unanswered takes none in: its log may be overlong."""


class ReplicaHealth:
    """Which replicas a leader can count on; ``followers`` is the leader's own table."""

    __slots__ = ("_core", "_followers")

    def __init__(self, core: "ConsensusCore", followers: Mapping[ReplicaId, Progress]) -> None:
        self._core = core
        self._followers = followers

    def hears_quorum(self) -> bool:
        """Check-quorum: whether a quorum was heard of within the longest election timeout."""
        return has_quorum(self._core.log.configuration, self._heard())

    def heard_replicas(self) -> frozenset[ReplicaId]:
        """Who has answered this leader within the longest election timeout, itself included."""
        return frozenset(
            replica
            for replica in self._heard()
            if replica == self._core.replica or self._followers[replica].has_answered
        )

    def full_replicas(self) -> frozenset[ReplicaId]:
        """Who reported a full disk."""
        full = {replica for replica, progress in self._followers.items() if progress.disk_full}
        return frozenset(full | {self._core.replica} if self._core.disk_full else full)

    def roomy_replicas(self) -> frozenset[ReplicaId]:
        """Who has reported to this leader that its disk is not full."""
        return frozenset(
            replica
            for replica, progress in self._followers.items()
            if progress.sent_at and not progress.disk_full
        )

    def with_state(self) -> set[ReplicaId]:
        """Who has a state to serve from: this replica, and those that have told this leader so."""
        told = {
            replica for replica, progress in self._followers.items() if progress.rebuilding is False
        }
        return told if self._core.rebuilding else {self._core.replica, *told}

    def quorum_has_room(self) -> bool:
        """Whether those who have room on their disks are a quorum that commits without the others.
        While nobody's disk is full it does not matter who was heard.
        """
        full_replicas = self.full_replicas()
        if not full_replicas:
            return True
        with_room = {
            replica
            for replica in self._heard() - full_replicas
            if replica == self._core.replica or self._keeps_up(self._followers[replica])
        }
        return has_quorum(self._core.log.configuration, with_room)

    def _keeps_up(self, progress: Progress) -> bool:
        """Whether a follower soon acknowledges what is appended now; a new leader assumes it."""
        if progress.state is ProgressState.PROBE:
            return progress.lost_probes < LOST_PROBES_MAX
        lag = self._core.commit - progress.matched
        return (
            progress.state is ProgressState.REPLICATE
            and lag <= self._core.config.learner_lag_entries_max
        )

    def _heard(self) -> set[ReplicaId]:
        """Who was heard of within the longest election timeout, this replica included."""
        oldest = self._core.ticks - self._core.config.election_ticks_max
        heard = {
            replica for replica, progress in self._followers.items() if progress.heard_at > oldest
        }
        return heard | {self._core.replica}
