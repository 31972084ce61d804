"""Format benchmark results as tables and JSON.

Saved results always include the machine and the command, which are needed to interpret them.
"""

import dataclasses
import json
import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median

from rich.console import Console
from rich.table import Table

from bench.delivery import Delivery
from bench.failover import Outage
from bench.idle import IdleCpu
from bench.load import Measurement
from bench.machine import Machine
from bench.size import Read, Size
from bench.throughput import OUR_NAME, Cell

console = Console(highlight=False, width=150)


def write_json(
    path: Path, machine: Machine, arguments: Sequence[str], results: Sequence[object]
) -> None:
    """Write the results (dataclasses) together with the command and the machine."""
    document = {
        "command": shlex.join(["python", "-m", "bench", *arguments]),
        "machine": dataclasses.asdict(machine),
        "results": results,
    }
    path.write_text(json.dumps(document, default=_plain, indent=2) + "\n")


def read_cells(path: Path) -> tuple[list[Cell], str]:
    """Return the measurements and machine summary from a file written by `write_json`."""
    document = json.loads(path.read_text())
    cells = [
        Cell(
            one["system"],
            one["operation"],
            one["in_flight"],
            tuple(Measurement(**measured) for measured in one["rounds"]),
        )
        for one in document["results"]
    ]
    return cells, machine_summary(Machine(**document["machine"]))


def _plain(value: object) -> object:
    if isinstance(value, Cell):
        names = (field.name for field in dataclasses.fields(value.rounds[0]))
        spreads = {name: value.spread(name) for name in names if name != "longest_gaps_ns"}
        return {**dataclasses.asdict(value), "spreads": spreads}
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return dataclasses.asdict(value)
    raise TypeError(f"{type(value).__name__} cannot be encoded as JSON")


def machine_summary(machine: Machine) -> str:
    """Describe the machine in one line, for the head of each table and chart."""
    build = "compiled" if machine.is_compiled else "interpreted"
    return (
        f"{machine.processor}, {machine.cores} cores, {machine.memory_gigabytes} GB, Linux "
        f"{machine.kernel}, Python {machine.python}, {build}; fdatasync of 4 KiB "
        f"{machine.sync_us:.0f} us; load before {machine.load}"
    )


def show_cells(cells: Sequence[Cell]) -> None:
    """Print the medians for each operation, concurrency and system."""
    table = Table(
        title="Medians of all rounds. CPU time (us) and the servers' disk writes are per operation"
    )
    for heading in ("operation", "in flight", "system"):
        table.add_column(heading, no_wrap=True)
    for heading in ("per second", "min..max", "ratio", "p50 ms", "p99 ms", "p99.9 ms"):
        table.add_column(heading, justify="right", no_wrap=True)
    for heading in ("servers", "client", "bytes", "failed"):
        table.add_column(heading, justify="right")
    last = {(cell.operation, cell.in_flight): cell for cell in cells}.values()
    for cell, ratio in _with_ratios(cells):
        rate = cell.spread("per_second")
        table.add_row(
            cell.operation,
            str(cell.in_flight),
            cell.system,
            f"{rate.median:,.0f}",
            f"{rate.minimum:,.0f}..{rate.maximum:,.0f}",
            f"{ratio:.2f}" if ratio else "",
            *(f"{cell.spread(name).median:.2f}" for name in ("p50_ms", "p99_ms", "p999_ms")),
            *(f"{cell.spread(f'{who}_cpu_us').median:.1f}" for who in ("servers", "client")),
            f"{cell.spread('written_bytes').median:,.0f}",
            str(cell.failures),
            end_section=cell in last,
        )
    console.print(table)


def _with_ratios(cells: Sequence[Cell]) -> Iterator[tuple[Cell, float]]:
    """Yield each result with kvorum's rate divided by that result's rate (0 for kvorum)."""
    ours = {
        (cell.operation, cell.in_flight): cell.spread("per_second").median
        for cell in cells
        if cell.system == OUR_NAME
    }
    for cell in cells:
        rate = cell.spread("per_second").median
        own = ours.get((cell.operation, cell.in_flight), 0.0)
        yield cell, 0.0 if cell.system == OUR_NAME or not rate else own / rate


def show_outages(outages: Sequence[Outage]) -> None:
    """Print each system's outages, with their median and maximum."""
    for system in dict.fromkeys(outage.system for outage in outages):
        _show_outages(system, [outage for outage in outages if outage.system == system])


def _show_outages(system: str, outages: Sequence[Outage]) -> None:
    found = sorted(outage.milliseconds for outage in outages)
    failures = sum(outage.failures for outage in outages)
    runs = "  ".join(f"{one:.0f}" for one in found)
    console.print(f"{system}, ms without an acknowledged write: {runs}")
    console.print(
        f"median {median(found):.0f} ms, worst {found[-1]:.0f} ms, of {len(found)} runs; "
        f"{failures} puts failed"
    )


def show_disturbed(cells: Sequence[Cell]) -> None:
    """Print one line per kind of background work, relative to the baseline in ``cells[0]``."""
    table = Table(title=f"Puts, {cells[0].in_flight} in flight, during background work; medians")
    table.add_column("condition")
    for heading in ("per second", "min..max", "relative", "p50 ms", "p99 ms", "relative"):
        table.add_column(heading, justify="right")
    baseline_rate, baseline_p99 = (
        cells[0].spread(name).median for name in ("per_second", "p99_ms")
    )
    for cell in cells:
        rate, p99 = cell.spread("per_second"), cell.spread("p99_ms").median
        table.add_row(
            cell.system,
            f"{rate.median:,.0f}",
            f"{rate.minimum:,.0f}..{rate.maximum:,.0f}",
            f"{rate.median / baseline_rate:.2f}",
            f"{cell.spread('p50_ms').median:.1f}",
            f"{p99:.1f}",
            f"{p99 / baseline_p99:.2f}",
        )
    console.print(table)


def show_size(size: Size) -> None:
    """Print one line per measurement."""
    table = Table(title=f"{size.keys:,} keys", show_header=False)
    table.add_column("measurement")
    table.add_column("value", justify="right")
    load, overwrites = size.keys / size.load_seconds, size.overwrites_per_second
    for name, value in (
        ("load", f"{size.load_seconds:.1f} s, {load:,.0f} per second"),
        ("memory after loading, MB per node", _list(size.resident_megabytes)),
        ("stop after SIGTERM", f"{size.stop_seconds:.2f} s"),
        ("restart after SIGTERM", f"{size.restart_seconds:.2f} s"),
        ("restart after kill -9", f"{size.restart_after_kill_seconds:.2f} s"),
        ("memory after restart, MB per node", _list(size.resident_after_restart_megabytes)),
        ("overwrites of one key", f"{size.overwrites:,}, {overwrites:,.0f} per second"),
        ("read of that key", _read(size.read_overwritten)),
        ("read of another key", _read(size.read_other)),
        ("peak memory, MB per node", _list(size.resident_peak_megabytes)),
    ):
        table.add_row(name, value)
    console.print(table)


def _list(values: Sequence[float]) -> str:
    return "  ".join(f"{value:.0f}" for value in values)


def _read(read: Read) -> str:
    return f"{read.elapsed_us:.1f} us, of which servers' CPU {read.servers_us:.1f}"


def show_deliveries(deliveries: Sequence[Delivery]) -> None:
    """Print one line per number of watches."""
    table = Table(title="Watches of all keys on one node, under put load")
    for heading in ("watches", "puts/s", "server CPU us per put", "delivered MB"):
        table.add_column(heading, justify="right")
    for heading in ("response p50 ms", "event p50 ms", "event p99 ms"):
        table.add_column(heading, justify="right")
    for one in deliveries:
        table.add_row(
            f"{one.watches:,}",
            f"{one.per_second:,.0f}",
            f"{one.servers_cpu_us:.1f}",
            f"{one.delivered_megabytes:,.0f}",
            f"{one.response_p50_ms:.1f}",
            f"{one.event_p50_ms:.1f}",
            f"{one.event_p99_ms:.1f}",
        )
    console.print(table)


def show_idle(clusters: Sequence[IdleCpu]) -> None:
    """Print one line per cluster."""
    for cluster in clusters:
        text = "  ".join(f"{share:.1f}" for share in cluster.shares)
        console.print(f"{cluster.partitions:>3} partitions, idle; % of a core per node: {text}")
