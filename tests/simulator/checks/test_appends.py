"""Tests of the list-append checker, with a handwritten history for each anomaly."""

import random

import pytest

from tests.simulator.checks.appends import Append, Outcome, Read, Transaction, check_appends
from tests.simulator.checks.checkers import Violation


def one(
    name: str, *steps: Read | Append, begin: int = 0, end: int = 100, outcome: Outcome = "committed"
) -> Transaction:
    """Return a transaction that, by default, is concurrent with all others."""
    return Transaction(name=name, begin=begin, end=end, steps=steps, outcome=outcome)


def x(*values: int) -> Read:
    return Read("x", values)


def y(*values: int) -> Read:
    return Read("y", values)


def add_x(value: int) -> Append:
    return Append("x", value)


def add_y(value: int) -> Append:
    return Append("y", value)


def anomaly(*history: Transaction) -> str:
    """Return the first line of the violation, or an empty string if there is none."""
    try:
        check_appends(history)
    except Violation as violation:
        return str(violation).splitlines()[0]
    return ""


def test_serializable_history_has_no_anomaly() -> None:
    assert not anomaly()
    assert not anomaly(
        one("A", x(), add_x(1), x(1), add_x(2), y(), end=10),
        one("B", y(), x(1, 2), add_y(3), begin=5, end=20),
        one("C", x(), y(), end=1),
        one("D", x(1, 2), y(3), begin=21),
    )


ANOMALIES = {
    "aborted read (G1a)": (
        one("A", x(), add_x(1), outcome="aborted"),
        one("B", x(1)),
    ),
    "read of 7 in x, which no transaction appended": (one("A", x(7)),),
    "intermediate read (G1b) of x": (
        one("A", x(), add_x(1), add_x(2)),
        one("B", x(1)),
    ),
    "non-repeatable read of x": (
        one("A", x(), add_x(1)),
        one("B", x(), x(1)),
    ),
    "lost update: two transactions append to the same version of x": (
        one("A", x(), add_x(1)),
        one("B", x(), add_x(2)),
    ),
    "x never had the value [2, 1]": (
        one("A", x(), add_x(1)),
        one("B", x(1), add_x(2)),
        one("C", x(2, 1)),
    ),
    "circular information flow (G1c): B read A's write to x; A read B's write to y": (
        one("A", x(), add_x(1), y(2)),
        one("B", x(1), y(), add_y(2)),
    ),
    "read skew (G-single): B read y before A's write; B read A's write to x": (
        one("A", x(), add_x(1), y(), add_y(2)),
        one("B", x(1), y()),
    ),
    "write skew: A read y before B's write; B read x before A's write": (
        one("A", x(), y(), add_x(1)),
        one("B", x(), y(), add_y(2)),
    ),
    "long fork: C read y before B's write; D read B's write to y; D read x before A's write; C "
    "read A's write to x": (
        one("A", x(), add_x(1)),
        one("B", y(), add_y(2)),
        one("C", x(1), y()),
        one("D", x(), y(2)),
    ),
    "stale read: A ended before B began; B read x before A's write": (
        one("A", x(), add_x(1), end=10),
        one("B", x(), begin=11),
    ),
    "real-time violation: B ended before C began; C read y before D's write; D read x before B's "
    "write": (
        one("B", x(), add_x(1), end=10),
        one("C", y(), begin=11),
        one("D", x(), y(), add_y(2)),
    ),
}


@pytest.mark.parametrize("name", ANOMALIES)
def test_an_anomaly_is_found_and_named(name: str) -> None:
    assert anomaly(*ANOMALIES[name]) == name


def test_write_cycle_is_reported_before_read_anomalies() -> None:
    """Two transactions append to the same two lists in different orders."""
    history = (
        one("A", x(), add_x(1), y(4), add_y(2)),
        one("B", x(1), add_x(3), y(), add_y(4)),
    )
    assert anomaly(*history).startswith("dirty write (G0)")


def test_unknown_outcome_is_resolved_by_later_reads() -> None:
    unknown = one("A", x(), add_x(1), end=10, outcome="unknown")
    assert not anomaly(unknown, one("B", x(), begin=20, end=30)), (
        "a transaction with an unknown outcome may have aborted"
    )
    assert not anomaly(
        unknown, one("B", x(), begin=20, end=30), one("C", x(1), begin=40, end=50)
    ), "a transaction with an unknown outcome may commit late"
    seen, late = one("C", x(1), begin=20, end=30), one("D", x(), begin=40)
    assert anomaly(unknown, seen, late).startswith("stale read")


def test_violation_reports_shortest_cycle_with_its_operations() -> None:
    others = [one(f"T{n}", x(*range(n)), add_x(n), begin=10 * n, end=10 * n + 9) for n in range(50)]
    late = one("late", x(*range(20)), begin=600, end=601)
    with pytest.raises(Violation) as raised:
        check_appends([*others, late])
    lines = str(raised.value).splitlines()
    assert len(lines) == 3
    assert lines[0].startswith("stale read: T20 ended before late began; late read x before")
    assert lines[1].startswith("  T20, 200 to 209, committed: x is [0, 1, 2")


def test_serial_histories_pass_and_a_swapped_read_does_not() -> None:
    """The random transactions run serially, but their recorded times are imprecise."""
    generator = random.Random(1)
    lists: dict[str, list[int]] = {key: [] for key in "abcde"}
    history = []
    for number in range(1000):
        steps: list[Read | Append] = []
        for key in generator.sample(sorted(lists), 3):
            if len(lists[key]) > 20:
                continue
            steps.append(Read(key, tuple(lists[key])))
            if generator.random() < 0.2:
                steps.append(Append(key, number))
                lists[key].append(number)
        begin, end = number - generator.randrange(20), number + generator.randrange(20)
        history.append(one(f"T{number}", *steps, begin=begin, end=end))
    assert not anomaly(*history)
    first = next(one for one in history if any(isinstance(step, Append) for step in one.steps))
    again = Transaction(name="again", begin=5000, end=5001, steps=first.steps[:1])
    assert anomaly(*history, again).startswith(("stale read", "real-time violation"))
