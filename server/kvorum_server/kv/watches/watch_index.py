"""Finds the watches whose key range contains a key, without checking every watch.

Single-key watches are in a dictionary. Watches on the same range share a *span*, and the spans are
stored in a centered interval tree (Edelsbrunner, 1980). The order of results depends only on the
order in which watches were added and removed.

The tree is immutable. Spans added since it was built are kept separately and scanned linearly. A
span stays in the tree after its last watch is removed, so a paused watch can resume cheaply.
``find`` rebuilds the tree when too many spans are new or have no watches.
"""

from collections.abc import Iterator
from typing import Protocol

KEY_SPACE_END = b"\x00"


class WatchedRange(Protocol):
    @property
    def key(self) -> bytes: ...

    @property
    def range_end(self) -> bytes:
        """The end of the range; empty for a single key."""
        ...


# mypyc cannot compile a generic dataclass.
class Span[AnyWatcher: WatchedRange]:
    """A range [start, end) and its watchers. An empty ``end`` means the end of the key space."""

    __slots__ = ("end", "start", "watchers")

    def __init__(self, start: bytes, end: bytes) -> None:
        self.start = start
        self.end = end
        self.watchers: dict[AnyWatcher, None] = {}

    def reaches(self, key: bytes) -> bool:
        return not self.end or key < self.end


class IntervalNode[AnyWatcher: WatchedRange]:
    """A node of the interval tree: the spans that contain ``centre``, and the subtrees of the spans
    entirely below and above it.

    The spans are sorted both by start and by end. A lookup follows one path down the tree and
    examines only matching spans, plus one per node.
    """

    __slots__ = ("above", "below", "by_end", "by_start", "centre")

    def __init__(
        self,
        centre: bytes,
        spans: list[Span[AnyWatcher]],
        below: IntervalNode[AnyWatcher] | None,
        above: IntervalNode[AnyWatcher] | None,
    ) -> None:
        self.centre = centre
        self.by_start = spans
        self.by_end = sorted(spans, key=lambda span: (not span.end, span.end), reverse=True)
        """In descending order."""
        self.below = below
        self.above = above


class WatchIndex[AnyWatcher: WatchedRange]:
    """A set of watchers, indexed by their key ranges.

    >>> from collections import namedtuple
    >>> Range = namedtuple("Range", "key range_end")
    >>> index = WatchIndex[Range]()
    >>> for watcher in (Range(b"a", b""), Range(b"a", b"c"), Range(b"b", KEY_SPACE_END)):
    ...     index.add(watcher)
    >>> [len(index.find(key)) for key in (b"a", b"b", b"c")]
    [2, 2, 1]
    """

    __slots__ = ("_count", "_fresh", "_points", "_spans", "_tree", "_unused")

    def __init__(self) -> None:
        self._count = 0
        self._points: dict[bytes, dict[AnyWatcher, None]] = {}
        self._spans: dict[tuple[bytes, bytes], Span[AnyWatcher]] = {}
        self._tree: IntervalNode[AnyWatcher] | None = None
        self._fresh: dict[Span[AnyWatcher], None] = {}
        """The watched ranges that were added since the interval tree was built."""
        self._unused = 0
        """The number of spans in the tree that have no watchers."""

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[AnyWatcher]:
        for watchers in self._points.values():
            yield from watchers
        for span in self._spans.values():
            yield from span.watchers

    def add(self, watcher: AnyWatcher) -> None:
        """Add a watcher that is not yet in the index."""
        self._count += 1
        if not watcher.range_end:
            self._points.setdefault(watcher.key, {})[watcher] = None
            return
        bounds = watcher.key, watcher.range_end
        span = self._spans.get(bounds)
        if span is None:
            end = b"" if watcher.range_end == KEY_SPACE_END else watcher.range_end
            assert not end or watcher.key < end, "a watched range must not be empty"
            span = self._spans[bounds] = Span(watcher.key, end)
            self._fresh[span] = None
        elif not span.watchers:
            self._unused -= 1
        span.watchers[watcher] = None

    def remove(self, watcher: AnyWatcher) -> None:
        """Remove a watcher that is in the index."""
        self._count -= 1
        if not watcher.range_end:
            watchers = self._points[watcher.key]
            del watchers[watcher]
            if not watchers:
                del self._points[watcher.key]
            return
        bounds = watcher.key, watcher.range_end
        span = self._spans[bounds]
        del span.watchers[watcher]
        if span in self._fresh and not span.watchers:
            del self._fresh[span], self._spans[bounds]
        elif not span.watchers:
            self._unused += 1

    def find(self, key: bytes) -> list[AnyWatcher]:
        found = list(self._points.get(key, ()))
        if not self._spans:
            return found
        # Each lookup scans the new spans, and a rebuild processes all spans. The costs are
        # balanced if the tree is rebuilt after about sqrt(spans) changes.
        change_count = len(self._fresh) + self._unused
        if change_count * change_count > len(self._spans):
            self._build()
        for span in self._fresh:
            if span.start <= key and span.reaches(key):
                found += span.watchers
        node = self._tree
        while node is not None:
            if key < node.centre:
                for span in node.by_start:
                    if span.start > key:
                        break
                    found += span.watchers
                node = node.below
            else:
                for span in node.by_end:
                    if not span.reaches(key):
                        break
                    found += span.watchers
                node = node.above
        return found

    def _build(self) -> None:
        self._spans = {bounds: span for bounds, span in self._spans.items() if span.watchers}
        self._fresh = {}
        self._unused = 0
        self._tree = _tree(sorted(self._spans.values(), key=lambda span: span.start))


def _tree[AnyWatcher: WatchedRange](
    spans: list[Span[AnyWatcher]],
) -> IntervalNode[AnyWatcher] | None:
    """Build a balanced interval tree from `spans`, which are sorted by start key."""
    if not spans:
        return None
    centre = spans[len(spans) // 2].start
    below = []
    across = []
    above = []
    for span in spans:
        if span.start > centre:
            above.append(span)
        elif span.reaches(centre):
            across.append(span)
        else:
            below.append(span)
    return IntervalNode(centre, across, _tree(below), _tree(above))
