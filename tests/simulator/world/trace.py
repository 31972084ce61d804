"""The timeline of a run, used for debugging and to verify determinism.

Each event is one line: the virtual time in milliseconds, the actor and a description. The hash
covers all lines, including those that are not kept, so runs that differ anywhere have different
hashes.
"""

from hashlib import blake2b

from tests.simulator.world.scheduler import MILLISECOND, Scheduler


class Trace:
    """A timeline. With `print_lines`, each line is printed when it is added.

    >>> trace = Trace(Scheduler())
    >>> trace.note("n1", "crash")
    >>> print(trace.lines[0])
       0.000 n1       crash
    """

    __slots__ = ("_hash", "_lines_max", "_print_lines", "_scheduler", "lines")

    def __init__(
        self, scheduler: Scheduler, *, print_lines: bool = False, lines_max: int = 200_000
    ) -> None:
        self._scheduler = scheduler
        self._print_lines = print_lines
        self._lines_max = lines_max
        self._hash = blake2b(digest_size=8)
        self.lines: list[str] = []

    def note(self, actor: str, text: str) -> None:
        """Add a line to the timeline."""
        line = f"{self._scheduler.now / MILLISECOND:8.3f} {actor:<8} {text}"
        self._hash.update(line.encode())
        if len(self.lines) < self._lines_max:
            self.lines.append(line)
        if self._print_lines:
            print(line)

    def digest(self, data: bytes) -> None:
        """Add `data`, such as a frame, to the hash without adding a line."""
        self._hash.update(b"%d " % self._scheduler.now + data)

    def hash(self) -> str:
        """Return the hash of the run so far."""
        return self._hash.hexdigest()
