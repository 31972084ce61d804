"""A cache of the current values of recently used keys, which saves reads from the storage engine.

All partitions of a node share one cache. They do not collide, because each storage key starts with
a prefix that is unique to its replica.

The cache is never stale. Only a replica's own state machine writes its keys, and it calls ``put``
or ``forget`` for every change before the next read.

The cached rows of a deleted replica are not removed explicitly. They are never read again, because
a running node never reuses a prefix, so they are evicted eventually.
"""

from typing import Final

ROW_OVERHEAD_BYTES: Final = 160
"""Approximate memory overhead of one dictionary entry and two bytes objects."""


class RowCache:
    """A cache of storage engine rows (key-value pairs), limited to about ``bytes_max``.

    It approximates LRU with two generations. A row that is used moves to the young generation. When
    that reaches half the limit, it becomes the old generation and the previous old one is dropped.
    A lookup costs at most two dictionary accesses.

    The size is an estimate: the bytes of keys and rows plus a fixed overhead per row.

    >>> cache = RowCache(bytes_max=1000)
    >>> cache.put(b"a", b"1"); cache.put(b"b", None)
    >>> cache.find(b"a"), cache.find(b"b"), cache.find(b"c", b"not here")
    (b'1', None, b'not here')
    """

    __slots__ = ("_bytes_max", "_old", "_young", "_young_bytes")

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max // 2
        self._young: dict[bytes, bytes | None] = {}
        self._old: dict[bytes, bytes | None] = {}
        self._young_bytes = 0

    def find(self, key: bytes, missing: bytes | None = None) -> bytes | None:
        """Return the cached value for `key`, or None if the key is cached as nonexistent. On a
        cache miss, return the value passed as `missing`.
        """
        row = self._young.get(key, missing)
        if row is not missing:
            return row
        row = self._old.get(key, missing)
        if row is not missing:
            self.put(key, row)
        return row

    def peek(self, key: bytes) -> bytes | None:
        """Return the cached row or None, without counting this as a use."""
        young = self._young
        return young[key] if key in young else self._old.get(key)

    def put(self, key: bytes, row: bytes | None) -> None:
        """Cache `row` for `key`. None records that the row does not exist."""
        self._young[key] = row
        self._young_bytes += len(key) + ROW_OVERHEAD_BYTES + (len(row) if row is not None else 0)
        if self._young_bytes > self._bytes_max:
            self._old = self._young
            self._young = {}
            self._young_bytes = 0

    def forget(self, key: bytes) -> None:
        """Remove `key` from the cache."""
        self._young.pop(key, None)
        self._old.pop(key, None)
