"""A scenario in which transactions book one of three places after checking that one is free.

A booking is a new key in any partition. Two transactions that both see one free place write
different keys, so only the range that both scanned reveals their conflict (a *phantom*).
"""

from kvorum._client import AsyncClient
from tests.simulator.checks.isolation import check_room
from tests.simulator.clients.process import Process
from tests.simulator.scenarios.deals import Deal, Deals
from tests.simulator.scenarios.run import ScenarioRun

PREFIX = "place/"
PLACES = 3
GUESTS = "abcdefghijkl"


class Booking:
    """The booking scenario."""

    def __init__(self, run: ScenarioRun) -> None:
        self._generator = run.generator
        self._deals = Deals(run)

    async def act(self, kv: AsyncClient, process: Process) -> None:
        """Book a place if one is free and otherwise release one, or only read."""
        guest = self._generator.choice(GUESTS)
        only_looks = self._generator.random() < 0.2
        taken: list[str] = []

        async def book(deal: Deal) -> None:
            transaction = deal.transaction
            taken[:] = [item.key.decode() async for item in transaction.scan(prefix=PREFIX)]
            if only_looks:
                return
            if len(taken) < PLACES:
                transaction.put(f"{PREFIX}{guest}", process.name)
            else:
                transaction.delete(self._generator.choice(taken))

        await self._deals.make(kv, process, book, insist=self._generator.random() < 0.5)
        check_room(taken, PLACES)

    async def judge(self, kv: AsyncClient) -> None:
        """Check that the places are not overbooked."""
        await self._deals.settle(kv)
        check_room([item.key.decode() async for item in kv.scan(prefix=PREFIX)], PLACES)
