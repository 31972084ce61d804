"""The counters and histograms that a node updates as it runs. No I/O.

Values that can be read on demand, such as sizes and log indexes, are collected by ``metrics.py`` at
scrape time.
"""

from collections import Counter
from collections.abc import Iterator
from typing import Final

from kvorum_server.consensus.ready import Role
from kvorum_server.events import Effects, Served, Transition
from kvorum_server.transport.rejections import Rejections
from kvorum_server.types import GroupId

# A list, because compiled code would box every element of a tuple of floats on each use.
BOUNDS: Final = [
    0.0005,
    0.001,
    0.0025,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    5.0,
    10.0,
]
"""Upper bounds of the histogram buckets, in seconds. A final bucket is unbounded."""


class Histogram:
    """A histogram of durations.

    >>> histogram = Histogram()
    >>> histogram.observe(0.002)
    >>> histogram.observe(60.0, 2)
    >>> histogram.total_seconds, [bucket for bucket in histogram.buckets() if bucket[1]][0]
    (120.002, ('0.0025', 1))
    >>> list(histogram.buckets())[-1]
    ('+Inf', 3)
    """

    __slots__ = ("counts", "total_seconds")

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS) + 1)
        """Observations per bucket, not cumulative."""
        self.total_seconds = 0.0

    def observe(self, seconds: float, count: int = 1) -> None:
        bucket = 0
        while bucket < len(BOUNDS) and seconds > BOUNDS[bucket]:
            bucket += 1
        self.counts[bucket] += count
        self.total_seconds += seconds * count

    def buckets(self) -> Iterator[tuple[str, int]]:
        """Yield each bucket's upper bound and cumulative count, as Prometheus expects."""
        below = 0
        for bound, count in zip((*map(str, BOUNDS), "+Inf"), self.counts, strict=True):
            below += count
            yield bound, below


class Instruments:
    """The counters and histograms of one node. All times are seconds on the same clock."""

    def __init__(self) -> None:
        self.requests: dict[str, Histogram] = {}
        """Latency from arrival to response, by operation."""
        self.outcomes: Counter[tuple[str, str]] = Counter()
        """Requests by operation and outcome, ``ok`` or ``refused``."""
        self.refusals: Counter[int] = Counter()
        """Rejections by error code, including requests that were rejected without being decoded."""
        self.rejected_connections = Rejections()
        self.turns = Histogram()
        self.commits = Histogram()
        """Time on the leader from creating a log entry to committing it."""
        self.syncs = Histogram()
        """Durations of the write-ahead log's syncs."""
        self.transitions: Counter[str] = Counter()
        """How often each ``Transition``, such as "state lost", has occurred."""
        self.campaigns = 0
        """The number of elections in which a replica of this node was a candidate."""
        self.leader_changes: Counter[GroupId] = Counter()
        self._leaders: dict[GroupId, str | int] = {}

    def record_turn(self, effects: Effects, started_at: float, ended_at: float) -> None:
        """Record a turn. `ended_at` is the time after its replies were sent."""
        self.turns.observe(ended_at - started_at)
        for served in effects.served:
            self._count(served, ended_at)
        for code, count in effects.refusals:
            self.refusals[code] += count
        for transition in effects.transitions:
            self.transitions[transition.name] += 1
            if transition.name == "role":
                self._count_role(transition)

    def _count_role(self, transition: Transition) -> None:
        if transition.details["role"] == Role.CANDIDATE.value:
            self.campaigns += 1
        leader = transition.details["leader"]
        if leader and leader != self._leaders.get(transition.group):
            self._leaders[transition.group] = leader
            self.leader_changes[transition.group] += 1

    def _count(self, served: Served, answered_at: float) -> None:
        operation = served.operation
        histogram = self.requests.get(operation)
        if histogram is None:
            histogram = self.requests[operation] = Histogram()
        histogram.observe(answered_at - served.arrived_at, served.count)
        if served.refused:
            self.outcomes[operation, "refused"] += served.refused
        if served.count > served.refused:
            self.outcomes[operation, "ok"] += served.count - served.refused
        if served.durable_at and served.agreed_at:  # only writes have these times
            self.commits.observe(served.agreed_at - served.taken_at)
