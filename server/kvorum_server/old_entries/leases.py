"""The old rules of a partition's leases."""

from kvorum_server.kv.sessions.lease import LeaseTable
from kvorum_server.kv.sessions.lease_state import LeaseState
from kvorum_server.old_entries.partition_levels import Levels


class OldLeases(LeaseTable):
    """Until level 7, a private lease is stored like any other, and counts towards ``leases_max``.
    Below level 8, a key outlives its TTL until the leader proposes the expiry.
    """

    levels: Levels

    @property
    def counted(self) -> int:
        return len(self._leases) - (self._private if self.levels.has_reached(7) else 0)

    def check_capacity(self, replaced: int, *, is_private: bool = True) -> None:
        super().check_capacity(replaced, is_private=is_private and self.levels.has_reached(7))

    def create(self, identity: int, ttl_ms: int, owner: int, *, is_private: bool) -> int:
        if self.levels.has_reached(7):
            return super().create(identity, ttl_ms, owner, is_private=is_private)
        identity = identity or self._choose()
        deadline = self.stamp + ttl_ms
        is_ending, keys = False, 0
        self._set(identity, LeaseState(ttl_ms, deadline, is_ending, is_private, keys, owner))
        return identity

    def _choose(self) -> int:
        """Below level 8, return the first unused id, without skipping any."""
        while self.levels.entry < 8 and self._is_taken(self._next_identity):
            self._next_identity += 1
        return super()._choose()

    def renew(self, identity: int) -> int:
        """Below level 8, renew a lease even if its key is overdue."""
        if self.levels.entry >= 8:
            return super().renew(identity)
        lease = self.find_own(identity)
        if lease is None or lease.is_ending:
            return 0
        if lease.is_private and self.levels.has_reached(8):
            self._record_renewal()
        self._set(identity, lease.renewed(self.stamp, lease.owner or self.user))
        return lease.ttl_ms

    def may_have_overdue_keys(self, log_time: int) -> bool:
        levels = self.levels
        return (
            levels.entry >= 8 and levels.has_reached(8) and super().may_have_overdue_keys(log_time)
        )
