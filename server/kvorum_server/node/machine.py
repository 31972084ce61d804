"""Detects jumps of the system clock, and counts the open file descriptors of this process."""

import os
import resource

STEP_SECONDS = 0.5
"""The smallest jump of the system time, in seconds, that is reported. Jumps are measured against a
monotonic clock.
"""


class ClockSteps:
    """Counts sudden jumps of the system time (the wall clock) by comparing it with a monotonic
    clock.

    The node does not depend on the wall clock, but certificates, logs, backups and the times of
    revisions do.
    """

    def __init__(self, wall: float, monotonic: float) -> None:
        self._offset = wall - monotonic
        self.count = 0

    def check(self, wall: float, monotonic: float) -> float:
        """Return the seconds by which the system time has jumped relative to a monotonic clock.
        Each jump is reported once. Return 0 if there is no new jump of at least ``STEP_SECONDS``.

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


def open_files() -> tuple[int, int]:
    """Return the number of open file descriptors (0 if unknown) and their limit."""
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    try:
        return len(os.listdir("/proc/self/fd")), limit
    except OSError:
        return 0, limit
