"""Move some cases of a parametrized test to the slow tier."""

from collections.abc import Iterable

import pytest


def slow_after(count: int, cases: Iterable[object]) -> list[object]:
    """Return `cases` as pytest parameters, with all but the first `count` marked as slow."""
    return [
        pytest.param(case, marks=[pytest.mark.slow] * (number >= count))
        for number, case in enumerate(cases)
    ]
