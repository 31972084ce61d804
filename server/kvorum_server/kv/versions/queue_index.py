"""Follows the writes to queues, so that claims and waiting queries need not search for changes.

The index exists only in memory. A claim gets the same job with or without it.
"""

from typing import Final

from kvorum_proto.wire.queue_keys import DIGITS, HELD, LINE, STEM, kind_of, queue_of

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
        self.changed: dict[bytes, None] | None = None
        """The prefixes of the queues whose keys were written. None if no query waits for a job."""
        self._cursors: dict[bytes, LineCursor] = {}

    def cursor(self, queue: bytes) -> LineCursor:
        self.is_used = True
        cursor = self._cursors.pop(queue, None) or LineCursor()
        self._cursors[queue] = cursor  # now the most recently used
        if len(self._cursors) > CURSORS_MAX:
            del self._cursors[next(iter(self._cursors))]
        return cursor

    def take_changed(self) -> dict[bytes, None] | None:
        self.is_used = True
        changed, self.changed = self.changed, {}
        return changed

    def note(self, key: bytes) -> None:
        """Record a put or delete of `key`. A write that is rolled back only causes a check."""
        if not key.startswith(STEM):
            return
        queue = queue_of(key)
        if self.changed is not None:
            self.changed[queue] = None
        cursor = self._cursors.get(queue)
        job = key[-DIGITS:]
        if cursor is not None and job < cursor.start and kind_of(key, queue) in (LINE, HELD):
            cursor.touched.add(job)
            if len(cursor.touched) > TOUCHED_MAX:
                del self._cursors[queue]
