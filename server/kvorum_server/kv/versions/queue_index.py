"""Follows the writes to queues and locks, so that claims and waiters need not search for changes.

The index exists only in memory. A claim gets the same job with or without it.
"""

from typing import Final

from kvorum_proto.wire.queue_keys import DIGITS, HELD, LINE, kind_of, queue_of

RESERVED: Final = b"\x00"
CURSORS_MAX: Final = 256
TOUCHED_MAX: Final = 1024


class LineCursor:
    """Lets a claim skip the running jobs: each free job below ``start`` is in ``touched``."""

    __slots__ = ("start", "touched", "unfinished")

    def __init__(self) -> None:
        self.start = b""
        self.touched: set[bytes] = set()
        self.unfinished = b""
        """A job that was in the line at the last check for the queue's end."""


class QueueIndex:
    __slots__ = ("_cursors", "changed", "is_used")

    def __init__(self) -> None:
        self.is_used = False
        """Whether writes must be passed to ``note``."""
        self.changed: dict[bytes, bool] | None = None
        """Whether each written key of a recipe has been deleted. None if no query waits."""
        self._cursors: dict[bytes, LineCursor] = {}

    def cursor(self, queue: bytes) -> LineCursor:
        self.is_used = True
        cursor = self._cursors.pop(queue, None) or LineCursor()
        self._cursors[queue] = cursor  # now the most recently used
        if len(self._cursors) > CURSORS_MAX:
            del self._cursors[next(iter(self._cursors))]
        return cursor

    def take_changed(self) -> dict[bytes, bool] | None:
        """Return ``changed``, where None means that any key may have changed, and restart it."""
        self.is_used = True
        changed, self.changed = self.changed, {}
        return changed

    def note(self, key: bytes, is_deleted: bool) -> None:
        """Record a put or delete of `key`. A write that is rolled back only causes a check."""
        if not key.startswith(RESERVED):
            return
        if self.changed is not None:
            self.changed[key] = is_deleted or self.changed.get(key, False)
        queue = queue_of(key)
        cursor = self._cursors.get(queue)
        job = key[-DIGITS:]
        if cursor is not None and job < cursor.start and kind_of(key, queue) in (LINE, HELD):
            cursor.touched.add(job)
            if len(cursor.touched) > TOUCHED_MAX:
                del self._cursors[queue]


def stem_of(key: bytes) -> bytes:
    """Return the start of a recipe's `key` with the recipe's kind and name, or b"" for other keys.

    >>> stem_of(b"\\x00lock\\x00{l}\\x0007"), stem_of(b"\\x00lock"), stem_of(b"a\\x00b\\x00")
    (b'\\x00lock\\x00{l}\\x00', b'', b'')
    """
    name_start = key.find(RESERVED, 1) + 1
    return key[: key.find(RESERVED, name_start) + 1] if name_start and key[0] == 0 else b""
