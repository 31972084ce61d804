"""Tests for the benchmark charts and tables, using synthetic measurements."""

from pathlib import Path
from xml.etree import ElementTree

import pytest

from bench import picture, report
from bench.load import Measurement
from bench.machine import Machine
from bench.throughput import Cell

NAMESPACE = "{http://www.w3.org/2000/svg}"


def cell(system: str, operation: str, in_flight: int, per_second: float) -> Cell:
    """Return a benchmark result with three measurements whose rates are close to `per_second`."""
    rounds = tuple(
        Measurement(
            operations=1000,
            failures=0,
            seconds=1,
            per_second=per_second * factor,
            p50_ms=1000 * in_flight / per_second,
            p99_ms=2000 * in_flight / per_second,
            p999_ms=3000 * in_flight / per_second,
            servers_cpu_us=20,
            client_cpu_us=10,
            written_bytes=900,
            longest_gaps_ns=(),
        )
        for factor in (0.9, 1, 1.2)
    )
    return Cell(system, operation, in_flight, rounds)


CELLS = [
    cell(system, operation, in_flight, 1000 * number)
    for operation in ("put", "get", "cas")
    for in_flight in (1, 256)
    for number, system in enumerate(picture.SYSTEMS, 1)
]


def text_labels(svg: str) -> list[str]:
    """Parse `svg`, which must be valid XML, and return its text elements."""
    return [str(one.text) for one in ElementTree.fromstring(svg).iter(f"{NAMESPACE}text")]


def test_bar_chart_shows_every_system_and_its_median() -> None:
    found = text_labels(picture.draw_bars(CELLS, "a machine"))
    assert {"a machine", "put, 1 in flight", "get, 1 in flight", "cas, 256 in flight"} <= set(found)
    for number, system in enumerate(picture.SYSTEMS, 1):
        assert found.count(system) == 6
        assert found.count(f"{1000 * number:,}") == 6


def test_latency_curves_cover_put_and_get() -> None:
    found = text_labels(picture.draw_curves(CELLS, "a machine"))
    assert {"put, p50 in ms", "put, p99 in ms", "get, p50 in ms", "get, p99 in ms"} <= set(found)
    assert found.count("redis") == 4


def test_labels_do_not_overlap() -> None:
    positions = picture.spread_labels([50, 50, 40, 51, 90], 13)
    assert positions == [53, 66, 40, 79, 92]


@pytest.mark.parametrize("in_flight", [1, 1024])
def test_charts_can_be_drawn_from_single_cell(in_flight: int, tmp_path: Path) -> None:
    picture.save(tmp_path / "new", [cell("kvorum", "put", in_flight, 500)], "a < b")
    for name in ("throughput.svg", "latencies.svg"):
        assert "a < b" in text_labels((tmp_path / "new" / name).read_text())


def test_saved_results_produce_same_chart(tmp_path: Path) -> None:
    machine = Machine("a processor", 2, 8.0, "6.18", "3.11", True, 130.0, 0.2)
    report.write_json(tmp_path / "figures.json", machine, ["--rounds", "3"], CELLS)
    cells, subtitle = report.read_cells(tmp_path / "figures.json")
    assert subtitle == report.machine_summary(machine)
    assert picture.draw_bars(cells, subtitle) == picture.draw_bars(CELLS, subtitle)


def test_table_shows_ratio_to_kvorum() -> None:
    with report.console.capture() as capture:
        report.show_cells([cell("kvorum", "put", 1, 900), cell("etcd", "put", 1, 300)])
    ours, theirs = (line.split("│") for line in capture.get().splitlines() if "│ put" in line)
    assert (ours[3].strip(), ours[6].strip()) == ("kvorum", "")
    assert (theirs[3].strip(), theirs[6].strip()) == ("etcd", "3.00")


def test_disturbed_runs_are_compared_with_quiet_run() -> None:
    with report.console.capture() as capture:
        report.show_disturbed([cell("quiet", "put", 1, 900), cell("loud", "put", 1, 450)])
    (loud,) = (line.split("│") for line in capture.get().splitlines() if "│ loud" in line)
    assert (loud[4].strip(), loud[7].strip()) == ("0.50", "2.00")
