"""Mark some cases of a parametrized test as slow, or let CI rotate them."""

from collections.abc import Iterable

import pytest


def slow_after(count: int, cases: Iterable[object]) -> list[object]:
    """Return `cases` as pytest parameters, with all but the first `count` marked as slow."""
    return [
        pytest.param(case, marks=[pytest.mark.slow] * (number >= count))
        for number, case in enumerate(cases)
    ]


def rotated_after(count: int, cases: Iterable[object]) -> list[object]:
    """Return `cases` as pytest parameters, with all but the first `count` marked as rotated."""
    return [
        pytest.param(case, marks=[pytest.mark.rotated] * (number >= count))
        for number, case in enumerate(cases)
    ]
