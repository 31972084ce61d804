"""Tests of the isolation checks: each rule is violated by hand."""

import pytest

from tests.simulator.checks.checkers import Violation
from tests.simulator.checks.isolation import (
    Observation,
    Transfer,
    check_balances,
    check_capacity,
    check_total,
    check_visibility,
)

TRANSFERS = [Transfer("a", "b", 5), Transfer("b", "c", 2), Transfer("a", "c", 1)]


def test_balance_not_matching_transfers_is_detected() -> None:
    check_balances(TRANSFERS, {"a": -6, "b": 3, "c": 3})
    check_balances([], {})
    with pytest.raises(Violation, match="lost update: account a has -5, expected -6"):
        check_balances(TRANSFERS, {"a": -5, "b": 3, "c": 2})


def test_partial_transfer_is_detected_in_total() -> None:
    check_total({"a": -6, "b": 3, "c": 3})
    with pytest.raises(Violation, match=r"partial transfer: .* sum to 2, expected 0"):
        check_total({"a": -6, "b": 5, "c": 3})


def test_overbooking_is_reported_as_phantom() -> None:
    check_capacity(["ann", "bob"], capacity=2)
    with pytest.raises(Violation, match="phantom"):
        check_capacity(["ann", "bob", "eve"], capacity=2)


def seen(number: int, begin: int, end: int) -> Observation:
    return Observation(number, begin, end, "a read")


def test_decreasing_number_is_reported_as_partial_transaction() -> None:
    check_visibility([])
    check_visibility([seen(2, 30, 40), seen(1, 0, 10), seen(2, 11, 12)])
    with pytest.raises(Violation, match=r"number=1, begin=13.* after .*number=2, begin=11"):
        check_visibility([seen(1, 13, 14), seen(2, 11, 12), seen(1, 0, 1)])


def test_concurrent_reads_may_differ() -> None:
    check_visibility([seen(2, 0, 10), seen(1, 10, 20)])
    check_visibility([seen(2, 5, 10), seen(1, 0, 20)])
