"""Draw the results of ``throughput`` as two SVG charts for docs/develop/benchmarks.md.

    python -m bench.picture FILE DIRECTORY    draw the results saved with ``--json``

* *throughput.svg*: operations per second, with one bar per system and one panel per operation. Each
  panel has its own scale, because reads would dwarf the rest. A thin line shows the range of the
  rounds.
* *latencies.svg*: p50 and p99 of puts and gets by concurrency, on a logarithmic scale.

Each system keeps its colour across charts. The charts have their own background and follow the
viewer's light or dark colour scheme.
"""

import math
import sys
from collections.abc import Iterator, Sequence
from itertools import islice, pairwise, product
from pathlib import Path

from bench import report
from bench.svg import line, text
from bench.throughput import OUR_NAME, Cell

WIDTH, MARGIN, HEAD_HEIGHT = 960, 28, 86
PANEL_WIDTH = (WIDTH - 3 * MARGIN) / 2
TITLE_HEIGHT, PANEL_GAP = 24, 24
BAR_HEIGHT, BAR_STEP, NAMES_WIDTH, VALUE_WIDTH = 14, 21, 96, 52
CHART_HEIGHT, SCALE_WIDTH, LABELS_WIDTH, LABEL_STEP = 220, 38, 88, 13
USUAL_IN_FLIGHT = 256
LATENCY_CHARTS_MAX = 2
"""The maximum number of operation types, such as put and get, that get latency charts.

Further types are omitted, because their charts look similar.
"""
STEPS = (1, 2, 5)
"""The ticks of a logarithmic scale within one power of ten."""

SYSTEMS = {
    OUR_NAME: ("#0072b2", "#56b4e9"),
    "etcd": ("#c2410c", "#ff8f4d"),
    "etcd by h2load": ("#b98300", "#f2c14e"),
    "redis": ("#a8427f", "#e79cc8"),
}
"""Each system's colour in the light and the dark scheme."""
BACKGROUND, TEXT, PALE, GRID = (
    ("#ffffff", "#12161c"),
    ("#1f2430", "#e6e9ee"),
    ("#667080", "#98a2b0"),
    ("#e1e4ea", "#2d343f"),
)


def save(directory: Path, cells: Sequence[Cell], subtitle: str) -> None:
    """Write both charts, with `subtitle` as their subtitle."""
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "throughput.svg").write_text(draw_bars(cells, subtitle), encoding="utf-8")
    (directory / "latencies.svg").write_text(draw_curves(cells, subtitle), encoding="utf-8")


def draw_bars(cells: Sequence[Cell], subtitle: str) -> str:
    """Draw throughput bars for 1 call in flight, and for 256 or else the largest number."""
    counts = {cell.in_flight for cell in cells}
    many = USUAL_IN_FLIGHT if USUAL_IN_FLIGHT in counts else max(counts)
    operations = dict.fromkeys(cell.operation for cell in cells)
    parts: list[str] = []
    tops = [float(HEAD_HEIGHT)] * 2
    for in_flight, operation in product(sorted(counts & {1, many}), operations):
        shown = [one for one in cells if (one.operation, one.in_flight) == (operation, in_flight)]
        column = tops.index(min(tops))
        parts += _bars(
            f"{operation}, {in_flight} in flight", shown, _column_x(column), tops[column]
        )
        tops[column] += TITLE_HEIGHT + len(shown) * BAR_STEP + PANEL_GAP
    return _picture("Operations per second", subtitle, max(tops), parts)


def draw_curves(cells: Sequence[Cell], subtitle: str) -> str:
    """Draw a p50 and a p99 panel for each operation."""
    parts: list[str] = []
    top = float(HEAD_HEIGHT)
    for operation in islice(dict.fromkeys(cell.operation for cell in cells), LATENCY_CHARTS_MAX):
        shown = [cell for cell in cells if cell.operation == operation]
        values = [cell.spread(name).median for cell in shown for name in ("p50_ms", "p99_ms")]
        ticks = ticks_of(min(values), max(values))
        for column, name in enumerate(("p50", "p99")):
            left = _column_x(column)
            parts.append(text(left, top, f"{operation}, {name} in ms", size=13, weight=600))
            parts += _curves(shown, f"{name}_ms", ticks, left, top + TITLE_HEIGHT / 2)
        top += TITLE_HEIGHT + CHART_HEIGHT + 2 * PANEL_GAP
    return _picture("Latency by number of calls in flight", subtitle, top, parts)


def _column_x(column: int) -> float:
    return MARGIN + column * (PANEL_WIDTH + MARGIN)


def _picture(title: str, subtitle: str, height: float, parts: Sequence[str]) -> str:
    size = f'width="{WIDTH}" height="{height:.0f}" viewBox="0 0 {WIDTH} {height:.0f}"'
    return "\n".join(
        (
            f'<svg xmlns="http://www.w3.org/2000/svg" {size} '
            'font-family="Inter, Helvetica, Arial, sans-serif">',
            f"<style>{_style(0)}@media (prefers-color-scheme: dark){{{_style(1)}}}</style>",
            f'<rect class="paper" width="{WIDTH}" height="{height:.0f}" rx="8"/>',
            text(MARGIN, 36, title, size=20, weight=700),
            text(MARGIN, 56, subtitle, pale=True),
            *parts,
            "</svg>\n",
        )
    )


def _style(scheme: int) -> str:
    """Return the CSS for the light (0) or dark (1) scheme. ``color`` is for the grid lines."""
    rules = [
        f"svg{{color:{GRID[scheme]}}}.paper{{fill:{BACKGROUND[scheme]}}}",
        f"text{{fill:{TEXT[scheme]};font-size:11px}}.pale{{fill:{PALE[scheme]}}}",
        f".range{{stroke:{TEXT[scheme]};stroke-width:1.2}}",
    ]
    for number, colours in enumerate(SYSTEMS.values()):
        rules.append(f".s{number}{{fill:{colours[scheme]};stroke:{colours[scheme]}}}")
    return "".join(rules)


def _class(system: str) -> str:
    return f"s{list(SYSTEMS).index(system)}"


# --- Bars ---


def _bars(title: str, cells: Sequence[Cell], left: float, top: float) -> Iterator[str]:
    yield text(left, top, title, size=13, weight=600)
    rates = [cell.spread("per_second") for cell in cells]
    bar_space = PANEL_WIDTH - NAMES_WIDTH - VALUE_WIDTH
    scale = bar_space / max((rate.maximum for rate in rates), default=1)
    start = left + NAMES_WIDTH
    for number, (cell, rate) in enumerate(zip(cells, rates, strict=True)):
        y = top + TITLE_HEIGHT / 2 + number * BAR_STEP
        middle, weight = y + BAR_HEIGHT / 2, 600 if number == 0 else 400
        yield text(start - 8, middle + 4, cell.system, anchor="end", weight=weight)
        yield (
            f'<rect class="{_class(cell.system)}" stroke="none" x="{start:.1f}" y="{y:.1f}" '
            f'width="{max(rate.median * scale, 1):.1f}" height="{BAR_HEIGHT}" rx="2"/>'
        )
        end = start + rate.maximum * scale
        if rate.minimum < rate.maximum:
            begin = start + rate.minimum * scale
            yield f'<path class="range" d="M{begin:.1f} {middle:.1f}H{end:.1f}"/>'
        yield text(end + 7, middle + 4, f"{rate.median:,.0f}", weight=weight)


# --- Curves ---


def ticks_of(minimum: float, maximum: float) -> list[float]:
    """Return the round tick values that enclose `minimum` and `maximum`.

    >>> ticks_of(0.7, 12)
    [0.5, 1.0, 2.0, 5.0, 10.0, 20.0]
    """
    powers = range(math.floor(math.log10(minimum)) - 1, math.ceil(math.log10(maximum)) + 2)
    steps = [step * 10.0**power for power in powers for step in STEPS]
    below = max(step for step in steps if step <= minimum)
    above = min(step for step in steps if step >= maximum and step > below)
    return [float(f"{step:g}") for step in steps if below <= step <= above]


def spread_labels(positions: Sequence[float], step: float) -> list[float]:
    """Move label positions down as needed to keep them `step` apart, preserving their order.

    >>> spread_labels([10, 0, 12], 5)
    [10, 0, 15]
    """
    moved = list(positions)
    order = sorted(range(len(positions)), key=positions.__getitem__)
    for above, below in pairwise(order):
        moved[below] = max(moved[below], moved[above] + step)
    return moved


def _curves(
    cells: Sequence[Cell], name: str, ticks: Sequence[float], left: float, top: float
) -> Iterator[str]:
    """Draw one line per system, by increasing concurrency."""
    counts = sorted({cell.in_flight for cell in cells})
    begin, end = left + SCALE_WIDTH, left + PANEL_WIDTH - LABELS_WIDTH
    bottom = top + CHART_HEIGHT

    def x(in_flight: int) -> float:
        return begin + 8 + counts.index(in_flight) / max(len(counts) - 1, 1) * (end - begin - 16)

    def y(value: float) -> float:
        return bottom - math.log(value / ticks[0]) / math.log(ticks[-1] / ticks[0]) * CHART_HEIGHT

    for tick in ticks:
        yield line(begin, y(tick), end, y(tick), "currentColor")
        yield text(begin - 6, y(tick) + 4, f"{tick:,g}", anchor="end", pale=True)
    for count in counts:
        yield text(x(count), bottom + 16, f"{count:,}", anchor="middle", pale=True)
    ends = {}
    for system in reversed(dict.fromkeys(cell.system for cell in cells)):
        points = [
            (x(cell.in_flight), y(cell.spread(name).median))
            for cell in cells
            if cell.system == system
        ]
        path = "L".join(f"{across:.1f} {down:.1f}" for across, down in points)
        width = 3 if system == OUR_NAME else 1.6
        yield (
            f'<path class="{_class(system)}" d="M{path}" '
            f'style="fill:none;stroke-width:{width};stroke-linejoin:round"/>'
        )
        yield from (
            f'<circle class="{_class(system)}" cx="{across:.1f}" cy="{down:.1f}" r="2.5"/>'
            for across, down in points
        )
        ends[system] = points[-1][1]
    for system, label_y in zip(ends, spread_labels(list(ends.values()), LABEL_STEP), strict=True):
        weight = 600 if system == OUR_NAME else 400
        yield f'<circle class="{_class(system)}" cx="{end + 8:.1f}" cy="{label_y:.1f}" r="3.5"/>'
        yield text(end + 15, label_y + 4, system, weight=weight)


if __name__ == "__main__":
    save(Path(sys.argv[2]), *report.read_cells(Path(sys.argv[1])))
