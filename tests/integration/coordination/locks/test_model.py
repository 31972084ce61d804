"""Fixed seeds of the lock model and of its mutants."""

import pytest

from tests.lock_model.clusters import Clusters
from tests.lock_model.harness import KINDS
from tests.lock_model.mutants import MUTANTS
from tests.lock_model.program import Program
from tests.lock_model.scripts.execution import Script
from tests.lock_model.violation import Violation


@pytest.fixture(scope="module")
def clusters():
    with Clusters() as started:
        yield started


@pytest.mark.parametrize("seed", range(3 * 2 * len(KINDS)))
@pytest.mark.rotated(after=len(KINDS))
def test_generated_program_matches_the_model(clusters, seed):
    clusters.check(Program, seed)


@pytest.mark.parametrize("seed", range(30))
@pytest.mark.rotated(after=5)
def test_generated_script_follows_the_rules(clusters, seed):
    clusters.check(Script, seed)


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
@pytest.mark.rotated(after=3)
def test_model_detects_mutant(clusters, monkeypatch, mutant):
    mutant.plant(monkeypatch)
    with pytest.raises(Violation, match=mutant.violation):
        clusters.check(mutant.kind, mutant.seed)
