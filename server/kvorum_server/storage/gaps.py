"""Tracks *gaps*: key ranges in which all rows have been deleted. Scans skip these ranges.

RocksDB keeps a marker (a tombstone) for each deleted row until a compaction removes it, which may
take hours. A scan must otherwise step over every marker. Locks, elections and queues leave millions
of adjacent markers.

Tracking gaps is only an optimization. It does not change the result of a scan.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Mapping
from itertools import pairwise
from typing import Final

GAPS_MAX: Final = 4096
"""The most gaps that are tracked. If there are more, all are forgotten."""


class Gaps:
    """A sorted set of gaps [start, end), which neither overlap nor adjoin.

    A scan adds a gap after stepping over too many tombstones. Short-lived keys do not fragment a
    gap, because ``delete`` merges the two parts that ``put`` has created.

    >>> gaps = Gaps()
    >>> gaps.found(b"a", b"z"); gaps.put(b"k"); gaps.forwards(b"c"), gaps.backwards(b"x")
    (b'k', b'k\\x00')
    >>> gaps.delete(b"k"); gaps.forwards(b"c"), gaps.backwards(b"x")
    (b'z', b'a')
    """

    __slots__ = ("_ends", "_starts")

    def __init__(self) -> None:
        self._starts: list[bytes] = []
        self._ends: list[bytes] = []

    def forwards(self, key: bytes) -> bytes:
        """Return the end of the gap that contains `key`, or else `key`."""
        index = bisect_right(self._starts, key) - 1
        return max(key, self._ends[index]) if index >= 0 else key

    def backwards(self, key: bytes) -> bytes:
        """Return the start of the gap that contains the keys just below `key`, or else `key`."""
        index = bisect_left(self._starts, key) - 1
        return self._starts[index] if index >= 0 and self._ends[index] >= key else key

    def last_end(self, key: bytes, start: bytes) -> bytes:
        """Return the end of the last gap that ends at or before `key`, but at least `start`."""
        index = bisect_right(self._ends, key) - 1
        return max(start, self._ends[index]) if index >= 0 else start

    def found(self, start: bytes, end: bytes) -> None:
        """Add the gap [start, end)."""
        if start >= end:
            return
        first = bisect_left(self._ends, start)
        last = bisect_right(self._starts, end)
        if first < last:  # merge with the overlapping and adjoining gaps
            start = min(start, self._starts[first])
            end = max(end, self._ends[last - 1])
        self._starts[first:last] = [start]
        self._ends[first:last] = [end]
        self._forget_if_full()

    def _forget_if_full(self) -> None:
        if len(self._starts) > GAPS_MAX:
            self._starts.clear()
            self._ends.clear()

    def update(self, rows: Mapping[bytes, bytes | None]) -> None:
        """Adjust the gaps to `rows`, which were just written. A value of None is a deletion."""
        if not self._starts:
            return
        for key, value in rows.items():
            if value is None:
                self.delete(key)
            else:
                self.put(key)

    def put(self, key: bytes) -> None:
        """Split the gap that contains `key`, which was just written."""
        if not self._starts or key >= self._ends[-1] or key < self._starts[0]:  # the common case
            return
        index = bisect_right(self._starts, key) - 1
        start = self._starts[index]
        end = self._ends[index]
        if end <= key:
            return
        after = key + b"\x00"
        rest = [(low, high) for low, high in ((start, key), (after, end)) if low < high]
        self._starts[index : index + 1] = [low for low, _ in rest]
        self._ends[index : index + 1] = [high for _, high in rest]
        self._forget_if_full()  # a bulk load splits a gap at each key

    def delete(self, key: bytes) -> None:
        """Extend the gaps that adjoin `key`, which was just deleted."""
        if self._starts and key <= self._ends[-1]:
            after = key + b"\x00"
            if bisect_left(self._ends, key) < bisect_right(self._starts, after):
                self.found(key, after)

    def check_invariants(self) -> None:
        bounds = [bound for pair in zip(self._starts, self._ends, strict=True) for bound in pair]
        assert all(low < high for low, high in pairwise(bounds))
