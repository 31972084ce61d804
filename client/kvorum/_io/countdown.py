"""Measure how much of a call's timeout remains after a preparatory request.

Unlike `asyncio.timeout`, a countdown cancels nothing. Each request must reach its own deadline,
because only `_core.dispatch` can determine whether the request's outcome is unknown.
"""

import asyncio
from contextlib import suppress
from typing import Self

STEP_SECONDS = 0.1


class StepCounter:
    """Counts steps while a countdown is running. A blocked event loop adds at most one step.

    A client's countdowns share one timer, because thousands of timers would overload the loop.
    """

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self.steps = 0
        self._countdowns = 0

    def attach(self) -> None:
        if not self._countdowns:
            self._schedule()
        self._countdowns += 1

    def detach(self) -> None:
        self._countdowns -= 1
        if not self._countdowns:
            self._timer.cancel()

    def _schedule(self) -> None:
        self._timer = self.loop.call_later(STEP_SECONDS, self._step)

    def _step(self) -> None:
        self.steps += 1
        self._schedule()


class Countdown:
    """Reduces `remaining` in steps while its `with` block runs.

    A quick block leaves the timeout unchanged, and error messages then show the configured value.
    """

    def __init__(self, counter: StepCounter, seconds: float) -> None:
        self.seconds = seconds
        self._counter = counter
        self._first_step = counter.steps
        self._started_at = counter.loop.time()

    def __enter__(self) -> Self:
        self._counter.attach()
        return self

    def __exit__(self, *exception: object) -> None:
        self._counter.detach()

    @property
    def remaining(self) -> float:
        # The shared timer may fire directly after the start, so the clock limits the count.
        elapsed = self._counter.loop.time() - self._started_at
        steps = min(self._counter.steps - self._first_step, int(elapsed / STEP_SECONDS))
        return max(0.0, round(self.seconds - steps * STEP_SECONDS, 6))

    async def wait(self, event: asyncio.Event) -> bool:
        """Wait until `event` is set or no time remains, and return whether it is set."""
        while not event.is_set() and (seconds := self.remaining):
            with suppress(TimeoutError):
                async with asyncio.timeout(max(seconds, STEP_SECONDS)):
                    await event.wait()
        return event.is_set()
