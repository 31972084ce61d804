"""Independent random schedules for the fault types.

Intervals are exponentially distributed, so faults occur both alone and in bursts. ``stop`` ends all
schedules without repairing anything. A nemesis takes all its randomness from this one generator,
which keeps runs deterministic.
"""

import random
from collections.abc import Callable

from tests.simulator.world.scheduler import Action, Scheduler


class FaultSchedule:
    """Schedules the faults of a nemesis.

    >>> scheduler = Scheduler()
    >>> schedule = FaultSchedule(scheduler, random.Random(1))
    >>> struck = []
    >>> schedule.every(1000, lambda: struck.append(scheduler.now))
    >>> scheduler.run(until=10_000)
    >>> 5 < len(struck) < 20
    True
    >>> schedule.stop(); before = len(struck)
    >>> scheduler.run(until=20_000)
    >>> len(struck) == before
    True
    """

    __slots__ = ("_scheduler", "generator", "over")

    def __init__(self, scheduler: Scheduler, generator: random.Random) -> None:
        self._scheduler = scheduler
        self.generator = generator
        self.over = False

    def every(self, mean: int, fault: Callable[[], None]) -> None:
        """Run `fault` repeatedly, every `mean` microseconds on average, or never if it is 0."""
        if not mean:
            return

        def fire() -> None:
            if not self.over:
                fault()
                self._scheduler.after(self.wait(mean), fire)

        self._scheduler.after(self.wait(mean), fire)

    def later(self, mean: int, action: Action) -> None:
        """Run `action` after a random delay around `mean`, unless stopped before then."""

        def end() -> None:
            if not self.over:
                action()

        self._scheduler.after(self.wait(mean), end)

    def stop(self) -> None:
        """Cancel all future faults and their scheduled repairs."""
        self.over = True

    def wait(self, mean: int) -> int:
        """Return an exponentially distributed delay."""
        return 1 + int(self.generator.expovariate(1 / mean))

    def chance(self, probability: float) -> bool:
        """Return True with the given probability."""
        return self.generator.random() < probability
