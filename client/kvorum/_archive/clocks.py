"""Detect a wrong clock, which makes the times within a segment meaningless."""

from kvorum._archive.change_feed import Cut
from kvorum_proto.archive_pb2 import SegmentHeader
from kvorum_proto.command_pb2 import ChangePage

TOLERANCE_US = 2_000_000
"""Smaller errors of the leaders' clocks are ignored."""

OFFSET_TOLERANCE_US = 60_000_000
"""The tolerance between wall clocks. Two segments may come from followers on different machines."""

CHANGE_TOLERANCE_US = 20_000_000
"""A change is dated when it is proposed, and an election can delay its commit."""

DRIFT_MAX = 0.001
"""NTP changes the rate of each of two clocks by up to 500 ppm."""


def was_clock_set(last: SegmentHeader, cut: Cut, earlier: Cut | None) -> bool:
    """Return whether a clock was set between the segment `last` and `cut`.

    `earlier` is this process's first cut since `last`, or the cut of `last` itself.
    """
    if abs(cut.clock_offset_us - last.clock_offset_us) > OFFSET_TOLERANCE_US:
        return True
    if earlier is None:
        # A restarted follower has no monotonic reference. If the clock had been set back and has
        # now passed its old value, it may have been corrected.
        return last.time_us < last.previous_run_end_us <= cut.time_us
    # The offset does not change if the follower and the leaders share the clock that was set.
    elapsed_us = cut.monotonic_us - earlier.monotonic_us
    tolerance_us = TOLERANCE_US + max(cut.delay_us, earlier.delay_us) + elapsed_us * DRIFT_MAX
    return abs(cut.time_us - earlier.time_us - elapsed_us) > tolerance_us


class ChangeTimes:
    """Checks the times of one partition's changes in the segment `header`.

    This reveals a clock that was wrong only between two cuts.
    """

    def __init__(self, header: SegmentHeader, group: int, skew_us: int) -> None:
        self._latest_us = header.since_us
        self._end_us = header.time_us
        self._end_revision = header.groups[group - 1].start
        self._tolerance_us = CHANGE_TOLERANCE_US + skew_us

    def accept(self, page: ChangePage) -> bool:
        """Return whether the times of the next changes are in order and within the segment."""
        for change in page.changes:
            if change.time_us < self._latest_us - self._tolerance_us:
                return False
            is_before_end = change.item.mod_revision <= self._end_revision
            if is_before_end and change.time_us > self._end_us + self._tolerance_us:
                return False
            self._latest_us = max(self._latest_us, change.time_us)
        return True
