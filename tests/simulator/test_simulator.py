"""Tests of whole clusters under faults with fixed seeds, and of their determinism."""

import os
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import Future
from pathlib import Path

import pytest

from tests.simulator.__main__ import main
from tests.simulator.options import draw_options
from tests.simulator.profiles import changing_replicas, paxos, retained_log
from tests.simulator.scenarios.registry import run_scenario
from tests.simulator.selection import selected
from tests.simulator.simulation import Simulation, replay_command, report_on, run_seed
from tests.simulator.workers import Outcome, run_one, usable_cores, workers

pytestmark = pytest.mark.timeout(600)

REGRESSION_SEEDS = {
    "busy_changes": (831983,),
    "general_swarm": (821211, 821971, 840851),
    "moving_partitions": (841233,),
    "paxos": (822582, 950522, 950746, 961062, 7700902),
    "regional_network": (960173,),
    "scarce_space+paxos": (830518, 830948, 871310),
    "slow_commit_points": (810143,),
}
FIXED_SEEDS = {"general_swarm": range(1, 21), "paxos": range(21, 31)}
LONGEST_SEEDS = {1, 2, 3, 6, 7, 10, 11, 17, 19, 20, 22, 23, 24, 30}
SEEDS = [
    pytest.param(
        (seed, profile), marks=[pytest.mark.slow, pytest.mark.rotated] * (seed in LONGEST_SEEDS)
    )
    for profile, seeds in FIXED_SEEDS.items()
    for seed in seeds
] + [
    pytest.param((seed, profile), marks=[pytest.mark.slow, pytest.mark.rotated])
    for profile, seeds in REGRESSION_SEEDS.items()
    for seed in seeds
]


@pytest.fixture(scope="module")
def outcomes(request: pytest.FixtureRequest) -> Iterator[dict[tuple[int, str], Future[Outcome]]]:
    """Start the runs of all selected seeds on all CPU cores."""
    with workers(usable_cores()) as pool:
        yield {run: pool.submit(run_one, *run) for run in selected(request, "run")}


@pytest.mark.parametrize("run", SEEDS, ids=lambda run: f"{run[0]}-{run[1]}")
def test_fixed_seed_violates_no_invariant(
    run: tuple[int, str], outcomes: dict[tuple[int, str], Future[Outcome]]
) -> None:
    outcome = outcomes[run].result()
    replay = replay_command(run[0], profile=run[1])
    assert not outcome.failure, f"{outcome.details}\nreplay: {replay}"


@pytest.mark.slow
def test_a_seed_gives_the_same_run_twice() -> None:
    first, second = run_seed(11), run_seed(11)
    assert first.trace.lines == second.trace.lines
    assert first.trace.hash() == second.trace.hash()
    assert first.trace.hash() != run_seed(3).trace.hash()


@pytest.mark.parametrize(
    "seed", [13, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (4, 6, 11, 20))]
)
@pytest.mark.rotated(after=2)
def test_grpc_seed_violates_no_invariant(seed: int) -> None:
    report = run_scenario("grpc", seed)
    assert not report.failure, f"{report.details}\nreplay: {replay_command(seed, scenario='grpc')}"
    assert report.operations > 10


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments", [("--seed", "7"), ("--scenario", "grpc", "--seed", "6")], ids=["library", "grpc"]
)
@pytest.mark.rotated(after=1)
def test_a_seed_gives_the_same_run_in_every_process(arguments: tuple[str, ...]) -> None:
    """A run must not depend on set order or hash randomization."""

    def run(hash_seed: str) -> str:
        done = subprocess.run(
            [sys.executable, "-m", "tests.simulator", *arguments],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            cwd=Path(__file__).parents[2],
            capture_output=True,
            text=True,
            check=True,
        )
        return done.stdout.splitlines()[0]

    first = run("1")
    assert "hash" in first
    assert first == run("2")


@pytest.mark.slow
def test_timeline_shows_starts_leaders_and_convergence(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--seed", "3", "--trace"]) == 0
    timeline = capsys.readouterr().out
    assert "start, boot 1" in timeline
    assert "role=leader" in timeline
    assert "converged" in timeline


def test_report_of_an_exception_group_names_the_inner_exceptions() -> None:
    def fail() -> None:
        inner = ExceptionGroup("inner", [ValueError("first"), ValueError("first")])
        raise ExceptionGroup("outer", [inner, TypeError("second")])

    report = report_on(1, Simulation(1, draw_options(1)), fail)
    assert report.failure == "ValueError: first; TypeError: second"


@pytest.mark.slow
def test_changing_the_number_of_replicas_violates_no_invariant() -> None:
    for report in (
        run_seed(1, profile=changing_replicas),  # its first nodes are in one zone
        run_scenario("counting", 5, profile=changing_replicas),  # several partitions
    ):
        assert not report.failure, report.details
        assert report.facts["operator: replicas"]


@pytest.mark.slow
@pytest.mark.parametrize("protocol", [lambda options: options, paxos], ids=["raft", "paxos"])
@pytest.mark.rotated(after=1)
def test_catching_up_from_the_disk_violates_no_invariant(protocol) -> None:
    report = run_seed(1, profile=lambda options: protocol(retained_log(options)))
    assert not report.failure, report.details
    assert report.facts["log segments read for followers"]
