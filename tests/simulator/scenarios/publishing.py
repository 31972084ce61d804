"""A scenario that checks the atomic visibility of cross-partition transactions.

A transaction writes the next number to several keys in different partitions. Non-transactional
readers get the keys one by one, or start a watch and read the current values. After any reader has
seen a number, no reader may see an older one.
"""

from kvorum._client import AsyncClient
from tests.simulator.checks.checkers import require
from tests.simulator.checks.isolation import Observation, check_visibility
from tests.simulator.clients.process import Process
from tests.simulator.scenarios.run import ScenarioRun
from tests.simulator.scenarios.transaction_tracker import (
    LONG_TIMEOUT_SECONDS,
    TrackedTransaction,
    TransactionTracker,
)

KIOSKS = ("kiosk/north", "kiosk/east", "kiosk/south", "kiosk/west")


class Publishing:
    """The atomic visibility scenario."""

    def __init__(self, run: ScenarioRun) -> None:
        self._generator = run.generator
        self._scheduler = run.setup.scheduler
        self._tracker = TransactionTracker(run)
        self._seen: list[Observation] = []

    async def act(self, kv: AsyncClient, process: Process) -> None:
        """At random, read the scenario's keys or increment the number that they all store."""
        part = self._generator.random()
        if part < 0.5:
            await (self._read if part < 0.3 else self._watch)(kv, process)
            return
        number = 0

        async def publish(tracked: TrackedTransaction) -> None:
            nonlocal number
            item = await tracked.transaction.get(self._generator.choice(KIOSKS))
            number = 1 if item is None else int(item.value) + 1
            for kiosk in KIOSKS:
                tracked.transaction.put(kiosk, str(number))

        tracked = await self._tracker.make(kv, process, publish)
        self._seen.append(
            Observation(number, tracked.begin, tracked.end, f"{process.name} publishes")
        )

    async def _read(self, kv: AsyncClient, process: Process) -> None:
        for kiosk in self._generator.choices(KIOSKS, k=5):
            begin = self._scheduler.now
            item = await kv.get(
                kiosk, timeout=LONG_TIMEOUT_SECONDS if process.faults_stopped else None
            )
            number = 0 if item is None else int(item.value)
            what = f"{process.name} reads {kiosk}"
            self._seen.append(Observation(number, begin, self._scheduler.now, what))

    async def _watch(self, kv: AsyncClient, process: Process) -> None:
        timeout = LONG_TIMEOUT_SECONDS if process.faults_stopped else None
        begin = self._scheduler.now
        async with kv.watch(prefix="kiosk/", timeout=timeout) as watch:
            end = self._scheduler.now
            present = {event.key.decode(): int(event.value) async for event in watch.present()}
        for kiosk in KIOSKS:
            what = f"{process.name} watches {kiosk}"
            self._seen.append(Observation(present.get(kiosk, 0), begin, end, what))

    async def check(self, kv: AsyncClient) -> None:
        """Check that no read was stale, and that all keys end with the same value."""
        await self._tracker.settle(kv)
        check_visibility(self._seen)
        values = {item and item.value for item in [await kv.get(kiosk) for kiosk in KIOSKS]}
        require(len(values) == 1, f"the keys have different final values: {values}")
