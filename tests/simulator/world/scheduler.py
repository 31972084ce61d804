"""The virtual-time scheduler, which is the only clock of a simulation.

Future actions are kept in a heap, and the scheduler jumps from one to the next without waiting.
Actions at the same instant run in the order in which they were scheduled, so runs are
deterministic.

Times are integer microseconds since the start of the simulation.
"""

import heapq
from collections.abc import Callable

Action = Callable[[], None]

MILLISECOND = 1000
SECOND = 1000 * MILLISECOND


class Scheduler:
    """Runs actions in time order.

    >>> scheduler = Scheduler()
    >>> seen = []
    >>> scheduler.after(30, lambda: seen.append(("late", scheduler.now)))
    >>> scheduler.after(10, lambda: seen.append(("early", scheduler.now)))
    >>> scheduler.run(until=20)
    >>> seen, scheduler.now
    ([('early', 10)], 20)
    """

    __slots__ = ("_heap", "_sequence", "now")

    def __init__(self) -> None:
        self.now = 0
        self._heap: list[tuple[int, int, Action]] = []
        self._sequence = 0

    def after(self, delay: int, action: Action) -> None:
        """Run `action` after `delay` microseconds. With 0, it follows the actions due now."""
        assert delay >= 0, f"the delay must not be negative: {delay}"
        self._sequence += 1
        heapq.heappush(self._heap, (self.now + delay, self._sequence, action))

    def run(self, until: int) -> None:
        """Run all actions that are due up to `until`, and advance the clock to `until`."""
        assert until >= self.now
        while self._heap and self._heap[0][0] <= until:
            self.now, _, action = heapq.heappop(self._heap)
            action()
        self.now = until
