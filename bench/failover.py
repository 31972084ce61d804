"""Measure the write outage after the leader fails under load.

A client keeps puts in flight, and the leader is killed (or otherwise disabled) at a random time.
The outage is the longest later interval without an acknowledged put. The time to the next response
would be too short, because responses from the old leader may still be in flight.

After each run, the fault is undone and the old leader catches up. Each run uses a new client that
knows all nodes and connects to the leader first.
"""

import asyncio
import random
import signal
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Protocol

from bench.load import Job
from bench.systems import ClientProcess, SameNodes, Stage, System

IN_FLIGHT = 64
LOAD_SECONDS = 8.0
STRIKE_AFTER_SECONDS = (0.7, 1.3)
"""The range of the random delay before the fault, so that it does not align with ticks."""
KEYS = 10_000


@dataclass(frozen=True, slots=True)
class Outage:
    """The result of one run: the outage, the number of failed puts and the put rate."""

    system: str
    milliseconds: float
    failures: int
    per_second: float


class Victim(Protocol):
    """A server process."""

    name: str

    @property
    def running(self) -> bool:
        """Whether the process is running."""

    def signal(self, number: signal.Signals, /) -> None:
        """Send a signal."""

    def kill(self) -> None:
        """Send SIGKILL and wait for the process to exit."""


class Mortal(System, Protocol):
    """A system whose leader can be made to fail."""

    async def leader(self) -> Victim:
        """Return the leader's process."""

    async def whole_again(self) -> None:
        """Restart stopped nodes and wait until all have caught up."""


class Blow(Protocol):
    """A fault that is injected into the leader and undone before the next run."""

    def strike(self, victim: Victim) -> None:
        """Inject the fault."""

    def undo(self, victim: Victim) -> None:
        """Undo the fault. A process that has exited is restarted separately."""


class Kill:
    """kill -9."""

    def strike(self, victim: Victim) -> None:
        victim.kill()

    def undo(self, victim: Victim) -> None:
        """Do nothing; the process is restarted separately."""


async def measure(
    system: Mortal, runs: int, log: Callable[[str], None], blow: Blow, client: str = ""
) -> list[Outage]:
    """Measure `runs` leader failures. `client` selects a non-default client."""
    witness = SameNodes(client or system.name, system)
    outages: list[Outage] = []
    randomness = random.Random()
    async with Stage([system]) as stage:
        await stage.clients[0].run(Job(operation="fill", keys=KEYS))
        for number in range(1, runs + 1):
            log(f"{system.name}: run {number} of {runs}")
            after_seconds = randomness.uniform(*STRIKE_AFTER_SECONDS)
            outages.append(await _strike(system, witness, blow, after_seconds))
            await system.whole_again()
    return outages


async def _strike(system: Mortal, witness: System, blow: Blow, after_seconds: float) -> Outage:
    job = Job(operation="put", in_flight=IN_FLIGHT, seconds=LOAD_SECONDS, keys=KEYS)
    victim = await system.leader()
    client = ClientProcess(witness)
    await client.start()
    load = asyncio.create_task(client.run(job))
    try:
        await asyncio.sleep(after_seconds)
        struck_ns = time.monotonic_ns()
        try:
            blow.strike(victim)
            measurement = await load
        finally:
            blow.undo(victim)
    finally:
        await client.end()
    return Outage(
        system=witness.name,
        milliseconds=longest_since(struck_ns, measurement.silences_ns) / 1e6,
        failures=measurement.failures,
        per_second=measurement.per_second,
    )


def longest_since(moment: int, silences: Iterable[tuple[int, int]]) -> int:
    """Return the longest of the `silences`, counting only their parts after `moment`.

    In the example, only 5 of the second interval count, and the gap before the third is not a
    silence.

    >>> longest_since(100, [(0, 90), (70, 105), (2000, 2030)])
    30
    """
    lengths = [end - max(begin, moment) for begin, end in silences if end > moment]
    assert lengths, f"nothing was acknowledged after {moment}: {silences}"
    return max(lengths)
