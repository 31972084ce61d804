"""A party scenario: present members are listed, and those that left or crashed are not."""

import asyncio
from contextlib import aclosing

from kvorum._client import AsyncClient
from tests.simulator.checks.checkers import require
from tests.simulator.clients.process import Process
from tests.simulator.scenarios.run import ScenarioRun

TTL = 1.0
NAME = "garden"


class Gathering:
    """The party scenario."""

    def __init__(self, run: ScenarioRun) -> None:
        self._generator = run.generator

    async def act(self, kv: AsyncClient, process: Process) -> None:
        """Join the party, check its members, wait and leave."""
        party = kv.party(NAME, ttl=TTL)
        async with party.join(process.name) as presence:
            token = presence.token
            tokens = [member.token for member in await party.members()]
            process.require(
                tokens == sorted(set(tokens)), f"the members are not sorted by token: {tokens}"
            )
            contender = presence._contender
            is_here = contender is not None and contender.is_held and contender.token == token
            process.require(
                token in tokens or not is_here,
                f"the member with token {token} is missing from {tokens}",
            )
            async with aclosing(party.observe()) as states:
                async for _ in states:
                    break
            await asyncio.sleep(self._generator.expovariate(1 / 0.1))

    async def check(self, kv: AsyncClient) -> None:
        """Check that no member remains."""
        members = await kv.party(NAME).members()
        require(members == (), f"all members have left, but the party still lists {members}")
