"""Checks that no response shows an outdated revision of its group.

* A linearizable operation shows at least the newest revision that any client received before the
  operation started. Linearizability implies this, but this check is cheap and reports both the
  outdated operation and the one that proves it.
* Consequently, the revision never decreases between consecutive operations of a client.
* A read with a staleness bound shows at least the newest revision received that long before its
  start. Nodes measure with clocks that may drift, so the bound is extended by the drift.
* A stale read without a bound may show any past state; ``witness.py`` checks that.
"""

from bisect import bisect_left
from collections.abc import Sequence

from tests.simulator.checks.checkers import require
from tests.simulator.checks.linearizability import Call
from tests.simulator.checks.traits import revision_of
from tests.simulator.world.scheduler import MILLISECOND

CLOCK_RESOLUTION = 2 * MILLISECOND
"""Nodes round both ends of a measured interval to milliseconds."""


def check_freshness(history: Sequence[Call], *, clock_drift: float) -> None:
    """Raise Violation if a call returned an outdated revision.

    A revision is outdated if any client received a higher one before the call started. A read with
    a staleness bound may lag by that bound.

    A `clock_drift` of 0.1 means that a node's clock may run up to 10% slow.
    """
    returned = sorted(
        (call.end, revision_of(call.outcome) or 0, number)
        for number, call in enumerate(history)
        if call.outcome is not None and call.staleness is None
    )
    ends = [end for end, _, _ in returned]
    newest: list[tuple[int, int]] = []
    """Item `i` is (highest revision, index of its call) among the calls that ended by `ends[i]`."""
    for _, revision, number in returned:
        best = newest[-1] if newest else (0, number)
        newest.append(max(best, (revision, number), key=lambda pair: pair[0]))
    for call in history:
        shown = None if call.outcome is None else revision_of(call.outcome)
        if shown is None or call.staleness == 0:
            continue
        budget = 0
        if call.staleness is not None:
            budget = int(call.staleness / (1 - clock_drift)) + CLOCK_RESOLUTION
        position = bisect_left(ends, call.begin - budget) - 1
        if position < 0:
            continue
        floor, number = newest[position]
        require(
            shown >= floor,
            f"stale by more than {budget / MILLISECOND:g} ms: {call}\nshows revision {shown}, but "
            f"revision {floor} had been returned to {history[number]}",
        )
