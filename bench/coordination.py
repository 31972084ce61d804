"""Compare locks, counters, watches and leases with etcd.

Each row is measured in alternating rounds, as in ``throughput``. Where aetcd's recipe is weak, etcd
is measured twice: with plain aetcd, which shows what a migrating Python program would see, and *by
hand* with the recipe of etcd's Go client (see ``etcd_client``), which shows what the server can do.

Lease renewal runs at a fixed rate, so it is compared by cost instead of by speed.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from statistics import median

from bench.systems import BY_HAND, Stage
from bench.throughput import Cell, Settings, measure_cells


@dataclass(frozen=True, slots=True)
class Row:
    """A workload. `by_hand` is true if the hand-written etcd recipe differs from aetcd's."""

    title: str
    operation: str
    in_flight: int
    by_hand: bool = False


ROWS = (
    Row("puts, one task: a lock takes two", "put", 1),
    Row("locks taken and given back, one task", "lock", 1, by_hand=True),
    Row("the same, 64 tasks and 64 locks", "lock", 64, by_hand=True),
    Row("hand-overs of one lock, 32 clients", "lock/one/each", 32, by_hand=True),
    Row("additions to one counter, 64 clients", "add/atomic/each", 64),
    Row("events to one watch, a put at a time", "watch/1", 1),
    Row("the same, 64 puts in flight", "watch/1", 64),
    Row("events to 100 watches of a client, a put at a time", "watch/100", 1),
    Row("the same, 64 puts in flight", "watch/100", 64),
    Row("events to 100 clients, a put at a time", "watch/100/each", 1),
    Row("10,000 leases kept by one client", "lease/10000", 1, by_hand=True),
)


async def measure(stage: Stage, settings: Settings, log: Callable[[str], None]) -> list[Cell]:
    """Measure every row whose operation starts with one of the operations in `settings`."""
    found: list[Cell] = []
    for row in ROWS:
        if row.operation.startswith(settings.operations):
            clients = [one for one in stage.clients if row.by_hand or one.system.name != BY_HAND]
            found += await measure_cells(clients, settings, row.operation, row.in_flight, log)
    return found


def tables(cells: Sequence[Cell]) -> Iterator[str]:
    """Yield the lines of the tables in docs/develop/benchmarks.md.

    Values are in the order of the systems in the heading. Ratios compare kvorum with each other
    system.
    """
    systems = " / ".join(dict.fromkeys(cell.system for cell in cells))
    speeds, upkeep = [], []
    for row in ROWS:
        of_row = [
            one for one in cells if (one.operation, one.in_flight) == (row.operation, row.in_flight)
        ]
        if of_row and row.operation.startswith("lease/"):
            upkeep.append((row.title, *_upkeep(of_row)))
        elif of_row:
            speeds.append((row.title, *_speeds(of_row)))
    cost = "µs of CPU, servers + client"
    yield from _table((systems, "a second", "ratio", "p50 ms", "p99 ms", cost), speeds)
    yield ""
    yield from _table((systems, "messages/s", "servers, % of a core", "client, %", "lost"), upkeep)


def _table(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> Iterator[str]:
    for fields in (headings, ["---"] * len(headings), *rows):
        yield f"| {' | '.join(fields)} |"


def _speeds(cells: Sequence[Cell]) -> Iterator[str]:
    rates = [cell.spread("per_second") for cell in cells]
    yield " / ".join(f"{one.median:,.0f} ({one.least:,.0f}..{one.most:,.0f})" for one in rates)
    yield " / ".join(f"{rates[0].median / max(one.median, 1):.2f}" for one in rates[1:])
    for name in ("p50_ms", "p99_ms"):
        yield " / ".join(f"{cell.spread(name).median:,.1f}" for cell in cells)
    yield " / ".join(
        f"{cell.spread('servers_cpu_us').median:,.0f} + {cell.spread('client_cpu_us').median:,.0f}"
        for cell in cells
    )


def _upkeep(cells: Sequence[Cell]) -> Iterator[str]:
    yield " / ".join(f"{cell.spread('per_second').median:,.1f}" for cell in cells)
    for name in ("servers_cpu_us", "client_cpu_us"):
        yield " / ".join(f"{_share_of_core(cell, name):.1f}" for cell in cells)
    yield " / ".join(f"{cell.failures:,}" for cell in cells)


def _share_of_core(cell: Cell, name: str) -> float:
    """Return the median CPU use as a percentage of one core."""
    return median(float(getattr(one, name)) * one.per_second / 1e4 for one in cell.rounds)
