"""Tests of the consensus cores in isolation, with random histories and mutants."""

import pytest

from kvorum_server.consensus import PROTOCOLS
from tests.simulator.cores.__main__ import main
from tests.simulator.cores.mutants import MUTANTS, SEEDS_MAX, CoreMutant
from tests.simulator.cores.run import failures, run_cores

BATCHES = [range(first, first + 50) for first in range(1, 151, 50)]

REGRESSION_SEEDS = [("raft", 900848), ("raft", 7250195), ("paxos", 944274), ("paxos", 808324)]
"""Seeds that once failed, each for a different reason."""

pytestmark = pytest.mark.timeout(600)


@pytest.mark.parametrize("seeds", BATCHES, ids=lambda seeds: f"{seeds[0]}-{seeds[-1]}")
@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_random_histories_violate_no_invariant(protocol: str, seeds: range) -> None:
    assert not failures(protocol, seeds), f"python -m tests.simulator.cores --protocol {protocol}"


@pytest.mark.parametrize(("protocol", "seed"), REGRESSION_SEEDS)
def test_regression_seed_passes(protocol: str, seed: int) -> None:
    assert not run_cores(seed, protocol).failure


@pytest.mark.parametrize("broken", MUTANTS, ids=lambda broken: broken.name)
def test_core_mutant_is_detected(broken: CoreMutant) -> None:
    caught = broken.search()
    assert caught is not None, f"{broken.name} was not detected in {SEEDS_MAX} seeds"
    print(f"{broken.name}: seed {caught}")
    control = run_cores(caught, broken.protocol, broken.profile)
    assert not control.failure, "the history also fails without the mutant"


def test_a_seed_gives_the_same_history_twice() -> None:
    first, second = run_cores(7, "raft"), run_cores(7, "raft")
    assert first.trace == second.trace
    assert first.trace != run_cores(8, "raft").trace


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_histories_are_not_idle(protocol: str) -> None:
    """Histories must contain elections, commits, reads and membership changes to be useful."""
    reports = [run_cores(seed, protocol) for seed in range(1, 21)]
    assert sum(report.leaders for report in reports) > 60
    assert sum(report.committed for report in reports) > 300
    assert sum(report.reads for report in reports) > 30
    assert sum(report.changes for report in reports) > 30


def test_cli_prints_history_trace(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--protocol", "raft", "--seed", "1"]) == 0
    assert "leader of" in capsys.readouterr().out
    assert main(["--mutant", "forget_the_vote", "--seeds", "20"]) == 1
    assert "--mutant forget_the_vote --seed" in capsys.readouterr().out
