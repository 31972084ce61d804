"""Limits how long a loop that reads rows may block the event loop.

A limit on rows is not enough, because a row takes a microsecond if it is cached, and a millisecond
or more if it is not. A time slice never affects a result, only the turn in which work is done.
"""

from collections.abc import Callable
from typing import Final

SLICE_SECONDS: Final = 0.01
SHORT_SLICE_SECONDS: Final = 0.0001
"""The shortest time slice of a scan. It is this short because a concurrent request needs several
turns, and the scan delays that request by one slice in each turn.
"""


def stopped_clock() -> float:
    """Return 0, so that a time slice never ends."""
    return 0.0


class TimeSlice:
    """A period on an engine's `clock`. It starts with the first call of ``is_over``.

    >>> times = iter((5.0, 5.005, 5.02))
    >>> time_slice = TimeSlice(lambda: next(times))
    >>> [time_slice.is_over() for _ in range(3)]
    [False, False, True]
    """

    __slots__ = ("_clock", "_ends_at", "_seconds")

    def __init__(self, clock: Callable[[], float], seconds: float = SLICE_SECONDS) -> None:
        self._clock = clock
        self._seconds = seconds
        self._ends_at = 0.0

    def reset(self) -> None:
        """Start a new period with the next call of ``is_over``."""
        self._ends_at = 0.0

    def is_over(self) -> bool:
        """Return whether the caller must continue its work in a later turn."""
        now = self._clock()
        if not self._ends_at:
            self._ends_at = now + self._seconds
        return now >= self._ends_at
