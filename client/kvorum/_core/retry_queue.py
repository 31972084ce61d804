"""Delay the retries of calls that were rejected temporarily.

The delay grows with each attempt and is at least the node's `retry_after_ms`. Jitter spreads out
calls that were rejected together. `now` is a monotonic time in seconds, and `jitter` returns
numbers in [0, 1).
"""

import heapq
from collections.abc import Callable, Iterator

from kvorum._core.call import Request
from kvorum._core.link import retry_delay
from kvorum_proto.command_pb2 import LOCKED, Error

LOCKED_PAUSE_MAX = 0.25
"""After half a second without a retry, a call can lose its turn in the leader's lock queue."""
FREQUENT_CALLS_MAX = 100
"""Beyond this many delayed calls, the full delay applies, so that they cannot overload the node."""


class RetryQueue:
    def __init__(self, jitter: Callable[[], float]) -> None:
        self._jitter = jitter
        self._calls: list[tuple[float, int, Request]] = []
        self._added = 0
        """Breaks ties in the heap, because calls cannot be compared."""

    def add(self, call: Request, error: Error, now: float) -> None:
        if call.promise.done():
            return
        call.rejection = error
        wanted = error.retry_after_ms / 1000 * (1 + self._jitter())
        pause = retry_delay(call.attempts, self._jitter())
        if error.code == LOCKED and len(self._calls) < FREQUENT_CALLS_MAX:
            pause = min(pause, LOCKED_PAUSE_MAX)
        call.attempts += 1
        self._added += 1
        heapq.heappush(self._calls, (now + max(wanted, pause), self._added, call))

    def next_at(self) -> float:
        return self._calls[0][0] if self._calls else float("inf")

    def due(self, now: float) -> Iterator[Request]:
        while self._calls and self._calls[0][0] <= now:
            call = heapq.heappop(self._calls)[2]
            if not call.promise.done():
                yield call
