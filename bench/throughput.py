"""Measure operations per second, latency and CPU time.

Each combination of operation and concurrency is measured in several rounds. The systems alternate
so that machine noise affects all equally. Results are medians with their minimum and maximum.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, fields
from statistics import median

from bench.load import KEY_COUNT, Job, Measurement
from bench.systems import ClientProcess, Testbed, supports

OUR_NAME = "kvorum"


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """The operations, concurrency levels and durations to measure."""

    operations: tuple[str, ...]
    in_flight: tuple[int, ...]
    rounds: int
    seconds: float
    warm_up_seconds: float
    keys: int = KEY_COUNT

    def job(self, operation: str, in_flight: int, servers: tuple[int, ...]) -> Job:
        """Return the job for one round. `servers` are the PIDs whose CPU time is measured."""
        return Job(
            operation=operation,
            in_flight=in_flight,
            seconds=self.seconds,
            warm_up_seconds=self.warm_up_seconds,
            keys=self.keys,
            servers=servers,
        )


@dataclass(frozen=True, slots=True)
class Spread:
    """The median, minimum and maximum of a metric across rounds."""

    median: float
    minimum: float
    maximum: float


@dataclass(frozen=True, slots=True)
class Cell:
    """The measurements of one system for one operation and concurrency level, by round."""

    system: str
    operation: str
    in_flight: int
    rounds: tuple[Measurement, ...]

    def spread(self, name: str) -> Spread:
        """Return the median, minimum and maximum of the Measurement field `name`."""
        assert name in {field.name for field in fields(Measurement)}, name
        values = [float(getattr(measurement, name)) for measurement in self.rounds]
        return Spread(median(values), min(values), max(values))

    @property
    def failures(self) -> int:
        """The number of failed calls in all rounds."""
        return sum(measurement.failures for measurement in self.rounds)


async def measure(testbed: Testbed, settings: Settings, log: Callable[[str], None]) -> list[Cell]:
    """Write the keys to every system, then measure every operation and concurrency level."""
    for client in testbed.clients:
        if supports(client.system, "fill"):
            log(f"{client.system.name}: writing {settings.keys:,} keys")
            await client.run(Job(operation="fill", keys=settings.keys))
    return [
        cell
        for operation in settings.operations
        for in_flight in settings.in_flight
        for cell in await measure_cells(testbed.clients, settings, operation, in_flight, log)
    ]


async def measure_cells(
    clients: Sequence[ClientProcess],
    settings: Settings,
    operation: str,
    in_flight: int,
    log: Callable[[str], None],
) -> list[Cell]:
    """Measure `operation` on each client whose system supports it."""
    supported = {c.system.name: c for c in clients if supports(c.system, operation)}
    return await measure_alternately(supported, settings, operation, in_flight, log)


async def measure_alternately(
    clients: Mapping[str, ClientProcess],
    settings: Settings,
    operation: str,
    in_flight: int,
    log: Callable[[str], None],
) -> list[Cell]:
    """Run the same load on each client in alternation, and return each client's results."""
    measured: dict[str, list[Measurement]] = {name: [] for name in clients}
    for number in range(1, settings.rounds + 1):
        for name, client in clients.items():
            log(f"{name}: {operation}, {in_flight} in flight, round {number}/{settings.rounds}")
            job = settings.job(operation, in_flight, client.system.processes)
            measured[name].append(await client.run(job))
    return [Cell(name, operation, in_flight, tuple(all_)) for name, all_ in measured.items()]
