"""Tests for the benchmark chart, using synthetic measurements."""

from array import array
from pathlib import Path
from xml.etree import ElementTree

import pytest

from bench import picture, recipes, report
from bench.load import Costs, measurement_of
from bench.machine import Machine
from bench.ratios import Comparison
from kvorum_cli.commands.closed_loop import Samples

NAMESPACE = "{http://www.w3.org/2000/svg}"


def comparison(name: str, *rates: int, against: str = "etcd <3.4>") -> Comparison:
    """Return one round for each of the `rates`, against a baseline of 100 per second."""
    times = (array("q", range(rate)) for rate in (100, *rates))
    baseline, *rounds = (measurement_of(Samples(one, one), Costs(1, 0, 0, 0)) for one in times)
    return Comparison(name, against, tuple(rounds), (baseline,) * len(rates))


RESULTS = [
    comparison("put-16-go", 150, 200, 900),
    comparison("lock-1-go", 10, 50, 60),
    comparison("kubernetes-list", 700, 700, 700),
]
BLOCKING_RESULTS = [
    comparison("failed-try-4", 300, 400, 500, against="ZooKeeper"),
    comparison("failed-try-4", 20, 25, 30, against="Redis"),
    comparison("update-1", 100, 100, 100, against="ZooKeeper"),
    comparison("update-1", 50, 50, 50, against="Redis"),
    comparison("across-1", 700, 700, 700, against=recipes.ONE_PARTITION),
]


def test_chart_shows_the_go_workloads_and_their_mean() -> None:
    chart = ElementTree.fromstring(picture.draw(RESULTS))
    labels = {one.text for one in chart.iter(f"{NAMESPACE}text")}
    assert {"Throughput relative to etcd <3.4>", "2.00", "0.50", "1.00", "200 / 100"} <= labels
    assert "7.00" not in labels


def test_half_and_twice_the_rate_have_equal_bars_in_opposite_directions() -> None:
    _, faster, slower, _ = ElementTree.fromstring(picture.draw(RESULTS)).iter(f"{NAMESPACE}rect")
    assert (faster.get("class"), slower.get("class")) == ("faster", "slower")
    assert faster.get("width") == slower.get("width")
    slower_end = float(slower.get("x")) + float(slower.get("width"))
    assert slower_end == pytest.approx(float(faster.get("x")), abs=0.2)


def test_blocking_chart_has_one_row_per_workload_and_one_panel_per_system() -> None:
    chart = ElementTree.fromstring(picture.draw(BLOCKING_RESULTS))
    labels = {one.text: one for one in chart.iter(f"{NAMESPACE}text")}
    assert {"relative to ZooKeeper", "relative to Redis"} <= labels.keys()
    assert "7.00" not in labels
    assert labels["4.00"].get("y") == labels["0.25"].get("y") == labels["try a held lock"].get("y")
    assert labels["0.25"].get("x") == labels["0.50"].get("x") != labels["4.00"].get("x")


def test_blocking_chart_uses_one_scale_for_all_systems() -> None:
    chart = ElementTree.fromstring(picture.draw(BLOCKING_RESULTS))
    _, four_times, _, a_quarter, _ = chart.iter(f"{NAMESPACE}rect")
    assert four_times.get("width") == a_quarter.get("width")


def test_blocking_mean_covers_only_the_basic_rows_of_each_system() -> None:
    assert list(recipes.mean_lines(BLOCKING_RESULTS)) == [
        "Geometric mean of 1 rows against ZooKeeper: 4.00 (3.00..5.00)",
        "Geometric mean of 1 rows against Redis: 0.25 (0.20..0.30)",
    ]


def test_results_without_a_chart_are_rejected() -> None:
    with pytest.raises(ValueError, match="no rows to draw"):
        picture.draw([comparison("paxos-put-1", 100, against="default")])


def test_saved_results_produce_the_same_chart(tmp_path: Path) -> None:
    machine = Machine("a processor", 2, 8.0, "6.18", "3.11", True, 130.0, 0.2)
    report.write_json(tmp_path / "results.json", machine, ["etcd"], RESULTS)
    assert picture.draw(report.read_comparisons(tmp_path / "results.json")) == picture.draw(RESULTS)
