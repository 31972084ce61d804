"""Host-level observations: wall clock steps, open files and the times of recent backups."""

import json
import os
import resource
from pathlib import Path

from kvorum_server.types import GroupId

STEP_SECONDS = 0.5
"""A wall clock deviation of at least this size counts as a step."""

BACKUPS_FILE = "backups.json"


class ClockSteps:
    """Counts sudden jumps of the system time (the wall clock) by comparing it with a monotonic
    clock.

    The node does not depend on the wall clock, but certificates, logs and backups do.
    """

    def __init__(self, wall: float, steady: float) -> None:
        self._offset = wall - steady
        self.count = 0

    def check(self, wall: float, steady: float) -> float:
        """Return the seconds by which the system time has jumped relative to a monotonic clock.
        Each jump is reported once. Return 0 if there is no new jump of at least ``STEP_SECONDS``.

        >>> steps = ClockSteps(1000.0, 5.0)
        >>> steps.check(1001.0, 6.0), steps.check(1062.0, 7.0), steps.count
        (0.0, 60.0, 1)
        """
        step = wall - steady - self._offset
        if abs(step) < STEP_SECONDS:
            return 0.0
        self._offset += step
        self.count += 1
        return step


class LastBackups:
    """The Unix time of the last complete backup of each group taken from this node.

    The times are stored in a file in the data directory. They are informational, so read and write
    errors are ignored.
    """

    def __init__(self, data: Path) -> None:
        self._path = data / BACKUPS_FILE
        self.of: dict[GroupId, float] = {}
        try:
            known = json.loads(self._path.read_text("utf-8"))
            self.of = {int(group): float(moment) for group, moment in known.items()}
        except (OSError, ValueError, AttributeError, TypeError):
            return

    def note(self, group: GroupId, moment: float) -> None:
        """Record a complete backup of `group`."""
        self.of[group] = moment
        fresh = self._path.with_suffix(".new")
        try:
            fresh.write_text(json.dumps(self.of), "utf-8")
            fresh.replace(self._path)
        except OSError:
            return


def open_files() -> tuple[int, int]:
    """Return the number of open file descriptors (0 if unknown) and their limit."""
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    try:
        return len(os.listdir("/proc/self/fd")), limit
    except OSError:
        return 0, limit
