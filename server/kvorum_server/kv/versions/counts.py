"""Keeps the sizes of large key ranges up to date, so that each range is scanned only once.

etcd's API reports the size of a range with every limited read, and Kubernetes counts the same
prefixes periodically. The counts exist only in memory, and only queries use them.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable
from functools import partial
from typing import Final

RANGES_MAX: Final = 256


class RangeCount:
    """The size of a range is ``scanned + added``."""

    def __init__(self) -> None:
        self.scanned: int | None = None
        """The size when the tracking started, or None until a scan has found it."""
        self.added = 0
        """The net number of keys created from the start of tracking to the last call of
        ``Counts.track``.
        """

    def set_size(self, added: int, size: int) -> None:
        """Record the `size` that the range had when ``self.added`` was equal to `added`."""
        self.scanned = size - added


class Counts:
    """Tracks the most recently counted ranges [start, end) of current rows.

    >>> counts = Counts()
    >>> counts.track(b"a", b"k")(5)
    >>> counts.add(b"b", 1); counts.add(b"k", 1)
    >>> counts.find(b"a", b"k"), counts.find(b"a", b"z")
    (6, None)
    """

    def __init__(self) -> None:
        self._ranges: dict[tuple[bytes, bytes], RangeCount] = {}
        self._bounds: list[bytes] = []
        self._added = [0]
        """The net number of new keys below each bound and at or above the previous one. A write
        changes one element, however many ranges contain its key.
        """

    def add(self, row_key: bytes, change: int) -> None:
        """Record that a key was created (1) or deleted (-1)."""
        if self._bounds:
            self._added[bisect_right(self._bounds, row_key)] += change

    def find(self, start: bytes, end: bytes) -> int | None:
        """Return the size of a range, or None if it must be scanned."""
        count = self._ranges.get((start, end))
        if count is None or count.scanned is None:
            return None
        self._ranges[start, end] = self._ranges.pop((start, end))  # now the most recently used
        return count.scanned + count.added + self._added_in(start, end)

    def track(self, start: bytes, end: bytes) -> Callable[[int], None]:
        """Start tracking a range. Return a callback, to which a scan later passes the size that the
        range had at the time of this call.
        """
        # The bounds are about to change, so move the changes between them into the ranges.
        for (first, last), count in self._ranges.items():
            count.added += self._added_in(first, last)
        count = self._ranges.setdefault((start, end), RangeCount())
        if len(self._ranges) > RANGES_MAX:
            del self._ranges[next(iter(self._ranges))]
        self._bounds = sorted({bound for pair in self._ranges for bound in pair})
        self._added = [0] * (len(self._bounds) + 1)
        return partial(count.set_size, count.added)

    def _added_in(self, start: bytes, end: bytes) -> int:
        bounds = self._bounds
        # `_added[i + 1]` counts the keys from `bounds[i]` up to the next bound.
        return sum(self._added[bisect_left(bounds, start) + 1 : bisect_left(bounds, end) + 1])
