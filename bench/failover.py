"""Measure the write outage after the leader fails under load.

A client keeps puts in flight, and the leader is killed (or otherwise disabled) at a random time.
The outage is the longest later interval without an acknowledged put. The time to the next response
would be too short, because responses from the old leader may still be in flight.

After each run, the fault is undone and the old leader catches up. Each run uses a new client that
knows all nodes and connects to the leader first.
"""

import asyncio
import random
import time
from collections.abc import Callable, Iterable
from typing import Protocol

from bench.load import Job
from bench.systems import ClientProcess, KvorumSystem, Testbed
from tests.kit.cluster import NodeProcess

IN_FLIGHT = 64
LOAD_SECONDS = 4.0
FAULT_DELAY_SECONDS = (0.7, 1.3)
"""The range of the random delay before the fault, so that it does not align with ticks."""
KEYS = 10_000


class InjectedFault(Protocol):
    """A fault that is injected into the leader and undone before the next run."""

    def inject(self, victim: NodeProcess) -> None:
        """Inject the fault."""

    def undo(self, victim: NodeProcess) -> None:
        """Undo the fault. A process that has exited is restarted separately."""


class Kill:
    """A fault that kills the leader with SIGKILL."""

    def inject(self, victim: NodeProcess) -> None:
        victim.kill()

    def undo(self, victim: NodeProcess) -> None:
        """Do nothing; the process is restarted separately."""


async def measure(
    system: KvorumSystem, runs: int, log: Callable[[str], None], fault: InjectedFault
) -> list[float]:
    """Return the outages of `runs` leader failures, in milliseconds."""
    outages = []
    randomness = random.Random()
    async with Testbed([system]) as testbed:
        await testbed.clients[0].run(Job(operation="fill", keys=KEYS))
        for number in range(1, runs + 1):
            log(f"{system.name}: run {number} of {runs}")
            after_seconds = randomness.uniform(*FAULT_DELAY_SECONDS)
            outages.append(await _measure_outage(system, fault, after_seconds))
            await system.restore()
    return outages


async def _measure_outage(
    system: KvorumSystem, fault: InjectedFault, after_seconds: float
) -> float:
    job = Job(operation="put", in_flight=IN_FLIGHT, seconds=LOAD_SECONDS, keys=KEYS)
    victim = await system.leader()
    client = ClientProcess(system)
    await client.start()
    try:
        # An outage is a gap between responses, so the client must be running before the fault.
        await client.run(Job(operation="put", in_flight=1, seconds=0.1, keys=1))
        load = asyncio.create_task(client.run(job))
        await asyncio.sleep(after_seconds)
        injected_ns = time.monotonic_ns()
        try:
            fault.inject(victim)
            measurement = await load
        finally:
            fault.undo(victim)
    finally:
        await client.end()
    return longest_since(injected_ns, measurement.longest_gaps_ns) / 1e6


def longest_since(moment: int, gaps: Iterable[tuple[int, int]]) -> int:
    """Return the longest of the `gaps`, counting only their parts after `moment`.

    Each gap is a (start, end) pair.

    >>> longest_since(100, [(0, 90), (70, 105), (2000, 2030)])
    30
    """
    lengths = [end - max(begin, moment) for begin, end in gaps if end > moment]
    assert lengths, f"no put was acknowledged after the fault at {moment} ns; gaps: {gaps}"
    return max(lengths)
