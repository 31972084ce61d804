"""Bounds the staleness of a replica's state.

A read round (see ``reads.py``) proves that the log up to some index has every write that was
committed before some time. That stays true in later terms and roles, so the bound outlasts the
leader. It does not outlast the process, because the time is from the node's monotonic clock.

A follower measures its staleness from when it sent a heartbeat response. That response counts only
after the leader has confirmed a later round, and the follower has applied that round's commit
index.
"""


class Freshness:
    """The (log index, time in ms) pairs that read rounds have confirmed."""

    __slots__ = ("_applied", "_pending", "log_time")

    def __init__(self) -> None:
        self._applied = (0, 0)
        """The pair before ``_pending``. Its index had been applied when it was moved here."""
        self._pending = (0, 0)
        """The newest pair that was kept. Its index may not have been applied yet."""
        self.log_time = 0
        """The group's log time at the latest confirmation."""

    def confirm(self, index: int, at: int, applied: int, log_time: int) -> None:
        """Record that the log up to `index` has every write that was committed before `at`."""
        self.log_time = log_time
        # Do not replace a pair before its index is applied. Otherwise a replica that always lags a
        # little would never reach the index of any pair.
        if self._pending[0] <= applied and at > self._pending[1]:
            self._applied = self._pending
            self._pending = (index, at)

    def fresh_at(self, applied: int) -> int:
        """Return the latest time at which the state at `applied` was provably current, or 0."""
        if self._pending[0] <= applied:
            return self._pending[1]
        # `applied` can decrease, when a lost state is rebuilt from an older snapshot.
        return self._applied[1] if self._applied[0] <= applied else 0
