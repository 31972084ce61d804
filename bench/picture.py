"""Draw the chart of the README from the saved results of ``python -m bench etcd``.

    python -m bench.picture RESULTS.json CHART.svg

The scale is logarithmic, so half and twice etcd's throughput have bars of the same length. The
chart follows the viewer's light or dark colour scheme.
"""

import math
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import geometric_mean, median
from xml.sax.saxutils import escape

from bench import report
from bench.ratios import Comparison

WIDTH, MARGIN, TOP, ROW_HEIGHT, BAR_HEIGHT = 860, 24, 104, 26, 16
IN_FLIGHT_X, SCALE_LEFT, SCALE_RIGHT, RATIO_X = 270, 300, 640, 690

TITLES = {
    "prefix": "read 5 keys by prefix",
    "list": "paged list of all keys",
    "count": "repeated count of all keys",
    "mixed": "get during a list",
    "update": "watched compare-and-swap",
    "lock": "lock and unlock",
    "keepalive": "lease keep-alive",
}
STYLE = """
svg{--paper:#fff;--text:#1f2430;--pale:#667080;--grid:#e1e4ea;--faster:#3d9bd6;--slower:#ee8a4e}
@media (prefers-color-scheme:dark){
svg{--paper:#12161c;--text:#e6e9ee;--pale:#98a2b0;--grid:#2d343f;--faster:#1f78b4;--slower:#c2590c}}
text{fill:var(--text);font:13px Helvetica,Arial,sans-serif}.pale{fill:var(--pale)}
.title{font-size:18px}.title,.bold{font-weight:700}.paper{fill:var(--paper)}
.faster{fill:var(--faster)}.slower{fill:var(--slower)}
.grid{stroke:var(--grid)}.range{stroke:var(--text)}
"""


def draw(comparisons: Sequence[Comparison]) -> str:
    """Return an SVG chart with one bar for each workload of the Go client."""
    rows = [one for one in comparisons if one.name.endswith("-go")]
    bottom = TOP + len(rows) * ROW_HEIGHT
    size = WIDTH, bottom + ROW_HEIGHT + MARGIN
    exponents = [math.log2(ratio) for one in rows for ratio in one.ratios]
    low, high = min(-1, math.floor(min(exponents))), max(1, math.ceil(max(exponents)))

    def x_of(ratio: float) -> float:
        return SCALE_LEFT + (math.log2(ratio) - low) / (high - low) * (SCALE_RIGHT - SCALE_LEFT)

    def bar(y: float, ratio: float) -> str:
        left, right = sorted((x_of(1), x_of(ratio)))
        return (
            f'<rect class="{"faster" if ratio >= 1 else "slower"}" x="{left:.1f}" '
            f'y="{y - BAR_HEIGHT / 2}" width="{right - left:.1f}" height="{BAR_HEIGHT}"/>'
        )

    parts = list(_headings(rows[0]))
    for tick in (2.0**exponent for exponent in range(low, high + 1)):
        parts.append(_text(x_of(tick), TOP - 14, f"{tick:g}", "middle", "pale"))
        parts.append(_line(x_of(tick), TOP, x_of(tick), bottom + ROW_HEIGHT, "grid"))
    for number, one in enumerate(rows):
        y = TOP + (number + 0.5) * ROW_HEIGHT
        operation, in_flight, _ = one.name.split("-")
        parts += (
            _text(MARGIN, y, TITLES.get(operation, operation)),
            _text(IN_FLIGHT_X, y, in_flight, "end"),
            bar(y, median(one.ratios)),
            _line(x_of(min(one.ratios)), y, x_of(max(one.ratios)), y, "range"),
            _text(RATIO_X, y, f"{median(one.ratios):.2f}", "end"),
            _text(WIDTH - MARGIN, y, one.medians("per_second"), "end", "pale"),
        )
    mean, y = geometric_mean(median(one.ratios) for one in rows), bottom + ROW_HEIGHT / 2
    parts += (
        _text(MARGIN, y, "geometric mean", style="bold"),
        bar(y, mean),
        _text(RATIO_X, y, f"{mean:.2f}", "end", "bold"),
        _line(x_of(1), TOP, x_of(1), bottom + ROW_HEIGHT, "range"),
    )
    dimensions = 'width="{0}" height="{1}" viewBox="0 0 {0} {1}"'.format(*size)
    return "\n".join(
        (
            f'<svg xmlns="http://www.w3.org/2000/svg" {dimensions}><style>{STYLE}</style>',
            '<rect class="paper" width="100%" height="100%" rx="8"/>',
            *parts,
            "</svg>\n",
        )
    )


def _headings(first: Comparison) -> Iterator[str]:
    yield _text(MARGIN, 30, f"Throughput relative to {first.baseline_name}", style="title")
    subtitle = (
        f"etcd's Go client, three nodes. Bars are medians of {len(first.rounds)} rounds, and lines "
        "show their range. Above 1, kvorum is faster."
    )
    yield _text(MARGIN, 54, subtitle, style="pale")
    yield _text(MARGIN, TOP - 14, "workload", style="pale")
    for x, label in (IN_FLIGHT_X, "in flight"), (RATIO_X, "ratio"):
        yield _text(x, TOP - 14, label, "end", "pale")
    yield _text(WIDTH - MARGIN, TOP - 14, "kvorum / etcd, per s", "end", "pale")


def _line(x1: float, y1: float, x2: float, y2: float, style: str) -> str:
    return f'<line class="{style}" x1="{x1:.1f}" y1="{y1:.1f}" x2="{x2:.1f}" y2="{y2:.1f}"/>'


def _text(x: float, y: float, label: str, anchor: str = "start", style: str = "") -> str:
    """Return a text element that is vertically centred on `y`."""
    position = f'x="{x:.1f}" y="{y + 4.5:.1f}" text-anchor="{anchor}"'
    return f'<text class="{style}" {position}>{escape(label)}</text>'


if __name__ == "__main__":
    results, chart = map(Path, sys.argv[1:])
    chart.write_text(draw(report.read_comparisons(results)), encoding="utf-8")
