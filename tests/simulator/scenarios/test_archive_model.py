"""Fixed seeds of the archive model."""

import pytest

from tests.archive_model.scenario import check_seed


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.rotated(after=2)
def test_restores_and_reverts_match_the_model(seed):
    check_seed(seed)
