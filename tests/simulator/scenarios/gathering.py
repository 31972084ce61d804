"""A scenario that tests ``kv.party``, the client library's group membership API.

The member list must include the clients that have joined, and not those that left or crashed.
"""

import asyncio
from contextlib import aclosing

from kvorum._client import AsyncClient
from tests.simulator.checks.checkers import require
from tests.simulator.clients.process import Process
from tests.simulator.scenarios.run import ScenarioRun

TTL = 1.0
NAME = "garden"


class Gathering:
    """A scenario in which clients join and leave a membership group (``kv.party``)."""

    def __init__(self, run: ScenarioRun) -> None:
        self._generator = run.generator

    async def act(self, kv: AsyncClient, process: Process) -> None:
        """Join the membership group, check its member list, wait briefly and leave."""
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
        """Check that the membership group is empty after all clients have exited."""
        members = await kv.party(NAME).members()
        require(members == (), f"all members have left, but the party still lists {members}")
