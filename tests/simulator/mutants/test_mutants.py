"""Mutation tests, which verify that the simulator detects deliberately introduced bugs.

Each mutant in ``mutants.py`` must be detected within a few seeds of its fault profile. Control runs
use the same profiles without a mutant, to show that the mutant causes the failure.
"""

from collections.abc import Iterator
from concurrent.futures import Future, ProcessPoolExecutor

import pytest

from tests.simulator.__main__ import main
from tests.simulator.mutants.mutants import MUTANTS, SEEDS_MAX, Mutant
from tests.simulator.profiles import PROFILES, profile
from tests.simulator.scenarios.registry import SCENARIOS
from tests.simulator.selection import selected
from tests.simulator.simulation import replay_command
from tests.simulator.workers import (
    MutantSearch,
    Outcome,
    run_one,
    search_mutant,
    usable_cores,
    workers,
)

CONTROL_SEEDS = (1,)

BROKEN = [pytest.param(each, id=each.name) for each in MUTANTS]

CONTROL_RUNS = [
    pytest.param(control, id=" ".join(control).strip())
    for control in sorted(
        {(each.__name__, "") for each in PROFILES}
        | {(each.profile.__name__, each.scenario) for each in MUTANTS if each.scenario}
    )
]
"""The (fault profile, scenario) pairs to run without a mutant. These runs must pass."""

pytestmark = pytest.mark.timeout(600)


@pytest.fixture(scope="module")
def pool() -> Iterator[ProcessPoolExecutor]:
    with workers(usable_cores()) as pool:
        yield pool


@pytest.fixture(scope="module")
def searches(
    pool: ProcessPoolExecutor, request: pytest.FixtureRequest
) -> dict[str, Future[MutantSearch]]:
    """Start the searches for all selected mutants concurrently."""
    return {
        each.name: pool.submit(search_mutant, each.name, tuple(each.seeds()), each.profile.__name__)
        for each in selected(request, "broken")
    }


@pytest.fixture(scope="module")
def controls(
    pool: ProcessPoolExecutor, request: pytest.FixtureRequest
) -> dict[tuple[str, str], list[Future[Outcome]]]:
    """Start the simulations without a mutant that the selected tests need.

    Return their futures by (fault profile name, scenario).
    """
    return {
        (name, scenario): [
            pool.submit(run_one, seed, name, scenario=scenario) for seed in CONTROL_SEEDS
        ]
        for name, scenario in selected(request, "profile_name")
    }


@pytest.mark.parametrize("profile_name", CONTROL_RUNS)
@pytest.mark.rotated
def test_profile_without_mutant_passes(
    profile_name: tuple[str, str], controls: dict[tuple[str, str], list[Future[Outcome]]]
) -> None:
    name, scenario = profile_name
    for future in controls[profile_name]:
        outcome = future.result()
        replay = replay_command(outcome.seed, scenario=scenario, profile=name)
        assert not outcome.failure, f"{outcome.details}\nreplay: {replay}"


@pytest.mark.parametrize("broken", BROKEN)
@pytest.mark.rotated
def test_mutant_is_detected(broken: Mutant, searches: dict[str, Future[MutantSearch]]) -> None:
    found = searches[broken.name].result()
    assert found.seed is not None, (
        found.failure
        or f"{broken.name} was not detected in {SEEDS_MAX} seeds of {broken.profile.__name__}"
    )
    print(f"{broken.name}: seed {found.seed}, {found.seconds:.1f} s: {found.failure}")


def test_cli_with_mutant_prints_timeline(capsys: pytest.CaptureFixture[str]) -> None:
    """The patch must also be undone after the run."""
    name = "leader_counts_itself_before_sync"
    assert main(["--mutant", name, "--seed", "1", "--trace"]) == 1
    output = capsys.readouterr().out
    assert "before they are durable" in output
    assert "peer connected peer=n2" in output
    assert f"replay: python -m tests.simulator --mutant {name} --seed 1 --trace" in output
    assert main(["--profile", "power_losses", "--seed", "1"]) == 0


def test_every_mutant_has_valid_metadata() -> None:
    assert len({each.name for each in MUTANTS}) == len(MUTANTS)
    for each in MUTANTS:
        assert each.description.endswith("."), f"{each.name} needs a sentence as its docstring"
        assert each.seen_in
        assert profile(each.profile.__name__).__name__ == each.profile.__name__
        assert not each.scenario or each.scenario in SCENARIOS
        assert sorted(each.seeds()) == list(range(1, SEEDS_MAX + 1))
