"""Two-phase and three-phase commit under many interleavings of messages, crashes and clocks."""

import pytest

from tests.unit.server.kv.commit_mutants import MUTANTS, Mutant
from tests.unit.server.kv.commit_simulation import CommitSimulation

SEEDS = 100
CANARY_SEEDS = 600


@pytest.mark.parametrize("three_phases", [False, True], ids=["2pc", "3pc"])
def test_all_groups_agree(three_phases: bool) -> None:
    reported = set()
    for seed in range(SEEDS):
        simulation = CommitSimulation(seed, three_phases=three_phases)
        simulation.run()
        reported |= {client.reported_outcome for client in simulation.clients}
    assert reported == {None, False, True}, "every outcome must occur"


@pytest.mark.parametrize(
    ("mutant", "three_phases", "first_seed"),
    MUTANTS,
    ids=[f"{mutant.__name__}-{'3pc' if three else '2pc'}" for mutant, three, _ in MUTANTS],
)
@pytest.mark.interpreted
def test_mutant_is_detected(
    mutant: Mutant, three_phases: bool, first_seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    mutant(monkeypatch)

    def run_until_it_fails() -> None:
        for seed in range(first_seed, first_seed + CANARY_SEEDS):
            CommitSimulation(seed, three_phases=three_phases).run()

    with pytest.raises(AssertionError):
        run_until_it_fails()
