"""Tests for `ReentryCheck`, which rejects ``async with`` on an object that is already in use."""

import pytest

from kvorum import InvalidRequest
from kvorum._kv.leases.reentry_check import ReentryCheck


def test_entry_is_allowed_after_failure_and_rejected_while_entered() -> None:
    check = ReentryCheck("already entered")
    with pytest.raises(ValueError, match="no job"), check:
        raise ValueError("no job")
    with check, pytest.raises(InvalidRequest, match="already entered"), check:
        raise AssertionError("a second entry was allowed")
    with pytest.raises(InvalidRequest), check:
        raise AssertionError("a second entry was allowed")
    check.leave()
    with check:
        pass
