"""A scenario that tests the client library's double barrier.

The barrier admits two participants at a time. Neither may leave before the other has finished its
work, unless the other crashes.

Each step of a client starts two participants, so that none waits forever for a partner. The cluster
decides which participants are paired.
"""

import asyncio
from collections import defaultdict

from kvorum._client import AsyncClient
from tests.simulator.checks.checkers import require
from tests.simulator.clients.process import Process
from tests.simulator.scenarios.run import ScenarioRun
from tests.simulator.scenarios.shared_resource import Visitor

TTL = 1.0
PARTIES = 2
NAME = "crossing"


class Meeting:
    """A scenario in which pairs of tasks enter a double barrier and must leave it together."""

    def __init__(self, run: ScenarioRun) -> None:
        self._generator = run.generator
        self._clocks_agree = run.clocks_agree
        self._rounds: dict[bytes, list[Visitor]] = defaultdict(list)
        self._inside: set[Visitor] = set()

    async def act(self, kv: AsyncClient, process: Process) -> None:
        """Run two concurrent tasks that each enter the double barrier, wait briefly and leave."""
        parties = [self._take_part(kv, process) for _ in range(PARTIES)]
        outcomes = await asyncio.gather(*parties, return_exceptions=True)
        for outcome in outcomes:
            if isinstance(outcome, BaseException):
                raise outcome

    async def _take_part(self, kv: AsyncClient, process: Process) -> None:
        timeout = 10.0 if process.faults_stopped else self._generator.choice((0.5, 3.0, 10.0))
        async with kv.double_barrier(NAME, parties=PARTIES, ttl=TTL, timeout=timeout) as barrier:
            number = barrier._round
            visitor = Visitor(process, "meet", len(self._rounds), barrier.lost.is_set)
            together = self._rounds[number]
            together.append(visitor)
            process.require(len(together) <= PARTIES, f"round {number!r} has too many parties")
            self._inside.add(visitor)
            try:
                await asyncio.sleep(self._generator.expovariate(1 / 0.1))
            finally:
                self._inside.remove(visitor)
        late = [str(one) for one in together if one in self._inside and one.counts]
        process.require(
            not late or not self._clocks_agree, f"{visitor} left the barrier before {late} finished"
        )

    async def check(self, kv: AsyncClient) -> None:
        """Check that the barrier is still usable and starts a new round."""
        async with kv.double_barrier(NAME, parties=1, ttl=TTL) as barrier:
            require(barrier._round not in self._rounds, "a round number was reused")
