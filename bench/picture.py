"""``python -m bench.picture``: draw the saved results of the benchmark ``etcd`` or ``recipes``."""

import argparse
from collections.abc import Sequence
from pathlib import Path
from statistics import geometric_mean, median

from bench import recipes, report
from bench.chart import HEADING_OFFSET, MARGIN, ROW_HEIGHT, WIDTH, Scale, document, text
from bench.ratios import Comparison

GO_TITLES = {
    "prefix": "read 5 keys by prefix",
    "list": "paged list of all keys",
    "count": "repeated count of all keys",
    "mixed": "get during a list",
    "update": "watched compare-and-swap",
    "lock": "lock and unlock",
    "keepalive": "lease keep-alive",
}
BLOCKING_TITLES = {
    "lock": "free lock",
    "contended": "contended lock",
    "failed-try": "try a held lock",
    "counter": "add to a counter",
    "transfer": "transaction on 2 keys",
    "queue": "job in a queue",
    "update": "lock, get, fenced put",
}
LEGEND = (
    "Bars are medians of {rounds} rounds, and lines show their range. Above 1, kvorum is faster."
)


def draw(comparisons: Sequence[Comparison]) -> str:
    """Return the SVG chart for `comparisons`. Raise ValueError if they have no rows to draw."""
    if rows := [one for one in comparisons if one.name.endswith("-go")]:
        return _draw_go(rows)
    systems = {baseline.NAME for baseline in recipes.BASELINES.values()}
    if rows := [one for one in comparisons if one.baseline_name in systems]:
        return _draw_blocking(rows)
    raise ValueError("the results have no rows to draw; use those of the benchmark etcd or recipes")


def _draw_go(rows: Sequence[Comparison]) -> str:
    """Draw one bar for each workload of the Go client, and one for their mean."""
    top = 104
    bottom = top + (len(rows) + 1) * ROW_HEIGHT
    in_flight_x = 270
    ratio_x = 690
    scale = Scale(300, 640, _all_ratios(rows))

    y = top - HEADING_OFFSET
    elements = [
        text(MARGIN, y, "workload", style="pale"),
        text(in_flight_x, y, "in flight", "end", "pale"),
        text(ratio_x, y, "ratio", "end", "pale"),
        text(WIDTH - MARGIN, y, "kvorum / etcd, per s", "end", "pale"),
        *scale.grid(top, bottom),
    ]
    for number, one in enumerate(rows):
        y = top + (number + 0.5) * ROW_HEIGHT
        operation, in_flight, _ = one.name.split("-")
        elements += [
            text(MARGIN, y, GO_TITLES.get(operation, operation)),
            text(in_flight_x, y, in_flight, "end"),
            *scale.bar_with_range(y, one.ratios),
            text(ratio_x, y, f"{median(one.ratios):.2f}", "end"),
            text(WIDTH - MARGIN, y, one.medians("per_second"), "end", "pale"),
        ]
    mean = geometric_mean(median(one.ratios) for one in rows)
    y = bottom - ROW_HEIGHT / 2
    elements += [
        text(MARGIN, y, "geometric mean", style="bold"),
        scale.bar(y, mean),
        text(ratio_x, y, f"{mean:.2f}", "end", "bold"),
    ]
    title = f"Throughput relative to {rows[0].baseline_name}"
    subtitle = "etcd's Go client, three nodes. " + LEGEND.format(rounds=len(rows[0].rounds))
    return document(title, [subtitle], elements, bottom)


def _draw_blocking(rows: Sequence[Comparison]) -> str:
    """Draw one row for each workload, and one panel for each baseline. All have the same scale."""
    workloads = {one.name: one for one in rows}
    baselines = list(dict.fromkeys(one.baseline_name for one in rows))
    top = 140
    bottom = top + len(workloads) * ROW_HEIGHT
    heading_y = top - HEADING_OFFSET
    name_y = heading_y - 22
    processes_x = 186
    rate_x = 244
    panel_width = (WIDTH - MARGIN - rate_x) / len(baselines)

    elements = [
        text(MARGIN, heading_y, "workload", style="pale"),
        text(processes_x, heading_y, "processes", "end", "pale"),
        text(rate_x, name_y, "kvorum", "end", "bold"),
        text(rate_x, heading_y, "per s", "end", "pale"),
    ]
    y_of = {name: top + (number + 0.5) * ROW_HEIGHT for number, name in enumerate(workloads)}
    for name, one in workloads.items():
        operation, _, processes = name.rpartition("-")
        rate = median(measurement.per_second for measurement in one.rounds)
        elements += [
            text(MARGIN, y_of[name], BLOCKING_TITLES.get(operation, operation)),
            text(processes_x, y_of[name], processes, "end"),
            text(rate_x, y_of[name], f"{rate:,.0f}", "end", "pale"),
        ]
    for number, baseline in enumerate(baselines):
        left = rate_x + number * panel_width
        ratio_x = left + 54
        scale = Scale(ratio_x + 8, left + panel_width, _all_ratios(rows))
        elements.append(text(left + 28, name_y, f"relative to {baseline}", style="bold"))
        elements += scale.grid(top, bottom)
        for one in rows:
            if one.baseline_name == baseline:
                elements.append(text(ratio_x, y_of[one.name], f"{median(one.ratios):.2f}", "end"))
                elements += scale.bar_with_range(y_of[one.name], one.ratios)
    subtitles = [
        "Every system has three servers on one machine, and replicates a write before it responds.",
        LEGEND.format(rounds=len(rows[0].rounds)),
    ]
    return document("Throughput of blocking Python clients", subtitles, elements, bottom)


def _all_ratios(rows: Sequence[Comparison]) -> list[float]:
    return [ratio for one in rows for ratio in one.ratios]


def main() -> None:
    """Write the chart that the command line requests."""
    parser = argparse.ArgumentParser(prog="python -m bench.picture")
    parser.add_argument("results", type=Path, help="a file that --json wrote")
    parser.add_argument("chart", type=Path, help="the SVG file to write")
    options = parser.parse_args()
    try:
        chart = draw(report.read_comparisons(options.results))
    except (OSError, ValueError) as error:
        parser.error(str(error))
    options.chart.write_text(chart, encoding="utf-8")


if __name__ == "__main__":
    main()
