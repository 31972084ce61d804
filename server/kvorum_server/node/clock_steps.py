"""Detects jumps of the system clock."""

STEP_SECONDS = 0.5
"""The smallest jump that is reported."""


class ClockSteps:
    """Counts jumps of the wall clock by comparing it with a monotonic clock.

    Consensus and leases do not depend on the wall clock, but certificates, logs, backups and the
    times of revisions do.
    """

    def __init__(self, wall: float, monotonic: float) -> None:
        self._offset = wall - monotonic
        self.count = 0

    def check(self, wall: float, monotonic: float) -> float:
        """Return the seconds by which the wall clock has jumped since the last report, or 0.

        >>> steps = ClockSteps(1000.0, 5.0)
        >>> steps.check(1001.0, 6.0), steps.check(1062.0, 7.0), steps.count
        (0.0, 60.0, 1)
        """
        step = wall - monotonic - self._offset
        if abs(step) < STEP_SECONDS:
            return 0.0
        self._offset += step
        self.count += 1
        return step
