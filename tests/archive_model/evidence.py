"""The steps of the leader's clock that an archive can detect and locate.

The archive has a reading of that clock and of the log time for each save and each change. An outage
moves the clock against the log time exactly as a forward step does. Only a follower's monotonic
clock distinguishes the two, and only by their sum between two of its own saves.
"""

import math
from bisect import bisect_left
from dataclasses import dataclass
from itertools import pairwise

from kvorum_server.kv.versions.timeline import STEP_US_MAX
from tests.simulator.world.scheduler import MILLISECOND

SAVE_US = 100 * MILLISECOND
"""A reading precedes its segment or its change by at most this time, unless the store is slow."""


@dataclass(frozen=True)
class Save:
    """A segment with the time `shown_us`. An idle step may be stored much later."""

    created_us: int
    shown_us: int
    follower: object
    is_idle: bool
    follows_gap: bool


@dataclass(frozen=True)
class Step:
    """At `at_us`, between the saves at `before_us` and `after_us`, the clock's error changed."""

    at_us: int
    old_error_us: int
    new_error_us: int
    before_us: float
    after_us: float
    has_outage: bool
    is_measured: bool
    """Whether one follower has made both saves, and neither was lost."""
    is_alone: bool
    """Whether no other step lies between the saves."""

    @property
    def size_us(self):
        return self.new_error_us - self.old_error_us

    @property
    def may_be_hidden(self):
        if self.has_outage:
            return not (self.is_measured and self.is_alone)
        return self.size_us > 0 and not self.is_measured


class Evidence:
    """`saves` are the undamaged segments. `compactions` and `damages` are true times."""

    def __init__(self, history, saves, compactions, damages):
        self._history = history
        self._saves = saves
        self._damages = damages
        self._losses = compactions + damages
        self._steps = [
            self._step(at_us, old_us, new_us)
            for (_, old_us), (at_us, new_us) in pairwise(history.clock_errors)
        ]

    def _step(self, at_us, old_us, new_us):
        before_us, after_us, is_measured = self._saves_around(at_us)
        return Step(
            *(at_us, old_us, new_us, before_us, after_us),
            has_outage=self._history.has_outage(before_us, after_us),
            is_measured=is_measured,
            is_alone=sum(before_us <= at <= after_us for at, _ in self._history.clock_errors) == 1,
        )

    def _saves_around(self, at_us):
        """Return the saves before and after `at_us`, and `Step.is_measured`."""
        # The first save after `at_us` may have read the clock before it.
        times = [save.created_us for save in self._saves]
        position = bisect_left(times, at_us)
        before_us = times[position - 1] if position else -math.inf
        after_us = times[position + 1] if position + 1 < len(times) else math.inf
        followers = {save.follower for save in self._saves[max(0, position - 1) : position + 2]}
        has_damage = any(before_us <= at <= after_us for at in self._damages)
        return before_us, after_us, len(followers) == 1 and not has_damage

    def may_undo_a_step(self, time_us):
        """Return whether an outage near `time_us` looks like the correction of a step back."""
        # A segment is created shortly after its time, so the previous one may lack `time_us`.
        before_us, _, was_measured = self._saves_around(self._saves_around(time_us)[0])
        _, after_us, is_measured = self._saves_around(time_us)
        if (was_measured and is_measured) or not self._history.has_outage(before_us, after_us):
            return False
        return any(
            step.size_us < 0
            and step.at_us < after_us
            and step.before_us + step.old_error_us <= after_us
            and before_us <= step.after_us + step.old_error_us
            for step in self._steps
        )

    def indistinguishable_from(self, time_us):
        """Return the true times at which the clock showed `time_us`, if no reading must reveal
        that it showed that time twice.
        """
        has_reading = self._has_reading_near(time_us) and not self._follows_masked_step(time_us)
        return [
            at_us
            for at_us in self._history.instants_showing(time_us)
            if not has_reading or self._hides_repetition(*sorted((at_us, time_us)))
        ]

    def under_unseen_correction(self, time_us):
        """Return the true time at which the wrong clock would have shown `time_us`, if it was set
        to another time meanwhile, but too briefly to leave a reading.
        """
        at_us = time_us - self._history.clock_error_at(time_us)
        return [] if self._has_reading_near(at_us) else [at_us]

    def _follows_masked_step(self, time_us):
        """Return whether `time_us` closely follows a step back, after which the first write has
        repeated the time of the previous write. That reading makes the step seem smaller.
        """
        changes = self._history.change_times()
        for step in self._steps:
            position = bisect_left(changes, step.at_us)
            if step.size_us < 0 and 0 < position < len(changes):
                before_us, after_us = (
                    at + self._history.clock_error_at(at)
                    for at in changes[position - 1 : position + 1]
                )
                if 0 <= time_us - step.at_us <= before_us - after_us <= STEP_US_MAX:
                    return True
        return False

    def _hides_repetition(self, start_us, end_us):
        steps = [step for step in self._steps if start_us <= step.at_us <= end_us]
        return any(step.size_us < 0 and step.may_be_hidden for step in steps)

    def _has_reading_near(self, time_us):
        """Return whether the archive has a reading between the two steps around `time_us`."""
        for first, second in pairwise(self._steps):
            if first.at_us <= time_us < second.at_us:
                readings = [
                    save.created_us
                    for save in self._saves
                    if first.at_us < save.shown_us - first.new_error_us <= save.created_us
                ]
                is_lost = any(first.before_us <= at <= second.after_us for at in self._losses)
                if not is_lost and not second.has_outage:
                    readings += self._history.change_times()
                return any(first.at_us + SAVE_US < at < second.at_us for at in readings)
        return True

    def apparent_outage_us(self, time_us):
        """Return the size of the forward steps after `time_us` that its segment may take for an
        outage.
        """
        return sum(
            max(0, step.size_us)
            for step in self._steps
            if step.may_be_hidden and step.before_us - SAVE_US <= time_us <= step.after_us
        )

    def may_have_shown(self, time_us):
        """Return whether the readings allow that a wrong clock has shown `time_us`."""
        for step in self._steps:
            # The step may have been anywhere between the saves, and so may an outage.
            margin_us = step.after_us - step.before_us if step.has_outage else SAVE_US
            errors = [step.old_error_us, step.new_error_us]
            spans = [(error_us, error_us) for error_us in errors]
            if step.size_us > 0 and step.may_be_hidden:
                spans.append(errors)  # the skipped times look like an outage
            for least_us, greatest_us in spans:
                start_us = step.before_us + least_us - margin_us
                if start_us <= time_us <= step.after_us + greatest_us + margin_us:
                    return True
        return any(
            first.new_error_us and first.at_us <= time_us - first.new_error_us <= second.at_us
            for first, second in pairwise(self._steps)
        )
