"""Current rows that were used lately, so that most puts and gets of warm keys ask no engine.

All partitions of a node share one cache. A row key starts with its space, and only one state
machine writes a space: every change goes through ``put`` or ``forget`` before the next read, so the
cache returns what the overlay or the engine would. The rows of a dropped space age out, because a
running node never reuses a space.
"""

ROW_OVERHEAD_BYTES = 160
"""What an entry of the dictionary and two bytes objects cost beside their contents, about."""


class RowCache:
    """At most about ``bytes_max`` of rows by their row key.

    Two generations instead of a linked list: rows that are used move to the young one; when that is
    half of the limit it becomes the old one, and the old one, unused since, is dropped as a whole.
    Costs are two dictionary look-ups at most and no bookkeeping per access.

    The limit counts bytes of keys and rows and a flat overhead for each; it is not exact, and need
    not be.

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
        """The row, None when it is known to be absent, ``missing`` when it is not here."""
        row = self._young.get(key, missing)
        if row is not missing:
            return row
        row = self._old.get(key, missing)
        if row is not missing:
            self.put(key, row)
        return row

    def put(self, key: bytes, row: bytes | None) -> None:
        """What the row is now; None: it is gone."""
        self._young[key] = row
        self._young_bytes += len(key) + ROW_OVERHEAD_BYTES + (len(row) if row is not None else 0)
        if self._young_bytes > self._bytes_max:
            self._old = self._young
            self._young = {}
            self._young_bytes = 0

    def forget(self, key: bytes) -> None:
        """The row is no longer known."""
        self._young.pop(key, None)
        self._old.pop(key, None)
