"""Recent request rates and latencies in short intervals, for the dashboard's charts."""

from collections import deque

from kvorum_proto.cluster_pb2 import Activity
from kvorum_server.monitoring.instruments import BOUNDS, Instruments

INTERVAL_SECONDS = 5.0
INTERVALS = 120
"""The number of intervals kept, which covers ten minutes."""

SLOW_QUANTILE = 0.99


class ActivityLog:
    """Derives each interval from the cumulative counters of `instruments`.

    Call ``update`` more than once per interval, because only that method ends an interval. ``now``
    is monotonic time in seconds.
    """

    def __init__(self, instruments: Instruments, now: float) -> None:
        self._instruments = instruments
        self._intervals: deque[tuple[float, Activity]] = deque(maxlen=INTERVALS)
        self._started_at = now
        self._counts, self._refused = self._totals()
        self._syncs = list(instruments.syncs.counts)

    def update(self, now: float) -> None:
        seconds = now - self._started_at
        if seconds < INTERVAL_SECONDS:
            return
        counts, refused = self._totals()
        syncs = list(self._instruments.syncs.counts)
        new = _since(self._counts, counts)
        activity = Activity(
            seconds=seconds,
            answered=sum(new),
            refused=refused - self._refused,
            median_ms=1000 * quantile(new, 0.5),
            slow_ms=1000 * quantile(new, SLOW_QUANTILE),
            slow_sync_ms=1000 * quantile(_since(self._syncs, syncs), SLOW_QUANTILE),
        )
        self._intervals.append((now, activity))
        self._started_at = now
        self._counts = counts
        self._refused = refused
        self._syncs = syncs

    def recent(self, now: float) -> list[Activity]:
        """Return the stored intervals, oldest first."""
        for ended_at, activity in self._intervals:
            activity.ended_seconds_ago = now - ended_at
        return [activity for _, activity in self._intervals]

    def _totals(self) -> tuple[list[int], int]:
        counts = [0] * (len(BOUNDS) + 1)
        for histogram in self._instruments.requests.values():
            counts = [total + count for total, count in zip(counts, histogram.counts, strict=True)]
        return counts, sum(self._instruments.refusals.values())


def _since(before: list[int], counts: list[int]) -> list[int]:
    return [count - old for count, old in zip(counts, before, strict=True)]


def quantile(counts: list[int], part: float) -> float:
    """Estimate a latency quantile in seconds from the histogram bucket `counts`. `part` selects the
    quantile, such as 0.5 for the median. Return 0 without samples.

    Samples are assumed to be evenly distributed within a bucket.

    >>> quantile([0, 0, 4, *[0] * 12], 0.5)
    0.00175
    >>> quantile([0] * 15, 0.5)
    0.0
    """
    wanted = part * sum(counts)
    below = 0.0
    for count, start, end in zip(counts, (0.0, *BOUNDS), (*BOUNDS, BOUNDS[-1]), strict=True):
        if count and below + count >= wanted:
            return start + (end - start) * (wanted - below) / count
        below += count
    return 0.0
