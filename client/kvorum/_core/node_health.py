"""Outlier ejection for requests that any replica can serve.

A node that fails is ejected: it gets no such requests for a period that doubles with each failure,
up to `EJECTION_SECONDS_MAX`. It then gets one probe. A response restores the node. A probe without
a response counts as another failure. The period is reset after the node has been healthy for
`EJECTION_RESET_SECONDS`.

Ejection does not affect requests that only a leader can serve.
"""

from kvorum_proto.runtime.backoff import backoff

EJECTION_SECONDS_MIN, EJECTION_SECONDS_MAX = 0.25, 10.0
EJECTION_RESET_SECONDS = 30.0


class NodeHealth:
    """Tracks whether a node is ejected. `now` is a monotonic time in seconds."""

    __slots__ = ("_ejections", "_restored_at", "_until", "is_good")

    def __init__(self) -> None:
        self.is_good = True
        """False from a failure until the node's next successful response."""
        self._ejections = 0
        self._until = 0.0
        self._restored_at = 0.0

    def eject(self, now: float) -> None:
        """Start the next ejection period, unless one is still running.

        >>> health = NodeHealth()
        >>> health.eject(100.0)
        >>> health.may_be_probed(100.2), health.may_be_probed(100.3)
        (False, True)
        """
        if now < self._until:
            return
        if self.is_good and now - self._restored_at > EJECTION_RESET_SECONDS:
            self._ejections = 0
        pause = backoff(self._ejections, EJECTION_SECONDS_MIN, EJECTION_SECONDS_MAX)
        self.is_good = False
        self._ejections += 1
        self._until = now + pause

    def may_be_probed(self, now: float) -> bool:
        return not self.is_good and now >= self._until

    def probe(self, now: float) -> None:
        """Record that a probe was sent. It counts as a failure until the node responds."""
        assert self.may_be_probed(now), "it is not time for a probe"
        self.eject(now)

    def restore(self, now: float) -> None:
        if not self.is_good:
            self.is_good = True
            self._until = 0.0
            self._restored_at = now
