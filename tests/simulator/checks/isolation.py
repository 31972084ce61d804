"""Application-level isolation checks for the transaction scenarios.

Each function raises Violation if no serial order of transactions explains what a scenario recorded.
The checks are simpler than ``appends.py``, so their messages are clearer. They also cover ranges
and reads outside of transactions.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from tests.simulator.checks.checkers import require


@dataclass(frozen=True, slots=True)
class Transfer:
    """A transfer between two accounts that was or may have been committed."""

    source: str
    target: str
    amount: int


def check_balances(transfers: Sequence[Transfer], balances: Mapping[str, int]) -> None:
    """Check that `balances` result from applying all `transfers` to empty accounts.

    >>> check_balances([Transfer("a", "b", 5), Transfer("b", "c", 2)], {"a": -5, "b": 3, "c": 2})
    """
    check_total(balances)
    expected: Counter[str] = Counter()
    for transfer in transfers:
        expected[transfer.source] -= transfer.amount
        expected[transfer.target] += transfer.amount
    for account in sorted({*expected, *balances}):
        actual, expected_balance = balances.get(account, 0), expected[account]
        require(
            actual == expected_balance,
            f"lost update: account {account} has {actual}, expected {expected_balance}",
        )


def check_total(balances: Mapping[str, int]) -> None:
    """Check that a snapshot of all accounts sums to zero."""
    total = sum(balances.values())
    require(
        total == 0, f"partial transfer: the accounts {dict(balances)} sum to {total}, expected 0"
    )


def check_capacity(present: Sequence[str], capacity: int) -> None:
    """Check for overbooking: `present` may list at most `capacity` clients with a booking."""
    taken = len(present)
    require(
        taken <= capacity,
        f"phantom: {sorted(present)} have booked {taken} places, but only {capacity} exist",
    )


@dataclass(frozen=True, slots=True)
class Observation:
    """One read or write of a counter that should never decrease.

    `number` is the counter's value. `begin` and `end` are the times at which the operation started
    and finished. `what` describes the operation in error messages.
    """

    number: int
    begin: int
    end: int
    what: str


def check_visibility(observations: Sequence[Observation]) -> None:
    """Check that the observed number never decreases, whichever key is read.

    Each transaction writes the next number to all keys atomically.
    """
    by_end = iter(sorted(observations, key=lambda one: one.end))
    before = next(by_end, None)
    highest: Observation | None = None
    for observation in sorted(observations, key=lambda one: one.begin):
        while before is not None and before.end < observation.begin:
            if highest is None or before.number > highest.number:
                highest = before
            before = next(by_end, None)
        require(
            highest is None or highest.number <= observation.number,
            f"partially visible transaction: {observation} after {highest}",
        )
