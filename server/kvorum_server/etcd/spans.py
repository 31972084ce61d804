"""Helpers for etcd range reads: a type for key ranges, and a cache of how many keys a range had at
a given revision.
"""

from collections import OrderedDict
from collections.abc import Iterable
from typing import NamedTuple

from kvorum._operations import TO_THE_END

REMEMBERED_COUNTS_MAX = 1024


class Span(NamedTuple):
    """The range [start, end) of stored keys at one revision. Revision 0 means the current revision.

    As in ``wire.Range``, an empty ``end`` selects only the key ``start``. If ``end`` is a single
    zero byte, the range has no upper bound.
    """

    start: bytes
    end: bytes
    revision: int = 0

    def from_key(self, key: bytes, is_reverse: bool) -> "Span":
        """Return the rest of this key range for a scan that continues at `key`, inclusive."""
        return self._replace(end=key + b"\x00") if is_reverse else self._replace(start=key)

    def after_key(self, key: bytes, is_reverse: bool) -> "Span":
        """Return the rest of this key range for a scan that continues after `key`."""
        return self._replace(end=key) if is_reverse else self._replace(start=key + b"\x00")


def _is_before(key: bytes, end: bytes) -> bool:
    return key != TO_THE_END and (end == TO_THE_END or key < end)


def overlay(base: Span, others: Iterable[Span], revision: int) -> list[Span]:
    """Split the key range `base` into consecutive parts, each with the revision at which to read
    it. Parts that overlap a range in `others` get `revision`. The remaining parts keep
    ``base.revision``.

    >>> [tuple(span) for span in overlay(Span(b"a", b"z", 1), [Span(b"c", b"d")], 2)]
    [(b'a', b'c', 1), (b'c', b'd', 2), (b'd', b'z', 1)]
    """
    position, end = base.start, base.end or base.start + b"\x00"
    spans = []
    for other in sorted(others):
        other_end = other.end or other.start + b"\x00"
        stop = other_end if _is_before(other_end, end) else end
        if not _is_before(position, stop) or not _is_before(other.start, stop):
            continue
        if position < other.start:
            spans.append(Span(position, other.start, base.revision))
        spans.append(Span(max(position, other.start), stop, revision))
        position = stop
    if _is_before(position, end):
        spans.append(Span(position, end, base.revision))
    return spans


class KnownCount(NamedTuple):
    """The result of looking up the number of keys in a key range in the cache.

    ``keys`` is the cached number. ``gap`` is None if that number was cached for exactly the
    requested range.

    Otherwise, ``gap`` is the key range by which the requested range is longer (``sign`` is 1) or
    shorter (``sign`` is -1) than the cached range. The correct number is then
    ``keys + sign * (number of keys in gap)``.
    """

    keys: int
    gap: Span | None = None
    sign: int = 0


class CountCache:
    """Caches the number of keys that remain in a range while a client reads it page by page.

    In etcd's API, every page reports the number of keys up to the end of the range. Counting them
    for each page would take quadratic time.
    """

    def __init__(self) -> None:
        self._counts: OrderedDict[tuple[object, ...], tuple[Span, int]] = OrderedDict()

    def remember(self, user: object, span: Span, is_reverse: bool, count: int) -> None:
        """Cache `count`, the number of keys in the range `span` that `user` is reading in pages.
        `is_reverse` is true if the pages are in descending key order.
        """
        key = _cache_key(user, span, is_reverse)
        self._counts[key] = span, count
        self._counts.move_to_end(key)
        if len(self._counts) > REMEMBERED_COUNTS_MAX:
            self._counts.popitem(last=False)

    def find(self, user: object, span: Span, is_reverse: bool) -> KnownCount | None:
        """Look up the number of keys in the range `span`, which `user` is reading in pages.
        `is_reverse` is true if the pages are in descending key order.

        Return None if no number is cached. The cached number may be for a longer or shorter range;
        ``KnownCount`` describes how to correct it.
        """
        found = self._counts.get(_cache_key(user, span, is_reverse))
        if found is None:
            return None
        known, count = found
        if known == span:
            return KnownCount(count)
        # The ranges differ, for example because the client has read some pages from other nodes.
        # Only the keys between the cached position and the requested position need to be counted.
        if is_reverse:
            is_larger = _is_before(known.end, span.end)
            low, high = (known.end, span.end) if is_larger else (span.end, known.end)
        else:
            is_larger = span.start < known.start
            low, high = sorted((span.start, known.start))
        return KnownCount(count, Span(low, high, span.revision), 1 if is_larger else -1)


def _cache_key(user: object, span: Span, is_reverse: bool) -> tuple[object, ...]:
    return user, span.revision, is_reverse, span.start if is_reverse else span.end
