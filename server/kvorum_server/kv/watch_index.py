"""Who watches a key: found in the time that it takes to tell them.

Watches of a single key are in a dictionary. Watches of a range share a *span* with all others of
the same range, and the spans stand in a centred interval tree (Edelsbrunner, 1980). The order in
which watches are found depends on nothing but the order in which they came and went.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Generic, Protocol, TypeVar

KEY_SPACE_END = b"\x00"
"""As the end of a range: everything from its key on."""


class WatchedRange(Protocol):
    """What the index needs to know of a watch: its range, as commands name it."""

    @property
    def key(self) -> bytes:
        """The first key."""
        ...

    @property
    def range_end(self) -> bytes:
        """Empty for a single key."""
        ...


AnyWatcher = TypeVar("AnyWatcher", bound=WatchedRange)


@dataclass(slots=True, eq=False)
class Span(Generic[AnyWatcher]):
    """A range [start, end) and who watches it; no end is the end of the key space."""

    start: bytes
    end: bytes
    watchers: dict[AnyWatcher, None] = field(default_factory=dict)

    def reaches(self, key: bytes) -> bool:
        """Whether it ends after a key."""
        return not self.end or key < self.end


@dataclass(slots=True)
class IntervalNode(Generic[AnyWatcher]):
    """The spans that contain ``centre``, and the trees of those below and above it.

    They are here once by where they start and once by where they end. A key walks down one path and
    meets on it only spans that it is in, and one more for each node.
    """

    centre: bytes
    by_start: list[Span[AnyWatcher]]
    by_end: list[Span[AnyWatcher]]
    """Those that reach furthest first."""
    below: "IntervalNode[AnyWatcher] | None"
    above: "IntervalNode[AnyWatcher] | None"


class WatchIndex(Generic[AnyWatcher]):
    """Watches by what they watch.

    The tree does not change. Spans that came since it was built wait beside it and are looked at
    one by one; it is built anew, by whoever looks for a key next, when they and the spans that
    nobody watches any more have become too many. Coming and going so costs little, and nothing at
    all where the range is watched already, which is how a watch is paused and resumed.

    >>> from collections import namedtuple
    >>> Range = namedtuple("Range", "key range_end")
    >>> index = WatchIndex[Range]()
    >>> for watcher in (Range(b"a", b""), Range(b"a", b"c"), Range(b"b", KEY_SPACE_END)):
    ...     index.add(watcher)
    >>> [len(index.find(key)) for key in (b"a", b"b", b"c")]
    [2, 2, 1]
    """

    __slots__ = ("_count", "_deserted", "_fresh", "_points", "_spans", "_tree")

    def __init__(self) -> None:
        self._count = 0
        self._points: dict[bytes, dict[AnyWatcher, None]] = {}
        self._spans: dict[tuple[bytes, bytes], Span[AnyWatcher]] = {}
        self._tree: IntervalNode[AnyWatcher] | None = None
        self._fresh: dict[Span[AnyWatcher], None] = {}
        """Spans that are not in the tree."""
        self._deserted = 0
        """Spans of the tree that nobody watches any more."""

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[AnyWatcher]:
        for watchers in self._points.values():
            yield from watchers
        for span in self._spans.values():
            yield from span.watchers

    def add(self, watcher: AnyWatcher) -> None:
        """A watch that is not here."""
        self._count += 1
        if not watcher.range_end:
            self._points.setdefault(watcher.key, {})[watcher] = None
            return
        place = watcher.key, watcher.range_end
        span = self._spans.get(place)
        if span is None:
            end = b"" if watcher.range_end == KEY_SPACE_END else watcher.range_end
            assert not end or watcher.key < end, "a range that is watched has room for a key"
            span = self._spans[place] = Span(watcher.key, end)
            self._fresh[span] = None
        elif not span.watchers:
            self._deserted -= 1
        span.watchers[watcher] = None

    def remove(self, watcher: AnyWatcher) -> None:
        """A watch that is here."""
        self._count -= 1
        if not watcher.range_end:
            watchers = self._points[watcher.key]
            del watchers[watcher]
            if not watchers:
                del self._points[watcher.key]
            return
        place = watcher.key, watcher.range_end
        span = self._spans[place]
        del span.watchers[watcher]
        if span in self._fresh and not span.watchers:
            del self._fresh[span], self._spans[place]
        elif not span.watchers:
            self._deserted += 1

    def find(self, key: bytes) -> list[AnyWatcher]:
        """All who watch a key."""
        found = list(self._points.get(key, ()))
        if not self._spans:
            return found
        loose = len(self._fresh) + self._deserted
        if loose * loose > len(self._spans):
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
        self._spans = {place: span for place, span in self._spans.items() if span.watchers}
        self._fresh = {}
        self._deserted = 0
        self._tree = _tree(sorted(self._spans.values(), key=lambda span: span.start))


def _tree(spans: list[Span[AnyWatcher]]) -> IntervalNode[AnyWatcher] | None:
    """The tree of spans that are sorted by start; each subtree has at most half of them."""
    if not spans:
        return None
    centre = spans[len(spans) // 2].start
    below, across, above = [], [], []
    for span in spans:
        if span.start > centre:
            above.append(span)
        elif span.reaches(centre):
            across.append(span)
        else:
            below.append(span)
    by_end = sorted(across, key=lambda span: (not span.end, span.end), reverse=True)
    return IntervalNode(centre, across, by_end, _tree(below), _tree(above))
