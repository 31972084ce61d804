"""Compare locks, watches and leases with etcd.

The systems are measured in alternating rounds. For locks and leases, etcd is measured twice: with
the Python client aetcd, and with the more efficient recipes of etcd's Go client (see
``etcd_client``), which show what the server can do.

Lease renewal runs at a fixed rate, so it is compared by cost instead of by speed.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from statistics import median

from bench.systems import GO_RECIPES, Testbed
from bench.throughput import Cell, Settings, measure_cells


@dataclass(frozen=True, slots=True)
class Row:
    """A workload. If `has_go_recipe`, etcd is also measured with the recipe of its Go client."""

    title: str
    operation: str
    in_flight: int
    has_go_recipe: bool = False


ROWS = (
    Row("put, one task", "put", 1),
    Row("lock acquire and release, one task", "lock", 1, has_go_recipe=True),
    Row("lock acquire and release, 64 tasks and 64 locks", "lock", 64, has_go_recipe=True),
    Row("handoff of one lock, 32 clients", "lock/one/each", 32, has_go_recipe=True),
    Row("events to one watch, 1 put in flight", "watch/1", 1),
    Row("events to one watch, 64 puts in flight", "watch/1", 64),
    Row("events to 100 watches of one client, 1 put in flight", "watch/100", 1),
    Row("events to 100 watches of one client, 64 puts in flight", "watch/100", 64),
    Row("events to 100 clients, 1 put in flight", "watch/100/each", 1),
    Row("10,000 leases kept alive by one client", "lease/10000", 1, has_go_recipe=True),
)


async def measure(testbed: Testbed, settings: Settings, log: Callable[[str], None]) -> list[Cell]:
    """Run the benchmarks in `ROWS` whose operation name has a prefix in `settings.operations`."""
    found: list[Cell] = []
    for row in ROWS:
        if row.operation.startswith(settings.operations):
            clients = [
                one for one in testbed.clients if row.has_go_recipe or one.system.name != GO_RECIPES
            ]
            found += await measure_cells(clients, settings, row.operation, row.in_flight, log)
    return found


def tables(cells: Sequence[Cell]) -> Iterator[str]:
    """Yield the lines of the tables in docs/develop/benchmarks.md.

    Values are in the order of the systems in the heading. Ratios compare kvorum with each other
    system.
    """
    systems = " / ".join(dict.fromkeys(cell.system for cell in cells))
    speeds, renewals = [], []
    for row in ROWS:
        row_cells = [
            one for one in cells if (one.operation, one.in_flight) == (row.operation, row.in_flight)
        ]
        if row_cells and row.operation.startswith("lease/"):
            renewals.append((row.title, *_renewal_costs(row_cells)))
        elif row_cells:
            speeds.append((row.title, *_speeds(row_cells)))
    cost = "CPU µs, servers + client"
    yield from _table((systems, "per second", "ratio", "p50 ms", "p99 ms", cost), speeds)
    yield ""
    yield from _table(
        (systems, "messages/s", "servers, % of a core", "client, % of a core", "leases expired"),
        renewals,
    )


def _table(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> Iterator[str]:
    for fields in (headings, ["---"] * len(headings), *rows):
        yield f"| {' | '.join(fields)} |"


def _speeds(cells: Sequence[Cell]) -> Iterator[str]:
    rates = [cell.spread("per_second") for cell in cells]
    yield " / ".join(f"{one.median:,.0f} ({one.minimum:,.0f}..{one.maximum:,.0f})" for one in rates)
    yield " / ".join(f"{rates[0].median / max(one.median, 1):.2f}" for one in rates[1:])
    for name in ("p50_ms", "p99_ms"):
        yield " / ".join(f"{cell.spread(name).median:,.1f}" for cell in cells)
    yield " / ".join(
        f"{cell.spread('servers_cpu_us').median:,.0f} + {cell.spread('client_cpu_us').median:,.0f}"
        for cell in cells
    )


def _renewal_costs(cells: Sequence[Cell]) -> Iterator[str]:
    yield " / ".join(f"{cell.spread('per_second').median:,.1f}" for cell in cells)
    for name in ("servers_cpu_us", "client_cpu_us"):
        yield " / ".join(f"{_share_of_core(cell, name):.1f}" for cell in cells)
    yield " / ".join(f"{cell.failures:,}" for cell in cells)


def _share_of_core(cell: Cell, name: str) -> float:
    """Return the median CPU use as a percentage of one core."""
    return median(float(getattr(one, name)) * one.per_second / 1e4 for one in cell.rounds)
