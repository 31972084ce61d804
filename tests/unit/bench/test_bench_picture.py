"""Tests for the benchmark chart, using synthetic measurements."""

from array import array
from pathlib import Path
from xml.etree import ElementTree

import pytest

from bench import picture, report
from bench.load import Costs, measurement_of
from bench.machine import Machine
from bench.ratios import Comparison
from kvorum_cli.commands.closed_loop import Samples

NAMESPACE = "{http://www.w3.org/2000/svg}"


def comparison(name: str, *rates: int) -> Comparison:
    """Return one round for each of the `rates`, against a baseline of 100 per second."""
    times = (array("q", range(rate)) for rate in (100, *rates))
    baseline, *rounds = (measurement_of(Samples(one, one), Costs(1, 0, 0, 0)) for one in times)
    return Comparison(name, "etcd <3.4>", tuple(rounds), (baseline,) * len(rates))


RESULTS = [
    comparison("put-16-go", 150, 200, 900),
    comparison("lock-1-go", 10, 50, 60),
    comparison("kubernetes-list", 700, 700, 700),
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


def test_saved_results_produce_the_same_chart(tmp_path: Path) -> None:
    machine = Machine("a processor", 2, 8.0, "6.18", "3.11", True, 130.0, 0.2)
    report.write_json(tmp_path / "results.json", machine, ["etcd"], RESULTS)
    assert picture.draw(report.read_comparisons(tmp_path / "results.json")) == picture.draw(RESULTS)
