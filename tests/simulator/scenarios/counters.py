"""A scenario that tests the client library's counters and its ``update`` method.

It checks three guarantees:

* In each counter mode (atomic, optimistic, pessimistic and striped), every acknowledged addition is
  in the sum, and none counts twice.
* An ``update`` that only reads its key sees every addition that finished before it. This is at risk
  because concurrent updates of one client can share a read.
* If several processes use ``update`` to create the same key, only one succeeds.
"""

from typing import get_args

from kvorum._client import AsyncClient
from kvorum._recipes.counter import CounterMode
from tests.simulator.checks.checkers import require
from tests.simulator.clients.process import Process
from tests.simulator.scenarios.run import ScenarioRun
from tests.simulator.scenarios.tally import Tally

MODES: tuple[CounterMode, ...] = get_args(CounterMode)
CLAIMS = 10


class Counters:
    """The counter scenario."""

    def __init__(self, run: ScenarioRun) -> None:
        self._generator = run.generator
        self._added = {mode: Tally() for mode in MODES}
        self._claimed: dict[str, bytes] = {}

    async def act(self, kv: AsyncClient, process: Process) -> None:
        """Add to a counter or, less often, read a counter or try to create a key that is absent."""
        match self._generator.randrange(6):
            case 0:
                await self._read(kv)
            case 1:
                await self._claim(kv, process)
            case _:
                mode, by = self._generator.choice(MODES), self._generator.randrange(1, 4)
                with self._added[mode].attempt(by):
                    await kv.counter(mode, mode=mode).add(by)

    async def _read(self, kv: AsyncClient) -> None:
        added = self._added["optimistic"].certain
        item = await kv.update("optimistic", lambda old: None)
        seen = 0 if item is None else int(item.value)
        require(seen >= added, f"stale read: an update sees {seen} after {added} had been added")

    async def _claim(self, kv: AsyncClient, process: Process) -> None:
        key = f"claim/{self._generator.randrange(CLAIMS)}"
        name = f"{process.name} {self._generator.random()}".encode()
        item = await kv.update(key, lambda old: name if old is None else None)
        assert item is not None, "the key must exist after a claim"
        owner = self._claimed.setdefault(key, item.value)
        require(item.value == owner, f"{key} was claimed by both {owner!r} and {item.value!r}")

    async def check(self, kv: AsyncClient) -> None:
        """Check each counter against the number of acknowledged and unknown additions."""
        for mode, tally in self._added.items():
            tally.check(await kv.counter(mode, mode=mode).get(), f"the {mode} counter")
