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
    """The state and counters that ``kvorum mirror`` prints while it copies keys between clusters.

    With ``-o json``, the field names become the keys of the printed object.
    """

    state: Literal["copying", "following", "waiting", "done", "stopped"] = "copying"
    compared: int = 0
    total: int = 0
    """The number of keys under the mirrored prefix in the source cluster, including any that
    ``--exclude`` skips.
    """
    written: int = 0
    deleted: int = 0
    leases: int = 0
    lag_revisions: int | None = None
    lag_seconds: float | None = None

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
        """Record that the cluster being mirrored had reached `revisions` at the time `now`.
        `measure` uses these records to compute the replication lag.
        """
        self._pending.append((now, revisions))

    def measure(self, now: float, position: Revisions) -> tuple[int, float]:
        """Return how far the mirror is behind the source cluster, as `(revisions, seconds)`.

        `position` maps each source partition to the last revision that was copied. The seconds
        count from when `sample` first recorded a revision that has not been copied yet.
        """
        while self._pending and not _distance(position, self._pending[0][1]):
            self._pending.popleft()
        if not self._pending:
            return 0, 0.0
        return _distance(position, self._pending[-1][1]), round(now - self._pending[0][0], 1)


def _distance(position: Revisions, target: Revisions) -> int:
    return sum(max(0, revision - position[group]) for group, revision in target.items())


class Display:
    """Prints the progress of ``kvorum mirror``.

    With `as_json`, each update is one line of JSON. Otherwise, on a terminal, each update
    overwrites the previous one. In a file or pipe, an update is printed only if it differs from the
    previous one.
    """

    def __init__(self, *, as_json: bool) -> None:
        self._as_json = as_json
        self._is_terminal = sys.stdout.isatty() and not as_json
        self._line = ""

    def show(self, progress: Progress) -> None:
        """Print `progress` to standard output."""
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
        """On a terminal, keep the current progress line and move to the next line."""
        if self._is_terminal and self._line:
            print(flush=True)
            self._line = ""

    def note(self, line: str) -> None:
        """Print a message to standard error, below the progress line."""
        self.end_line()
        write_note(line)
