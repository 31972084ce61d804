"""Fixed seeds of the lock model, of its mutants, and of the comparison with earlier releases."""

import pytest

from kvorum.testing import Cluster
from tests.lock_model.comparison.releases import VERSIONS, Comparison, released_clients
from tests.lock_model.harness import KINDS, PATIENCE
from tests.lock_model.mutants import MUTANTS, let_child_own
from tests.lock_model.program import Program
from tests.lock_model.violation import Violation


@pytest.fixture(scope="module")
def own_cluster():
    with Cluster(1, partitions=2) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def operator(own_cluster):
    with own_cluster.client(timeout=PATIENCE) as client:
        yield client


@pytest.fixture(scope="module")
def comparison(own_cluster, operator):
    with released_clients(own_cluster) as workers:
        yield Comparison(own_cluster, operator, workers)


@pytest.mark.parametrize("seed", range(3 * 2 * len(KINDS)))
@pytest.mark.rotated(after=2 * len(KINDS))
def test_generated_program_matches_the_model(own_cluster, operator, seed):
    Program(own_cluster, operator, seed).check()


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_model_detects_mutant(own_cluster, operator, monkeypatch, mutant):
    mutant.plant(monkeypatch)
    with pytest.raises(Violation, match=mutant.violation):
        Program(own_cluster, operator, mutant.seed).check()


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("seed", [20, 23, 24, 27, 28, 21, 22, 25, 26, 29, 35])
@pytest.mark.rotated(after=5 * len(VERSIONS))
def test_generated_script_has_the_results_of_a_release(comparison, seed, version):
    comparison.check(version, seed)


@pytest.mark.parametrize("seed", [102, 113])
def test_block_in_a_moving_generator_has_the_results_of_a_release(comparison, seed):
    comparison.check("0.6.0", seed)


def test_comparison_detects_mutant(comparison, monkeypatch):
    let_child_own(monkeypatch)
    with pytest.raises(Violation, match="'owned' differs"):
        comparison.check("0.6.0", 35, reduce=False)
