"""Tests for `CommitBudget`, which stops retrying a transaction shortly before its timeout."""

import pytest

from kvorum._io.commit_budget import CommitBudget


@pytest.mark.parametrize(
    ("commits", "margin"), [([], 0.0), ([0.001], 0.5), ([4.0, 0.4], 1.2), ([4.0], 2.5)]
)
async def test_margin_is_three_times_the_fastest_commit_within_bounds(commits, margin):
    budget = CommitBudget(10.0)
    for seconds in commits:
        budget.record_failure(seconds)
    assert budget.deadline - budget.last_start == pytest.approx(margin)
    assert not budget.is_exhausted
