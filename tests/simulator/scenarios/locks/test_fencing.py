"""The fencing scenarios pass with fences, and fail without them."""

from dataclasses import replace
from functools import partial

import pytest

from tests.simulator.scenarios.fencing import Fencing, Pipeline
from tests.simulator.scenarios.run import report_of


@pytest.mark.parametrize("partitions", [1, 4])
@pytest.mark.parametrize("scenario", [Fencing, Pipeline])
@pytest.mark.rotated(after=1)
def test_scenario_fails_only_without_fences(scenario, partitions):
    def profile(options):
        return replace(options, partitions=partitions)

    for seed in range(1, 21):
        failure = report_of(seed, partial(scenario, is_fenced=False), profile=profile).failure
        if failure:
            break
    assert "was applied" in str(failure)
    assert not report_of(seed, scenario, profile=profile).failure
