"""Orders the leases in memory by deadline. The heap is cleaned in steps, so that a large number of
leases does not stall the node.
"""

from heapq import heapify, heappop, heappush
from typing import Final

from kvorum_server.kv.sessions.lease_state import LeaseState

SLACK: Final = 64
"""The extra entries that the heap may have, so that a small heap is rarely cleaned."""


class DeadlineHeap:
    """A heap of (deadline, lease id) that has at least one entry for each of `leases`.

    An entry may be earlier than its lease's deadline, and duplicates and the entries of deleted
    leases accumulate. ``clean`` drops them: it starts a new heap and moves the valid entries there.
    Until the cleaning has finished, both heaps are searched.
    """

    __slots__ = ("_excess_max", "_heap", "_leases", "_moved", "_old")

    def __init__(self, leases: dict[int, LeaseState]) -> None:
        self._leases = leases
        self._heap = [(lease.deadline, identity) for identity, lease in leases.items()]
        heapify(self._heap)
        self._old: list[tuple[int, int]] = []
        """The previous heap while it is being cleaned, and otherwise empty."""
        self._moved: set[int] = set()
        """The leases whose entry in `_old` has been moved, so that duplicates are dropped."""
        self._excess_max = 0
        """By how many entries the heap may exceed its usual limit while it is being cleaned."""

    def entries(self) -> list[tuple[int, int]]:
        return self._heap + self._old

    def push(self, deadline: int, identity: int) -> None:
        heappush(self._heap, (deadline, identity))

    def pop(self, log_time: int) -> int | None:
        """Remove the earliest entry and return its lease id, or None if none is due at `log_time`.

        If that lease exists, the caller must push it again, or the lease would never expire.
        """
        heap = self._heap
        if self._old and (not heap or self._old[0] < heap[0]):
            heap = self._old
        if not heap or heap[0][0] > log_time:
            return None
        return heappop(heap)[1]

    def clean(self, count: int) -> None:
        """Move or drop up to `count` entries of the old heap. A new cleaning starts when the heap
        has more than two entries per lease, plus ``SLACK``.
        """
        if not self._old:
            self._moved.clear()
            self._excess_max = 0
            if len(self._heap) <= 2 * len(self._leases) + SLACK:
                return
            self._old = self._heap
            self._heap = []
            # Cleaning outpaces the pushes, so the heap at most doubles during a cleaning.
            self._excess_max = 2 * len(self._old)
        for _ in range(min(count, len(self._old))):
            # Removing the last item of the list keeps the rest a heap.
            identity = self._old.pop()[1]
            lease = self._leases.get(identity)
            if lease is not None and identity not in self._moved:
                self._moved.add(identity)
                self.push(lease.deadline, identity)
        if not self._old:
            self._moved.clear()

    def check_invariants(self) -> None:
        size_max = 2 * len(self._leases) + SLACK + self._excess_max
        assert len(self._heap) + len(self._old) <= size_max, "the heap is too large"
