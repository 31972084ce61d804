"""Whoever failed to enter may try again; whoever is inside is alone."""

import pytest

from kvorum import InvalidRequest
from kvorum._kv.reentry_check import ReentryCheck


def test_a_failure_leaves_the_entrance_free() -> None:
    check = ReentryCheck("somebody is inside")
    with pytest.raises(ValueError, match="no job"), check:
        raise ValueError("no job")
    with check, pytest.raises(InvalidRequest, match="somebody is inside"), check:
        raise AssertionError("two are inside")
    with pytest.raises(InvalidRequest), check:
        raise AssertionError("two are inside")
    check.leave()
    with check:
        pass
