"""A scenario in which transactions book one of three seats after checking that one is free.

A booking is a new key in any partition. Two transactions that both see one free place write
different keys, so only the range that both scanned reveals their conflict (a *phantom*).
"""

from kvorum._client import AsyncClient
from tests.simulator.checks.isolation import check_capacity
from tests.simulator.clients.process import Process
from tests.simulator.scenarios.run import ScenarioRun
from tests.simulator.scenarios.transaction_tracker import TrackedTransaction, TransactionTracker

PREFIX = "place/"
CAPACITY = 3
GUESTS = "abcdefghijkl"


class Booking:
    """The booking scenario."""

    def __init__(self, run: ScenarioRun) -> None:
        self._generator = run.generator
        self._tracker = TransactionTracker(run)

    async def act(self, kv: AsyncClient, process: Process) -> None:
        """Run a transaction that books a seat, or cancels a booking if all seats are taken.

        One in five transactions only reads the bookings.
        """
        guest = self._generator.choice(GUESTS)
        is_read_only = self._generator.random() < 0.2
        taken: list[str] = []

        async def book(tracked: TrackedTransaction) -> None:
            transaction = tracked.transaction
            taken[:] = [item.key.decode() async for item in transaction.scan(prefix=PREFIX)]
            if is_read_only:
                return
            if len(taken) < CAPACITY:
                transaction.put(f"{PREFIX}{guest}", process.name)
            else:
                transaction.delete(self._generator.choice(taken))

        await self._tracker.make(kv, process, book, retry=self._generator.random() < 0.5)
        check_capacity(taken, CAPACITY)

    async def check(self, kv: AsyncClient) -> None:
        """Check that there are at most ``CAPACITY`` bookings."""
        await self._tracker.settle(kv)
        check_capacity([item.key.decode() async for item in kv.scan(prefix=PREFIX)], CAPACITY)
