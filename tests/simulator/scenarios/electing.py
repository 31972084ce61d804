"""A scenario in which clients compete in an election of the client library.

Each elected client gets a fencing token, a number that must increase with every new leader. Leaders
publish values and read them back. Observers may miss a leader, but must never see an older token
after a newer one.
"""

import asyncio
from contextlib import aclosing, suppress

from kvorum._client import AsyncClient
from tests.simulator.checks.checkers import require
from tests.simulator.clients.process import Process
from tests.simulator.scenarios.run import ScenarioRun

TTL = 1.0
NAME = "throne"


class Electing:
    """The election scenario."""

    def __init__(self, run: ScenarioRun) -> None:
        self._generator = run.generator
        self._resource = run.resource(NAME)

    async def act(self, kv: AsyncClient, process: Process) -> None:
        """Lead for a while, or observe the election."""
        if self._generator.random() < 0.3:
            await self._observe(kv, process)
        else:
            await self._lead(kv, process)

    async def _lead(self, kv: AsyncClient, process: Process) -> None:
        timeout = None if process.faults_stopped else self._generator.choice((None, 0.1, 3.0))
        election = kv.election(NAME, ttl=TTL, timeout=timeout)
        async with election.campaign(process.name) as leadership:
            token = leadership.token
            with self._resource.hold(process, token, leadership.lost.is_set):
                for number in range(self._generator.randrange(3)):
                    value = f"{process.name} says {number}"
                    await leadership.proclaim(value)
                    leader = await election.leader()
                    process.require(
                        leader is None
                        or leader.token > token
                        or (leader.token, leader.value) == (token, value.encode()),
                        f"{process.name} proclaimed a value with token {token}, but the leader is "
                        f"{leader}",
                    )
                    await asyncio.sleep(self._generator.expovariate(1 / 0.05))

    async def _observe(self, kv: AsyncClient, process: Process) -> None:
        """Observe the election's leaders briefly, and check that fencing tokens never decrease."""
        newest = 0
        async with aclosing(kv.election(NAME).observe()) as leaders:
            with suppress(TimeoutError):
                # Without a timeout, this could wait forever if no candidate is left.
                async with asyncio.timeout(self._generator.choice((0.1, 2.0))):
                    async for leader in leaders:
                        if leader is not None:
                            process.require(
                                leader.token >= newest,
                                f"{leader} was observed after a leader with the newer token "
                                f"{newest}",
                            )
                            newest = leader.token

    async def check(self, kv: AsyncClient) -> None:
        """Check that no leader remains."""
        leader = await kv.election(NAME).leader()
        require(leader is None, f"all candidates have resigned, but {leader} is still leader")
