"""Tests for comparing two systems by running a benchmark on each of them in turn."""

from array import array
from collections import Counter

import pytest

from bench import ratios
from bench.load import Costs, Measurement, measurement_of
from kvorum_cli.commands.closed_loop import Samples


def side(name: str, rates: list[int], order: list[str], failures: int = 0) -> ratios.Run:
    """Return a system that achieves `rates` in successive rounds, and logs them in `order`."""

    async def run() -> Measurement:
        order.append(name)
        times = array("q", range(rates.pop(0)))
        return measurement_of(
            Samples(times, times, Counter(Busy=failures)), Costs(1.0, 0.0, 0.0, 0)
        )

    return run


async def test_ratios_pair_the_measurements_of_each_round_in_alternating_order() -> None:
    order: list[str] = []
    run, baseline = side("a", [20, 90, 40], order), side("b", [10, 30, 40], order)
    comparison = await ratios.compare("put", run, "etcd", baseline, 3)
    assert "".join(order) == "abbaab"
    assert ratios.row(comparison).startswith("| put | etcd | 2.00 (1.00..3.00) | 40 / 30 |")


async def test_several_baselines_share_one_measurement_per_round() -> None:
    order: list[str] = []
    baselines = {"first": side("b", [10, 30], order), "second": side("c", [40, 20], order)}
    first, second = await ratios.compare_all("put", side("a", [20, 90], order), baselines, 2)
    assert "".join(order) == "abccba"
    assert (first.baseline_name, first.ratios) == ("first", [2.0, 3.0])
    assert (second.baseline_name, second.ratios) == ("second", [0.5, 4.5])


async def test_failed_call_aborts_the_comparison() -> None:
    with pytest.raises(AssertionError, match=r"put \(etcd\): 2 calls failed"):
        await ratios.compare("put", side("a", [5], []), "etcd", side("b", [5], [], 2), 1)
