"""Two-phase and three-phase commit under many interleavings of messages, crashes and clocks."""

import pytest

from tests.unit.server.kv.commit_mistakes import MUTANTS, Mistake
from tests.unit.server.kv.commit_theatre import Theatre

SEEDS = 100
CANARY_SEEDS = 600


@pytest.mark.parametrize("three_phases", [False, True], ids=["2pc", "3pc"])
def test_all_groups_agree(three_phases: bool) -> None:
    told = set()
    for seed in range(SEEDS):
        theatre = Theatre(seed, three_phases=three_phases)
        theatre.run()
        told |= {client.told for client in theatre.clients}
    assert told == {None, False, True}, "every outcome must occur"


@pytest.mark.parametrize(
    ("mistake", "three_phases", "first_seed"),
    MUTANTS,
    ids=[f"{mistake.__name__}-{'3pc' if three else '2pc'}" for mistake, three, _ in MUTANTS],
)
@pytest.mark.interpreted
def test_mutant_is_detected(
    mistake: Mistake, three_phases: bool, first_seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    mistake(monkeypatch)

    def run_until_it_fails() -> None:
        for seed in range(first_seed, first_seed + CANARY_SEEDS):
            Theatre(seed, three_phases=three_phases).run()

    with pytest.raises(AssertionError):
        run_until_it_fails()
