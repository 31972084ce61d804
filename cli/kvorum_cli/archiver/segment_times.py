"""Compare the times of a segment's changes with those of its two ends.

This reveals a clock that was wrong only between two cuts, and the times that this clock showed. A
*reading* is a leader's clock together with the log time. Each cut and each change provides one.
"""

from collections.abc import Iterable

from kvorum_cli.archiver.change_feed import Cut
from kvorum_cli.archiver.clocks import elapsed_us, is_measured, tolerance_us
from kvorum_proto.archive_pb2 import SegmentGroup, SegmentHeader
from kvorum_proto.command_pb2 import ChangePage, HistoryEvent

CHANGE_TOLERANCE_US = 20_000_000
"""By how much the time of a change may be out of order. A change is dated when it is proposed, and
an election can delay its commit.
"""

Period = tuple[int, int]
"""A start and an end in Unix microseconds."""


class SegmentTimes:
    """The times in the segment `header`, which follows `last`. See `clocks` for `earlier`."""

    def __init__(
        self, last: SegmentHeader, header: SegmentHeader, cut: Cut, earlier: Cut | None
    ) -> None:
        self._header = header
        self._is_measured = is_measured(last, earlier)
        self._partitions = [
            _PartitionTimes(last, header, group, cut, earlier) for group in range(len(last.groups))
        ]

    def add(self, group: int, page: ChangePage) -> None:
        # After a new base, the changes may belong to another history than `last`.
        if self._header.previous:
            for change in page.changes:
                self._partitions[group - 1].add(change)

    @property
    def has_gap(self) -> bool:
        """Whether only the state at the end of the segment is certain."""
        is_gap = self._header.since_us == self._header.time_us
        return is_gap or any(times.is_misdated or times.was_set_back for times in self._partitions)

    def update_header(self) -> bool:
        """Describe the gap in the header, if there is one. Return whether the header changed."""
        header = self._header
        if not self.has_gap:
            return False
        original = header.SerializeToString()
        header.since_us = header.time_us
        if any(times.was_set_back for times in self._partitions):
            header.run_start = header.number
        # Each leader has its own clock, so the gap includes the periods of all partitions.
        periods = (period for times in self._partitions for period in times.periods())
        header.is_gap_measured = self._is_measured
        header.ClearField("gap_times")
        for start_us, end_us in _union(periods):
            header.gap_times.add(start_us=start_us, end_us=end_us)
        return header.SerializeToString() != original


class _PartitionTimes:
    """Follows the readings of one partition from the previous cut to the current one.

    The clock and the log time normally advance together. Where they do not, the clock may have been
    set, which ends one period of the times that it has shown and starts another.
    """

    def __init__(
        self, last: SegmentHeader, header: SegmentHeader, index: int, cut: Cut, earlier: Cut | None
    ) -> None:
        self._start: SegmentGroup = last.groups[index]
        self._end: SegmentGroup = header.groups[index]
        self._end_us = header.time_us
        self._change_tolerance_us = CHANGE_TOLERANCE_US + cut.skew_us
        self._tolerance_us = tolerance_us(last, cut)
        counted_us = (self._end.log_time - self._start.log_time) * 1000
        self._paused_us = elapsed_us(last, cut, earlier) - counted_us
        """For how long the log time has paused. The pause may be between any two readings."""
        self._latest_us = header.since_us
        self._origin_us = self._start.log_origin_us
        """The highest origin so far. See `clocks` for the term."""
        self._reading = last.time_us, self._start.log_time
        """The latest reading: the clock in microseconds, and the log time."""
        self._period_start_us = last.time_us
        self._periods: list[Period] = []
        self.is_misdated = False
        """Whether a change's time is out of order, or after the end of the segment."""
        self.was_set_back = False

    def add(self, change: HistoryEvent) -> None:
        self._check_order(change)
        if self._is_reading(change):
            self._check_origin(change)
            if step := self._step_to(change.time_us, change.log_time):
                before_us, after_us = step
                self._periods.append((self._period_start_us, before_us))
                self._period_start_us = after_us
            self._reading = change.time_us, change.log_time

    def periods(self) -> list[Period]:
        """Return the times that the clock may have shown between the two cuts."""
        if step := self._step_to(self._end_us, self._end.log_time):
            before_us, after_us = step
            return [*self._periods, (self._period_start_us, before_us), (after_us, self._end_us)]
        return [*self._periods, (self._period_start_us, self._end_us)]

    def _check_order(self, change: HistoryEvent) -> None:
        is_early = change.time_us < self._latest_us - self._change_tolerance_us
        # Only the revisions up to `SegmentGroup.start` are known to precede the end of the segment.
        is_before_end = change.item.mod_revision <= self._end.start
        is_late = is_before_end and change.time_us > self._end_us + self._change_tolerance_us
        if is_early or is_late:
            self.is_misdated = True
        self._latest_us = max(self._latest_us, change.time_us)

    def _is_reading(self, change: HistoryEvent) -> bool:
        # A segment may include changes from before the previous cut or after the current one, which
        # are not readings. An archive of release 0.5 has the log time 0.
        if not 0 < change.log_time <= self._end.log_time:
            return False
        # A restart during the cut can set the log time back, so the revision must be checked too.
        if change.item.mod_revision > self._end.start:
            return False
        # A change with an earlier log time is a reading only after a return to a disk snapshot,
        # which sets the log time back and so increases the origin.
        has_new_origin = _origin_us(change) > self._start.log_origin_us + self._tolerance_us
        return change.log_time > self._start.log_time or has_new_origin

    def _check_origin(self, change: HistoryEvent) -> None:
        origin_us = _origin_us(change)
        self._origin_us = max(self._origin_us, origin_us)
        # The origin must not decrease, neither up to this change nor from it to the end.
        if self._origin_us > min(origin_us, self._end.log_origin_us) + self._tolerance_us:
            self.was_set_back = True

    def _step_to(self, time_us: int, log_time: int) -> tuple[int, int] | None:
        """Return None if the clock and the log time have advanced equally since the last reading.

        Otherwise the clock may have been set. Return the latest time that it may have shown before
        it was set, and the earliest time afterwards.
        """
        previous_us, previous_log_time = self._reading
        counted_us = (log_time - previous_log_time) * 1000
        if abs(time_us - previous_us - counted_us) <= self._tolerance_us:
            return None
        # The clock may have been set at any moment between the readings, so it may have run for
        # the whole duration either before or after it was set.
        duration_us = max(0, counted_us + self._paused_us)
        return previous_us + duration_us, time_us - duration_us


def _origin_us(change: HistoryEvent) -> int:
    return change.time_us - change.log_time * 1000


def _union(periods: Iterable[Period]) -> list[Period]:
    union: list[Period] = []
    for start_us, end_us in sorted(periods):
        if union and start_us <= union[-1][1]:
            union[-1] = union[-1][0], max(union[-1][1], end_us)
        elif start_us < end_us:
            union.append((start_us, end_us))
    return union
