"""Schedules ticks so that a stalled node does not start a needless election.

A process can be suspended, swapped out, starved of CPU or paused by garbage collection. When it
resumes, its clock has jumped, and it has received nothing from its leader only because it was not
running. Time is therefore counted in ticks during which the node ran:

- A late tick counts once. Missed ticks are not made up.
- A tick that is late by half an election timeout or more indicates a stall. It does not count, and
  the next tick comes a full interval later. This lets a follower read its leader's pending messages
  before it can campaign.
- The tick after a stall always counts. Otherwise a node that is always late would never start an
  election, even if no other node could become the leader.

Ticks without any work may be skipped (``skip``); the node wakes up for the first tick after them.
Skipped ticks count normally, unless the wake-up detects a stall.

A stalled leader needs no special handling: it serves no linearizable read without a new heartbeat
round, and it steps down when it sees a higher term. This module reads no clock. All times are
monotonic seconds.
"""

from collections import deque

LAG_WINDOW_SECONDS = 10.0


class TickClock:
    """Schedules a node's ticks, and measures how late they run.

    >>> clock = TickClock(tick_seconds=0.025, stall_seconds=0.25, now=100.0)
    >>> clock.tick(100.0), clock.next_at
    (True, 100.025)
    >>> clock.tick(102.0), clock.next_at, clock.has_stalled
    (False, 102.025, True)
    """

    def __init__(self, *, tick_seconds: float, stall_seconds: float, now: float) -> None:
        assert stall_seconds > tick_seconds, "the stall threshold must exceed one tick"
        self._tick_seconds = tick_seconds
        self._stall_seconds = stall_seconds
        self._lags: deque[tuple[float, float]] = deque()
        self._skipping = 0
        self.next_at = now
        """The time of the first tick that has not been counted yet."""
        self.lag_seconds = 0.0
        """The delay of the last tick."""
        self.has_stalled = False
        """Whether the last tick was discarded as a stall."""

    def skip(self, ticks: int) -> None:
        self._skipping = ticks

    @property
    def wakes_at(self) -> float:
        """The time of the first tick that is not skipped."""
        return self.next_at + self._skipping * self._tick_seconds

    def take_skipped(self, now: float) -> int:
        """Return how many ticks the idle node has slept through since the last call. Return 0 after
        a stall, because those ticks must not count.
        """
        late = now - self.next_at
        if not self._skipping or late < 0 or now - self.wakes_at >= self._stall_seconds:
            return 0
        passed = min(self._skipping, int(late / self._tick_seconds) + 1)  # includes `next_at`
        self._skipping -= passed
        self.next_at += passed * self._tick_seconds
        return passed

    def tick(self, now: float) -> bool:
        """Schedule the next tick, and return whether this one counts towards timeouts."""
        self._skipping = 0
        lag = self.lag_seconds = now - self.next_at
        self._lags.append((now, lag))
        while self._lags[0][0] < now - LAG_WINDOW_SECONDS:
            self._lags.popleft()
        self.has_stalled = lag >= self._stall_seconds and not self.has_stalled
        if self.has_stalled:
            self.next_at = now + self._tick_seconds
        else:
            self.next_at = max(self.next_at + self._tick_seconds, now)
        return not self.has_stalled

    @property
    def worst_lag_seconds(self) -> float:
        return max((lag for _, lag in self._lags), default=0.0)
