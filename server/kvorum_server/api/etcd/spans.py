"""Key ranges at a revision."""

from collections.abc import Iterable
from typing import NamedTuple

from kvorum_server.types import TO_THE_END


class Span(NamedTuple):
    """The range [start, end) of stored keys at one revision. Revision 0 means the current revision.

    As in ``wire.Range``, an empty ``end`` selects only the key ``start``. If ``end`` is a single
    zero byte, the range has no upper bound.
    """

    start: bytes
    end: bytes
    revision: int = 0

    def from_key(self, key: bytes, is_reverse: bool) -> Span:
        """Return the rest of this key range for a scan that continues at `key`, inclusive."""
        return self._replace(end=key + b"\x00") if is_reverse else self._replace(start=key)


def _end_of(span: Span) -> bytes:
    """Return the exclusive end of `span`, also if it selects a single key."""
    return span.end or span.start + b"\x00"


def _is_before(key: bytes, end: bytes) -> bool:
    """Return ``key < end``, where TO_THE_END is greater than every key."""
    if key == TO_THE_END:
        return False
    return end == TO_THE_END or key < end


def overlay(base: Span, others: Iterable[Span], revision: int) -> list[Span]:
    """Split the key range `base` into consecutive parts, each with the revision at which to read
    it. Parts that overlap a range in `others` get `revision`. The remaining parts keep
    ``base.revision``.

    >>> [tuple(span) for span in overlay(Span(b"a", b"z", 1), [Span(b"c", b"d")], 2)]
    [(b'a', b'c', 1), (b'c', b'd', 2), (b'd', b'z', 1)]
    """
    position = base.start
    end = _end_of(base)
    spans = []
    for other in sorted(others):
        other_end = _end_of(other)
        stop = other_end if _is_before(other_end, end) else end
        if not _is_before(position, stop) or not _is_before(other.start, stop):
            continue  # `other` does not overlap the rest of `base`
        if position < other.start:
            spans.append(Span(position, other.start, base.revision))
        spans.append(Span(max(position, other.start), stop, revision))
        position = stop
    if _is_before(position, end):
        spans.append(Span(position, end, base.revision))
    return spans
