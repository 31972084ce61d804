"""Limits the number of transactions for which a leader contacts another group.

Unfinished transactions accumulate while a group is unavailable. Requests for all of them would
overload the nodes, and so interrupt the groups that still work.
"""

from collections.abc import Collection, Iterable
from itertools import islice
from typing import Final

from kvorum_server.types import GroupId

WINDOW: Final = 256
"""The number of transactions, per group, that the leader works on concurrently."""


class Backlog:
    """The ids of the transactions that wait for each group, oldest first."""

    __slots__ = ("_by_group",)

    def __init__(self) -> None:
        self._by_group: dict[GroupId, dict[bytes, None]] = {}

    def add(self, number: bytes, group: GroupId) -> None:
        """Record that a transaction waits for `group`. A repeated call keeps the order."""
        self._by_group.setdefault(group, {})[number] = None

    def discard(self, number: bytes, group: GroupId) -> None:
        waiting = self._by_group.get(group)
        if waiting is not None:
            waiting.pop(number, None)
            if not waiting:
                del self._by_group[group]

    def count(self, group: GroupId) -> int:
        return len(self._by_group.get(group, ()))

    def select(self, numbers: Collection[bytes]) -> Iterable[bytes]:
        """Return the transactions to work on, out of the unfinished ones in `numbers`.

        Each group has its own window, so that an unavailable group does not delay the others.
        """
        if len(numbers) <= WINDOW:
            return numbers
        selected: dict[bytes, None] = {}
        for waiting in self._by_group.values():
            selected.update(dict.fromkeys(islice(waiting, WINDOW)))
        return selected
