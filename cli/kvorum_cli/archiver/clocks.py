"""Detect a wrong clock, which makes the times within a segment meaningless.

These times come from the leaders' wall clocks. To notice that such a clock was *set* (stepped
forward or back), the archiver compares it with three references: its own wall clock, its monotonic
clock, and the partition's log time.

The *origin* of a log time is the leader's clock minus the log time. The log time pauses while a
partition has no leader, so the origin may increase. It decreases only if a clock is set back.

The functions compare the last stored segment, `last`, with a new `cut`. Monotonic times are not
stored, so they also accept an `earlier` cut of this process. That is the cut of `last` if this
process has written `last`. Otherwise it is the process's first cut since `last`, or None.
"""

from collections.abc import Sequence

from kvorum_cli.archiver.change_feed import Cut
from kvorum_proto.archive_pb2 import SegmentGroup, SegmentHeader

TOLERANCE_US = 250_000
"""Smaller errors of the leaders' clocks are ignored."""

OFFSET_TOLERANCE_US = 60_000_000
"""By how much `clock_offset_us`, the leaders' time minus the archiver's, may change between two
segments. The tolerance is large, because they may come from archivers on different machines.
"""

DRIFT_MAX = 0.001
"""The largest relative drift between two clocks: NTP changes the rate of each by up to 500 ppm."""


def tolerance_us(last: SegmentHeader, cut: Cut) -> float:
    """Return the largest change of an origin since `last` that does not count as a set clock."""
    # A partition may have moved to another of the current leaders, whose clocks differ.
    return TOLERANCE_US + cut.skew_us + elapsed_us(last, cut, None) * DRIFT_MAX


def elapsed_us(last: SegmentHeader, cut: Cut, earlier: Cut | None) -> int:
    """Return a lower bound of the time between the segment `last` and `cut`."""
    # In a new archive, `last` has no groups.
    pairs = zip(last.groups, cut.groups, strict=False)
    durations = [(now.log_time - before.log_time) * 1000 for before, now in pairs]
    if earlier is not None:
        durations.append(cut.monotonic_us - earlier.monotonic_us)
    return max([0, *durations])


def is_measured(last: SegmentHeader, earlier: Cut | None) -> bool:
    """Return whether this process has made the cut of `last`."""
    return earlier is not None and earlier.time_us == last.time_us


def steady_time_us(header: SegmentHeader) -> int:
    """Return the *steady time* of `header`, by which segments expire. No wall clock affects it."""
    if header.steady_time_us:
        return header.steady_time_us
    # Release 0.5 has recorded only the log time.
    return max((bounds.log_time for bounds in header.groups), default=0) * 1000


def next_steady_time_us(last: SegmentHeader, cut: Cut, earlier: Cut | None) -> int:
    """Return the steady time of the segment that follows `last`, or 0 for the first one."""
    if earlier is not None and is_measured(last, earlier):
        # `elapsed_us` is the largest of several readings, so its errors would accumulate.
        return steady_time_us(last) + cut.monotonic_us - earlier.monotonic_us
    return steady_time_us(last) + elapsed_us(last, cut, earlier)


def was_clock_set_back(last: SegmentHeader, cut: Cut, earlier: Cut | None) -> bool:
    """Return whether a leader's clock was set back between the segment `last` and `cut`."""
    allowed_us = tolerance_us(last, cut)
    if cut.time_us < last.time_us - allowed_us or _step_us(cut, earlier) < 0:
        return True
    return any(
        before.HasField("log_origin_us") and now.log_origin_us < before.log_origin_us - allowed_us
        for before, now in zip(last.groups, cut.groups, strict=True)
    )


def was_clock_set(last: SegmentHeader, cut: Cut, earlier: Cut | None) -> bool:
    """Return whether a clock was set, by the signs that `was_clock_set_back` does not check."""
    if abs(cut.clock_offset_us - last.clock_offset_us) > OFFSET_TOLERANCE_US:
        return True
    if earlier is None:
        # A restarted archiver has no monotonic reference, so a clock that was set forward looks
        # like an outage: the clock has advanced more than the log time. The clock counts as set
        # only if it was set back at the start of this run, and has now passed its old value.
        uncounted_us = cut.time_us - last.time_us - elapsed_us(last, cut, None)
        has_passed = last.time_us < last.previous_run_end_us <= cut.time_us
        return has_passed and uncounted_us > tolerance_us(last, cut)
    # The offset does not change if the archiver and the leaders share the clock that was set.
    return _step_us(cut, earlier) != 0


def _step_us(cut: Cut, earlier: Cut | None) -> int:
    """Return by how much the leaders' clocks were set since `earlier`, according to the monotonic
    clock. Return 0 within the tolerance.
    """
    if earlier is None:
        return 0
    duration_us = cut.monotonic_us - earlier.monotonic_us
    uncertainty_us = max(cut.delay_us + cut.skew_us, earlier.delay_us + earlier.skew_us)
    allowed_us = TOLERANCE_US + uncertainty_us + duration_us * DRIFT_MAX
    step_us = cut.time_us - earlier.time_us - duration_us
    return step_us if abs(step_us) > allowed_us else 0


def interrupted_groups(last: SegmentHeader, ends: Sequence[SegmentGroup], cut: Cut) -> set[int]:
    """Return the partitions that may have returned to a disk snapshot since `last`.

    A snapshot that lacks a partition's last archived change is older than that change. The return
    therefore sets the log time back by at least the time for which the partition has been idle, and
    moves the origin by as much. An outage of that duration looks the same.

    `ends` is the result of `tail.Tail.ends`.
    """
    groups = set()
    for group, (before, end, now) in enumerate(zip(last.groups, ends, cut.groups, strict=True), 1):
        if before.HasField("log_origin_us"):
            origin_us = before.log_origin_us
            idle_us = (before.log_time - before.idle_since) * 1000 if before.idle_since else 0
        else:  # written by 0.5; `ends` lacks a digest if the base has the last change
            origin_us = last.time_us - before.log_time * 1000
            idle_us = 0 if end.change_digest else last.time_us - last.base.time_us
        if abs(now.log_origin_us - origin_us) > max(TOLERANCE_US, idle_us):
            groups.add(group)
    return groups
