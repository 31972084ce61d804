"""Fixed seeds of the archive model."""

import pytest

from tests.archive_model.mutants import MUTANTS
from tests.archive_model.scenario import check_scenario, check_seed


@pytest.mark.parametrize("seed", [*range(8), 80005, 80017, 80032, 94050, 95063])
@pytest.mark.rotated(after=1)
def test_restores_and_reverts_match_the_model(seed):
    check_seed(seed)


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
@pytest.mark.rotated(after=1)
def test_model_detects_mutant(mutant, monkeypatch):
    mutant.plant(monkeypatch)
    with pytest.raises(AssertionError, match=mutant.violation):
        check_scenario(mutant.scenario, mutant.seed)
