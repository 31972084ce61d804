"""Tracks *gaps*: key ranges in which all rows have been deleted. Scans skip these ranges.

RocksDB keeps a marker (a tombstone) for each deleted row until a compaction removes it, which may
take hours. A scan must otherwise step over every marker. Locks, elections and queues leave millions
of adjacent markers.

Tracking gaps is only an optimization. It does not change the result of a scan.
"""

from bisect import bisect_left, bisect_right
from itertools import pairwise

GAPS_MAX = 4096
"""The maximum number of empty key ranges that are cached so that scans can skip them. If there are
more, the cache is cleared.
"""


class Gaps:
    """A set of key ranges [start, end), called gaps, in which all keys are known to be deleted.
    Scans jump over a gap instead of stepping through its RocksDB tombstones.

    A scan adds a gap after stepping over too many tombstones. Writing a key inside a gap splits the
    gap in two. Deleting that key merges the two parts again, so short-lived keys do not fragment
    the gap.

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
        """Return the key to which a forward scan at `key` can jump in order to skip deleted keys.
        If `key` is in a known range of deleted keys, return the end of that range. Otherwise return
        `key`.
        """
        index = bisect_right(self._starts, key) - 1
        return max(key, self._ends[index]) if index >= 0 else key

    def backwards(self, key: bytes) -> bytes:
        """Return the key to which a reverse scan of the keys below `key` can jump in order to skip
        deleted keys.

        If the keys just below `key` are in a known range of deleted keys, return the start of that
        range. Otherwise return `key`.
        """
        index = bisect_left(self._starts, key) - 1
        return self._starts[index] if index >= 0 and self._ends[index] >= key else key

    def last_end(self, key: bytes, start: bytes) -> bytes:
        """Return the end of the last known range of deleted keys that ends at or before `key`. If
        there is no such range, or if it ends before `start`, return `start`.
        """
        index = bisect_right(self._ends, key) - 1
        return max(start, self._ends[index]) if index >= 0 else start

    def found(self, start: bytes, end: bytes) -> None:
        """Add [start, end) to the known ranges of deleted keys, so that later scans can skip it."""
        if start >= end:
            return
        first, last = bisect_left(self._ends, start), bisect_right(self._starts, end)
        if first < last:  # merge with the gaps that it touches
            start = min(start, self._starts[first])
            end = max(end, self._ends[last - 1])
        self._starts[first:last] = [start]
        self._ends[first:last] = [end]
        if len(self._starts) > GAPS_MAX:
            self._starts.clear()
            self._ends.clear()

    def put(self, key: bytes) -> None:
        """Remove `key`, which was just written, from this cache of deleted key ranges. If a range
        contains the key, split that range around the key.
        """
        if not self._starts or key < self._starts[0]:  # the common case
            return
        index = bisect_right(self._starts, key) - 1
        start, end, after = self._starts[index], self._ends[index], key + b"\x00"
        if end <= key:
            return
        rest = [(one, other) for one, other in ((start, key), (after, end)) if one < other]
        self._starts[index : index + 1] = [one for one, _ in rest]
        self._ends[index : index + 1] = [other for _, other in rest]

    def delete(self, key: bytes) -> None:
        """Update this cache of deleted key ranges after `key` was deleted. If `key` is adjacent to
        a cached range, extend that range to include `key`. Otherwise do nothing.
        """
        if self._starts:
            after = key + b"\x00"
            if bisect_left(self._ends, key) < bisect_right(self._starts, after):
                self.found(key, after)

    def check_invariants(self) -> None:
        """Raise AssertionError if any recorded range of deleted keys is empty, or overlaps or
        adjoins another.
        """
        bounds = [bound for pair in zip(self._starts, self._ends, strict=True) for bound in pair]
        assert all(one < other for one, other in pairwise(bounds))
