"""A cache of the current versions of recently used keys, which saves reads from the storage engine.

All partitions of a node share one cache. They do not collide, because each storage key starts with
the space of its replica.

The cache is never stale. Only a replica's own state machine writes its keys, and it calls ``put``
or ``forget`` for every change before the next read.

The cached rows of a deleted replica are not removed explicitly. They are never read again, because
a running node never reuses a space, so they are evicted eventually.
"""

from collections import OrderedDict
from typing import Final

ROW_OVERHEAD_BYTES: Final = 200
"""Approximate memory overhead of one OrderedDict entry and two bytes objects."""


class RowCache:
    """An LRU cache of rows, limited to about `bytes_max`.

    >>> cache = RowCache(bytes_max=1000)
    >>> cache.put(b"a", b"1"); cache.put(b"b", None)
    >>> cache.find(b"a"), cache.find(b"b"), cache.find(b"c", b"not here")
    (b'1', None, b'not here')
    """

    __slots__ = ("_bytes_free", "_rows")

    def __init__(self, bytes_max: int) -> None:
        self._bytes_free = bytes_max
        self._rows: OrderedDict[bytes, bytes | None] = OrderedDict()

    def find(self, key: bytes, missing: bytes | None = None) -> bytes | None:
        """Return the cached row, None if it is cached as nonexistent, or else `missing`."""
        row = self._rows.get(key, missing)
        if row is not missing:
            self._rows.move_to_end(key)
        return row

    def peek(self, key: bytes) -> bytes | None:
        """Return the cached row or None, without counting this as a use."""
        return self._rows.get(key)

    def put(self, key: bytes, row: bytes | None) -> None:
        """Cache `row` for `key`. None records that the row does not exist."""
        self.forget(key)
        self._rows[key] = row
        self._bytes_free -= _size(key, row)
        while self._bytes_free < 0:
            key, row = self._rows.popitem(False)  # the least recently used
            self._bytes_free += _size(key, row)

    def forget(self, key: bytes) -> None:
        if key in self._rows:
            self._bytes_free += _size(key, self._rows.pop(key))


def _size(key: bytes, row: bytes | None) -> int:
    return ROW_OVERHEAD_BYTES + len(key) + (0 if row is None else len(row))
