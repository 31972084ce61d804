"""Tests of the freshness checker, which separates permitted stale reads from violations."""

import pytest

from tests.simulator.checks.checkers import Violation
from tests.simulator.checks.freshness import CLOCK_RESOLUTION, check_freshness
from tests.simulator.checks.linearizability import NEVER, Call
from tests.simulator.checks.operations import Found, Get, Put, Written
from tests.simulator.world.scheduler import MILLISECOND, SECOND

KEY = b"k"


def wrote(begin: int, end: int, revision: int) -> Call:
    return Call(1, begin, end, Put(KEY, b""), Written(revision))


def read(begin: int, end: int, revision: int, staleness: int | None = None) -> Call:
    return Call(2, begin, end, Get(KEY), Found(revision, ()), staleness=staleness)


def test_read_of_newer_revision_passes() -> None:
    check_freshness([wrote(0, 10, 2), read(20, 30, 2), read(20, 30, 9)], clock_drift=0.0)


def test_a_read_that_began_before_the_write_ended_may_miss_it() -> None:
    check_freshness([wrote(0, 10, 2), read(10, 30, 1)], clock_drift=0.0)


def test_read_missing_acknowledged_write_is_detected() -> None:
    with pytest.raises(Violation, match=r"(?s)client=2.*had been returned to Call\(client=1"):
        check_freshness([wrote(0, 10, 2), read(11, 30, 1)], clock_drift=0.0)


def test_revision_decrease_between_reads_is_detected() -> None:
    with pytest.raises(Violation, match="shows revision 4, but revision 5 had been returned"):
        check_freshness([read(0, 10, 5), read(11, 20, 4)], clock_drift=0.0)


def test_revision_decrease_between_writes_is_detected() -> None:
    with pytest.raises(Violation, match="shows revision 4, but revision 5 had been returned"):
        check_freshness([wrote(0, 10, 5), wrote(11, 20, 4)], clock_drift=0.0)


def test_staleness_bound_is_measured_from_read_start() -> None:
    bound = 100 * MILLISECOND
    written = wrote(0, SECOND, 2)
    in_time = SECOND + bound + CLOCK_RESOLUTION
    check_freshness([written, read(in_time, 9 * SECOND, 1, bound)], clock_drift=0.0)
    with pytest.raises(Violation, match="stale by more than 102 ms"):
        check_freshness([written, read(in_time + 1, 9 * SECOND, 1, bound)], clock_drift=0.0)


def test_a_slow_clock_stretches_the_bound() -> None:
    bound = 100 * MILLISECOND
    history = [wrote(0, SECOND, 2), read(SECOND + 110 * MILLISECOND, 9 * SECOND, 1, bound)]
    check_freshness(history, clock_drift=0.2)
    with pytest.raises(Violation, match="stale by more than"):
        check_freshness(history, clock_drift=0.0)


def test_stale_read_does_not_constrain_later_reads() -> None:
    check_freshness([read(0, 10, 5, 0), read(20, 30, 4)], clock_drift=0.0)


def test_unbounded_stale_read_and_unknown_write_are_ignored() -> None:
    lost = Call(1, 20, NEVER, Put(KEY, b""), None)
    check_freshness([wrote(0, 10, 2), read(20, 30, 1, 0), lost], clock_drift=0.0)
