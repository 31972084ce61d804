"""Run every scenario with a few seeds, and test that runs are deterministic."""

import asyncio
from collections.abc import Iterator
from concurrent.futures import Future

import pytest

from kvorum_server.storage.rows import Table
from tests.simulator.__main__ import main
from tests.simulator.clients.process import Process
from tests.simulator.scenarios.process_cluster import run_processes
from tests.simulator.scenarios.registry import SCENARIOS, run_scenario
from tests.simulator.selection import selected
from tests.simulator.simulation import replay_command
from tests.simulator.workers import Outcome, run_one, usable_cores, workers

Outcomes = dict[tuple[str, int], Future[Outcome]]

pytestmark = pytest.mark.timeout(600)


@pytest.fixture(scope="module")
def outcomes(request: pytest.FixtureRequest) -> Iterator[Outcomes]:
    """Start the runs that the selected tests need, by scenario and seed."""
    runs = [(name, 1) for name in selected(request, "scenario")]
    runs += [(name, seed) for name in selected(request, "repeated") for seed in (1, 2)]
    with workers(usable_cores()) as pool:
        yield {
            (name, seed): pool.submit(run_one, seed, scenario=name)
            for name, seed in dict.fromkeys(runs)
        }


def assert_passed(outcomes: Outcomes, scenario: str, seed: int) -> Outcome:
    outcome = outcomes[scenario, seed].result()
    replay = replay_command(seed, scenario=scenario)
    assert not outcome.failure, f"{outcome.details}\nreplay: {replay}"
    return outcome


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_scenario_passes(scenario: str, outcomes: Outcomes) -> None:
    assert_passed(outcomes, scenario, 1)


@pytest.mark.parametrize("repeated", SCENARIOS)
@pytest.mark.rotated
def test_scenario_passes_two_seeds_and_is_not_idle(repeated: str, outcomes: Outcomes) -> None:
    assert sum(assert_passed(outcomes, repeated, seed).operations for seed in (1, 2)) > 20


def test_requests_rejected_for_lack_of_space_for_ids_do_not_count() -> None:
    outcome = run_one(830155, scenario="repeated requests")
    assert not outcome.failure, outcome.details


def test_watch_leaves_follower_that_is_cut_off_before_the_leader_hands_over() -> None:
    outcome = run_one(850295, scenario="one-way cut")
    assert not outcome.failure, outcome.details


def test_run_ends_although_its_last_stale_read_waits_for_a_future_revision() -> None:
    outcome = run_one(860355, scenario="all states unreadable")
    assert not outcome.failure, outcome.details


@pytest.mark.rotated
def test_address_of_node_that_its_peers_reject_leads_to_a_member() -> None:
    outcome = run_one(940335, scenario="accounts")
    assert not outcome.failure, outcome.details


@pytest.mark.rotated
def test_node_that_is_removed_before_it_has_a_replica_does_not_stay_connected() -> None:
    outcome = run_one(2001025, scenario="election")
    assert not outcome.failure, outcome.details


def test_a_seed_gives_the_same_run_twice() -> None:
    first, second = run_scenario("lock", 2), run_scenario("lock", 2)
    assert first.trace.lines == second.trace.lines
    assert first.trace.hash() == second.trace.hash()


def test_keys_are_spread_over_the_partitions_of_a_cluster() -> None:
    async def write(process: Process) -> None:
        async with process.client() as kv:
            await kv.put_many({f"key/{number}": "written" for number in range(30)})
            await asyncio.sleep(1)  # followers apply at the next tick

    setup = run_processes(write, nodes=3, partitions=3, replicas=2)
    sizes = [len(setup.rows(group, Table.CURRENT)) for group in setup.cluster.key_groups]
    assert len(sizes) == 3
    assert sum(sizes) == 30
    assert all(sizes)
    assert all(len(setup.cluster.holders(group)) == 2 for group in setup.cluster.key_groups)


def test_the_command_line_runs_a_scenario(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--scenario", "counting", "--seed", "2", "--trace"]) == 0
    timeline = capsys.readouterr().out
    assert "all workload steps have finished" in timeline
    assert "role=leader" in timeline
