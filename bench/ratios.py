"""Compare the throughput of a system with its baselines in alternating rounds.

Each round measures all systems back to back and yields one ratio per baseline, so slow changes in
the speed of the machine cancel out. The order is reversed in every second round.
"""

import sys
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from statistics import geometric_mean, median

from bench.load import Job, Measurement

Run = Callable[[], Awaitable[Measurement]]

EMPTY_ROUNDS_MAX = 20
OTHER_REVISION = "baseline"
"""The name of the baseline that ``--baseline`` selects."""


@dataclass(frozen=True, slots=True)
class Row:
    """One workload. Rows with the same `setup` run on the same two clusters."""

    name: str
    operation: str
    in_flight: int
    setup: str


def select(patterns: Sequence[str], rows: Sequence[Row]) -> list[Row]:
    """Return the `rows` whose name contains all hyphen-separated words of any of the `patterns`.

    Raise ValueError for a pattern that matches no row.

    >>> rows = [Row(name, "", 1, "") for name in ("put-1-go", "put-16-go", "get-1-go")]
    >>> [row.name for row in select(["put-1", "get"], rows)]
    ['put-1-go', 'get-1-go']
    """
    selected: set[Row] = set()
    for pattern in patterns:
        matches = {row for row in rows if set(pattern.split("-")) <= set(row.name.split("-"))}
        if not matches:
            names = ", ".join(row.name for row in rows)
            raise ValueError(f"no row matches {pattern!r}; the rows are {names}")
        selected |= matches
    return [row for row in rows if row in selected]


@dataclass(frozen=True, slots=True)
class Settings:
    """The number and duration of the rounds, and the number of keys."""

    rounds: int
    seconds: float
    keys: int

    @property
    def warm_up_seconds(self) -> float:
        """How long a workload runs before it is measured."""
        return min(1.0, self.seconds / 4)

    def job(self, row: Row, servers: tuple[int, ...]) -> Job:
        """Return the job for one round. `servers` are the PIDs whose CPU time is measured."""
        return Job(
            operation=row.operation,
            in_flight=row.in_flight,
            seconds=self.seconds,
            warm_up_seconds=self.warm_up_seconds,
            keys=self.keys,
            servers=servers,
        )


@dataclass(frozen=True, slots=True)
class Comparison:
    """The measurements of one workload on a system and on its baseline, by round."""

    name: str
    baseline_name: str
    rounds: tuple[Measurement, ...]
    baseline_rounds: tuple[Measurement, ...]

    @property
    def ratios(self) -> list[float]:
        """The throughput of the system divided by that of the baseline, by round."""
        pairs = zip(self.rounds, self.baseline_rounds, strict=True)
        return [one.per_second / baseline.per_second for one, baseline in pairs]

    def medians(self, metric: str, digits: int = 0) -> str:
        """Format the medians of the Measurement field `metric` as "system / baseline"."""
        return " / ".join(
            f"{median(getattr(one, metric) for one in rounds):,.{digits}f}"
            for rounds in (self.rounds, self.baseline_rounds)
        )


async def _measure(label: str, run: Run) -> Measurement:
    """Call `run`, and retry it if the round ended before its first call."""
    result = await run()
    for _ in range(EMPTY_ROUNDS_MAX):
        if result.operations or result.failures:
            break
        print(f"{label}: no call completed; repeating the round", file=sys.stderr)
        result = await run()
    return result


async def compare(
    name: str, run: Run, baseline_name: str, run_baseline: Run, rounds: int
) -> Comparison:
    """Call `compare_all` with one baseline."""
    (comparison,) = await compare_all(name, run, {baseline_name: run_baseline}, rounds)
    return comparison


async def compare_all(
    name: str, run: Run, baselines: Mapping[str, Run], rounds: int
) -> list[Comparison]:
    """Call `run` and each of the `baselines` once per round, and return one result per baseline.

    Raise AssertionError if any call failed.
    """
    measured: list[Measurement] = []
    by_baseline: dict[str, list[Measurement]] = {baseline: [] for baseline in baselines}
    sides = [(name, run, measured)]
    for baseline, run_baseline in baselines.items():
        sides.append((f"{name} ({baseline})", run_baseline, by_baseline[baseline]))
    for _ in range(rounds):
        for label, side, results in sides:
            result = await _measure(label, side)
            assert not result.failures, f"{label}: {result.failures} calls failed"
            assert result.operations, f"{label}: no call completed; increase --seconds"
            results.append(result)
        sides.reverse()
    return [
        Comparison(name, baseline, tuple(measured), tuple(results))
        for baseline, results in by_baseline.items()
    ]


def row(comparison: Comparison) -> str:
    """Format one comparison as a row of `table`."""
    ratios = comparison.ratios
    cells = (
        comparison.name,
        comparison.baseline_name,
        f"{median(ratios):.2f} ({min(ratios):.2f}..{max(ratios):.2f})",
        comparison.medians("per_second"),
        comparison.medians("p99_ms", 1),
        comparison.medians("servers_cpu_us"),
        comparison.medians("client_cpu_us"),
    )
    return f"| {' | '.join(cells)} |"


def mean(comparisons: Sequence[Comparison]) -> str:
    """Format the geometric mean of the median ratios, with its range by round."""
    rows = [one.ratios for one in comparisons]
    rounds = [geometric_mean(one) for one in zip(*rows, strict=True)]
    return f"{geometric_mean(map(median, rows)):.2f} ({min(rounds):.2f}..{max(rounds):.2f})"


def table(comparisons: Sequence[Comparison]) -> Iterator[str]:
    """Yield the lines of a Markdown table."""
    yield "| workload | baseline | ratio | per second | p99 ms | server CPU µs | client CPU µs |"
    yield "|---|---|---|---|---|---|---|"
    yield from map(row, comparisons)
