"""Tracks this node's contact with a leader, for calls with etcd's gRPC metadata ``hasleader``. Such
a call must fail instead of waiting for a leader.
"""

from typing import Final

from kvorum_server.multigroup.replica_manager import ReplicaManager
from kvorum_server.types import CATALOG_GROUP

FAILOVERS: Final = 2
"""The number of maximum election timeouts for which streams survive without a leader."""


class LeaderMonitor:
    def __init__(self, manager: ReplicaManager, group: int) -> None:
        config = manager.config
        self._replicas = manager.replicas
        self._group = group
        self._grace_seconds = FAILOVERS * config.election_ticks_max * config.tick_ms / 1000
        self._lost_at: float | None = None
        self._is_overdue = False

    @property
    def has_leader(self) -> bool:
        replica = self._replicas.get(self._group) or self._replicas.get(CATALOG_GROUP)
        return replica is not None and replica.consensus.has_leader_contact

    @property
    def is_cut_off(self) -> bool:
        """Whether the leader has been missing for longer than a failover takes."""
        return self._is_overdue and not self.has_leader

    def update(self, now: float) -> None:
        """Record the state at the monotonic time `now`."""
        if self.has_leader:
            self._lost_at = None
        elif self._lost_at is None:
            self._lost_at = now
        self._is_overdue = self._lost_at is not None and now - self._lost_at >= self._grace_seconds
