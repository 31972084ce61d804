"""Remembers the keys that a replica has deleted most recently.

A range at a recent revision, such as the second page of a list, consists of current keys and these
keys. A read of that range therefore need not step over days of old versions in the history table.
"""

from collections import deque
from typing import Final

from kvorum_server.kv.rows import REVISION

ITEM_BYTES: Final = 48
"""The approximate memory overhead of one recorded key."""


class RecentDeletes:
    """The deletes after `revision`. The oldest are forgotten above `bytes_max`."""

    __slots__ = ("_bytes_left", "_complete_after", "_items")

    def __init__(self, revision: int, bytes_max: int) -> None:
        self._items: deque[bytes] = deque()
        self._complete_after = revision
        self._bytes_left = bytes_max

    def add(self, tombstone_key: bytes) -> None:
        """Record a delete by the key of its history row. A rollback does not remove the record,
        because readers need only a superset of the deleted keys.
        """
        self._items.append(tombstone_key)
        self._bytes_left -= ITEM_BYTES + len(tombstone_key)
        while self._bytes_left < 0:
            oldest = self._items.popleft()
            self._bytes_left += ITEM_BYTES + len(oldest)
            self._complete_after = REVISION.unpack(oldest[-REVISION.size :])[0]

    def after(self, revision: int, start: bytes, end: bytes) -> list[bytes] | None:
        """Return the recorded row keys in [`start`, `end`) of the deletes after `revision`, or None
        if some may be forgotten.
        """
        if revision < self._complete_after:
            return None
        found = []
        last = REVISION.pack(revision)
        for item in reversed(self._items):
            if item[-len(last) :] <= last:
                break
            if start <= item < end:
                found.append(item)
        return found
