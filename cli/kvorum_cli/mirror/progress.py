"""The progress and lag of a mirror, and how they are printed."""

import shutil
import sys
from collections import deque
from dataclasses import asdict, dataclass
from typing import Literal

from kvorum_cli.mirror.store import Revisions
from kvorum_cli.views.output import write_json, write_line, write_note

CLEAR_LINE = "\r\x1b[K"
SAMPLES_MAX = 100_000


@dataclass(slots=True)
class Progress:
    """The state and counters of a mirror. The field names are the keys of the JSON output."""

    state: Literal["copying", "following", "waiting", "done", "stopped"] = "copying"
    """The mirror is "waiting" between attempts (see ``session``), "done" after ``--once`` has
    completed, and "stopped" after a signal.
    """
    compared: int = 0
    """The number of source keys that the current attempt has compared with the destination."""
    total: int = 0
    """The number of source keys with the prefix, including the excluded ones."""
    written: int = 0
    deleted: int = 0
    leases: int = 0
    """The number of copied leases that are being renewed."""
    lag_revisions: int | None = None
    lag_seconds: float | None = None
    """Both lag fields come from `Lag.measure`. They are None unless the mirror is following."""

    def __str__(self) -> str:
        counts = f"{self.written} written, {self.deleted} deleted, {self.leases} leases"
        if self.state == "copying":
            return f"copying: {self.compared} of {self.total} keys, {counts}"
        if self.state == "done":
            return f"done: {self.compared} keys, {counts}"
        if self.state != "following" or self.lag_revisions is None:
            return f"{self.state}: {counts}"
        lag = f"{self.lag_revisions} revisions and {self.lag_seconds} s behind"
        return f"following: {lag if self.lag_revisions else 'caught up'}, {counts}"


class Lag:
    """Measures how far a mirror is behind, from periodic samples of the source's revisions."""

    def __init__(self) -> None:
        self._pending: deque[tuple[float, Revisions]] = deque(maxlen=SAMPLES_MAX)

    def sample(self, now: float, revisions: Revisions) -> None:
        self._pending.append((now, revisions))

    def measure(self, now: float, position: Revisions) -> tuple[int, float]:
        """Return the lag as `(revisions, seconds)`.

        `position` has the last copied revision of each partition. The seconds count from the first
        sample that has not been copied yet.
        """
        while self._pending and not _distance(position, self._pending[0][1]):
            self._pending.popleft()
        if not self._pending:
            return 0, 0.0
        return _distance(position, self._pending[-1][1]), round(now - self._pending[0][0], 1)


def _distance(position: Revisions, target: Revisions) -> int:
    return sum(max(0, revision - position[group]) for group, revision in target.items())


class Display:
    """Prints the progress as JSON lines, in place on a terminal, or else whenever it changes."""

    def __init__(self, *, as_json: bool) -> None:
        self._as_json = as_json
        self._is_terminal = sys.stdout.isatty() and not as_json
        self._line = ""

    def show(self, progress: Progress) -> None:
        line = str(progress)
        if self._as_json:
            write_json(asdict(progress))
        elif self._is_terminal:
            sys.stdout.write(CLEAR_LINE + line[: shutil.get_terminal_size().columns - 1])
        elif line != self._line:
            write_line(line)
        self._line = line
        sys.stdout.flush()

    def end_line(self) -> None:
        if self._is_terminal and self._line:
            print(flush=True)
            self._line = ""

    def note(self, line: str) -> None:
        self.end_line()
        write_note(line)
