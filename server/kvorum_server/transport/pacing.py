"""Limits how long API calls may block the event loop, so that heartbeats continue during a burst.

A *step* is work for a call that runs without yielding: parsing input, or running a handler until it
waits. Steps run immediately until they have used SLICE_SECONDS in total. Further steps are queued,
and each following event loop iteration runs them for another slice.

A *lane* is the queue of one HTTP/2 connection, or of one route of the HTTP APIs. Its steps run in
order. Lanes are served round-robin, so that a burst in one lane delays the others only briefly.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable
from typing import Final

SLICE_SECONDS: Final = 0.02


class Pacer:
    """Measures the steps of one node on `clock`, and runs the queued ones."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._remaining_seconds = SLICE_SECONDS
        """The rest of the slice. It is not positive while steps are queued."""
        self._started_at = 0.0
        self._depth = 0
        """The number of running steps. A step that another one starts is a part of that step."""
        self._lanes: deque[Lane] = deque()
        """The lanes that have queued steps."""
        self._is_scheduled = False

    @property
    def must_queue(self) -> bool:
        """Whether a new step must wait for the next slice."""
        return self._remaining_seconds <= 0 and not self._depth

    @property
    def must_yield(self) -> bool:
        """Whether the running step has used up the slice, and should queue its remaining work."""
        return self._depth > 0 and self._clock() - self._started_at >= self._remaining_seconds

    def start_step(self) -> None:
        if not self._depth:
            self._started_at = self._clock()
        self._depth += 1

    def end_step(self) -> None:
        self._depth -= 1
        if not self._depth:
            self._remaining_seconds -= self._clock() - self._started_at

    def run_now(self, step: Callable[[], object]) -> None:
        self.start_step()
        try:
            step()
        finally:
            self.end_step()

    def add_lane(self, lane: Lane) -> None:
        self._lanes.append(lane)
        self._schedule()

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._run_slice)

    def _run_slice(self) -> None:
        self._remaining_seconds = SLICE_SECONDS
        try:
            while self._lanes and self._remaining_seconds > 0:
                self._run_lane(self._lanes.popleft())
        finally:
            self._is_scheduled = False
            if self._lanes:
                self._remaining_seconds = 0.0  # time remains if a step has raised an exception
                self._schedule()

    def _run_lane(self, lane: Lane) -> None:
        try:
            while lane.steps and self._remaining_seconds > 0:
                self.run_now(lane.steps.popleft())
        finally:
            if lane.steps:
                self._lanes.append(lane)
            else:
                lane.is_waiting = False


class Lane:
    def __init__(self, pacer: Pacer) -> None:
        self.pacer = pacer
        self.steps: deque[Callable[[], object]] = deque()
        self.is_waiting = False
        """Whether the pacer knows that this lane has queued steps."""

    def run(self, step: Callable[[], object]) -> None:
        """Run `step` immediately, or queue it if the slice is used up."""
        if self.pacer.must_queue:
            self.queue(step)
        else:
            self.pacer.run_now(step)

    def queue(self, step: Callable[[], object]) -> None:
        self.steps.append(step)
        if not self.is_waiting:
            self.is_waiting = True
            self.pacer.add_lane(self)
