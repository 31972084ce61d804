"""Fixed seeds of the lock model: three for each kind of lock and each client."""

import pytest

from kvorum.testing import Cluster
from tests.lock_model.program import KINDS, PATIENCE, Program


@pytest.fixture(scope="module")
def own_cluster():
    with Cluster(1, partitions=2) as cluster:
        yield cluster


@pytest.mark.parametrize("seed", range(3 * 2 * len(KINDS)))
@pytest.mark.rotated(after=2 * len(KINDS))
def test_generated_program_matches_the_model(own_cluster, seed):
    with own_cluster.client(timeout=PATIENCE) as operator:
        Program(own_cluster, operator, seed).check()
