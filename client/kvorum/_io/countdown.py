"""Measure how much of a call's timeout remains after a preparatory request."""

import asyncio
from typing import Self

STEP_SECONDS = 0.1


class Countdown:
    """Reduces `remaining` while its `with` block runs.

    It counts timers instead of reading the clock, so a blocked event loop uses up at most one step.
    A quick block leaves the timeout unchanged, and error messages then show the configured value.
    """

    def __init__(self, seconds: float) -> None:
        self.remaining = seconds

    def __enter__(self) -> Self:
        self._schedule()
        return self

    def __exit__(self, *exception: object) -> None:
        self._timer.cancel()

    def _schedule(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(STEP_SECONDS, self._step)

    def _step(self) -> None:
        self.remaining = max(0.0, round(self.remaining - STEP_SECONDS, 6))
        self._schedule()
