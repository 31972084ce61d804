"""Can the simulator fail? Clusters are broken on purpose, and it has to notice.

``mutants.py`` has the mistakes. Each must be noticed within a few seeds of its own profile; a
simulator that lets one of them live is blind in that eye, whatever else it reports. The control
comes first: under the same profiles the product as it is keeps every promise, so what is noticed
is the mistake and not the weather.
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
from tests.simulator.workers import Hunt, Outcome, hunt, run_one, usable_cores, workers

CONTROL_SEEDS = (1,)

BROKEN = [pytest.param(each, id=each.name) for each in MUTANTS]

WEATHER = [
    pytest.param(place, id=" ".join(place).strip())
    for place in sorted(
        {(each.__name__, "") for each in PROFILES}
        | {(each.profile.__name__, each.scenario) for each in MUTANTS if each.scenario}
    )
]
"""Every profile, and what is played under it."""

pytestmark = pytest.mark.timeout(600)


@pytest.fixture(scope="module")
def pool() -> Iterator[ProcessPoolExecutor]:
    with workers(usable_cores()) as pool:
        yield pool


@pytest.fixture(scope="module")
def hunts(pool: ProcessPoolExecutor, request: pytest.FixtureRequest) -> dict[str, Future[Hunt]]:
    """All hunts that this session has selected, under way at once."""
    return {
        each.name: pool.submit(hunt, each.name, tuple(each.seeds()), each.profile.__name__)
        for each in selected(request, "broken")
    }


@pytest.fixture(scope="module")
def controls(
    pool: ProcessPoolExecutor, request: pytest.FixtureRequest
) -> dict[tuple[str, str], list[Future[Outcome]]]:
    """The runs in every selected weather, without a mistake."""
    return {
        (name, scenario): [
            pool.submit(run_one, seed, name, scenario=scenario) for seed in CONTROL_SEEDS
        ]
        for name, scenario in selected(request, "weather")
    }


@pytest.mark.parametrize("weather", WEATHER)
def test_the_weather_alone_breaks_nothing(
    weather: tuple[str, str], controls: dict[tuple[str, str], list[Future[Outcome]]]
) -> None:
    name, scenario = weather
    for future in controls[weather]:
        outcome = future.result()
        replay = replay_command(outcome.seed, scenario=scenario, profile=name)
        assert not outcome.failure, f"{outcome.details}\nreplay: {replay}"


@pytest.mark.parametrize("broken", BROKEN)
def test_the_simulator_notices(broken: Mutant, hunts: dict[str, Future[Hunt]]) -> None:
    found = hunts[broken.name].result()
    assert found.seed is not None, (
        f"{broken.name} went unnoticed through {SEEDS_MAX} seeds of {broken.profile.__name__}"
    )
    print(f"{broken.name}: seed {found.seed}, {found.seconds:.1f} s: {found.failure}")


def test_a_mutant_tells_its_story(capsys: pytest.CaptureFixture[str]) -> None:
    """The command line shows a mistake with its timeline, and that it is gone afterwards."""
    name = "leader_counts_itself_before_sync"
    assert main(["--mutant", name, "--seed", "1", "--trace"]) == 1
    story = capsys.readouterr().out
    assert "before they are durable" in story
    assert "peer connected peer=n2" in story
    assert f"replay: python -m tests.simulator --mutant {name} --seed 1 --trace" in story
    assert main(["--profile", "power_losses", "--seed", "1"]) == 0


def test_every_mutant_says_what_it_is() -> None:
    assert len({each.name for each in MUTANTS}) == len(MUTANTS)
    for each in MUTANTS:
        assert each.mistake.endswith("."), f"{each.name} needs a sentence as its docstring"
        assert each.seen_in
        assert profile(each.profile.__name__).__name__ == each.profile.__name__
        assert not each.scenario or each.scenario in SCENARIOS
        assert 1 <= each.hint <= SEEDS_MAX
