"""Elle's list-append check for strict serializability (Kingsbury and Alvaro, "Elle", 2020).

Each value is appended once, by a transaction that has read the list first. A read therefore shows
which transactions preceded it and in what order, and the next append follows it. These dependencies
and real time form a graph (``cycles.py``), in which a cycle is an anomaly. Without a cycle, some
serial order explains all reads and is consistent with real time.

Some anomalies need no cycle: reading a value that was never written, an aborted value or an
intermediate value, and two appends to the same version of a list (a lost update).

Reads of aborted transactions are not checked. A transaction with an unknown outcome counts as
committed, at any time after its start, if one of its values was read.
"""

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal

from tests.simulator.checks.checkers import Violation
from tests.simulator.checks.cycles import Graph, Kind, find_circle, name_of

Values = tuple[int, ...]
Outcome = Literal["committed", "aborted", "unknown"]
Version = tuple[str, int | None]
"""A list's key and last value. The value is None for the empty list."""


@dataclass(frozen=True, slots=True)
class Read:
    """A list as a transaction read it, including the transaction's own appends."""

    key: str
    values: Values

    def __str__(self) -> str:
        return f"{self.key} is {list(self.values)}"


@dataclass(frozen=True, slots=True)
class Append:
    """An append of a unique value to a list that the transaction has read."""

    key: str
    value: int

    def __str__(self) -> str:
        return f"appends {self.value} to {self.key}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Transaction:
    """The steps, time interval and reported outcome of a transaction."""

    name: str
    begin: int
    end: int
    steps: tuple[Read | Append, ...]
    outcome: Outcome = "committed"

    def __str__(self) -> str:
        steps = ", ".join(map(str, self.steps))
        return f"{self.name}, {self.begin} to {self.end}, {self.outcome}: {steps}"


@dataclass(slots=True)
class Deed:
    """The reads and appends of a transaction that took effect, by list."""

    transaction: Transaction
    found: dict[str, Values] = field(default_factory=dict)
    appended: dict[str, list[int]] = field(default_factory=dict)

    def version(self, key: str) -> Version:
        """Return the version of the list `key` that the transaction read."""
        return key, self.found[key][-1] if self.found[key] else None


Deeds = Mapping[int, Deed]
"""The effects of each transaction, keyed by its position in the history."""


def check_appends(history: Sequence[Transaction]) -> None:
    """Raise Violation unless the history is strictly serializable."""
    writers: dict[Version, int] = {
        (step.key, step.value): number
        for number, transaction in enumerate(history)
        for step in transaction.steps
        if isinstance(step, Append)
    }
    deeds = _deeds(history, writers)
    followers = _followers(deeds)
    _check_past(deeds, followers)
    graph = Graph(len(history))
    for number, deed in deeds.items():
        for key in deed.found:
            version = deed.version(key)
            if version in writers:
                graph.add(writers[version], number, Kind.READ, key)
                if key in deed.appended:
                    graph.add(writers[version], number, Kind.WRITE, key)
            if version in followers:
                graph.add(number, followers[version], Kind.MISSED, key)
    _add_time(graph, deeds)
    circle = find_circle(graph)
    if circle:
        reasons = [
            edge.reason(history[edge.source].name, history[edge.target].name) for edge in circle
        ]
        raise _violation(
            f"{name_of(circle)}: {'; '.join(reasons)}", *(history[edge.source] for edge in circle)
        )


def _violation(what: str, *transactions: Transaction) -> Violation:
    return Violation("\n  ".join([what, *map(str, transactions)]))


def _deeds(history: Sequence[Transaction], writers: Mapping[Version, int]) -> Deeds:
    """Return the committed transactions and, transitively, those whose values they read."""
    happened = {number for number, one in enumerate(history) if one.outcome == "committed"}
    deeds: dict[int, Deed] = {}
    waiting = sorted(happened)
    while waiting:
        number = waiting.pop()
        deed = deeds[number] = _deed(history[number])
        for key, values in deed.found.items():
            for value in values:
                writer = writers.get((key, value))
                if writer is None:
                    raise _violation(
                        f"read of {value} in {key}, which no transaction appended", deed.transaction
                    )
                if history[writer].outcome == "aborted":
                    raise _violation("aborted read (G1a)", deed.transaction, history[writer])
                if writer not in happened:
                    happened.add(writer)
                    waiting.append(writer)
    return deeds


def _deed(transaction: Transaction) -> Deed:
    """Separate existing values from the transaction's own appends, which it must see."""
    deed = Deed(transaction)
    for step in transaction.steps:
        own = tuple(deed.appended.get(step.key, ()))
        if isinstance(step, Append):
            assert step.key in deed.found, (
                f"{transaction} appends to {step.key} without reading it first"
            )
            deed.appended.setdefault(step.key, []).append(step.value)
            continue
        before = step.values[: len(step.values) - len(own)]
        if before + own != step.values or deed.found.setdefault(step.key, before) != before:
            raise _violation(f"non-repeatable read of {step.key}", transaction)
    return deed


def _followers(deeds: Deeds) -> dict[Version, int]:
    """Map each list version to the transaction that appended to it."""
    followers: dict[Version, int] = {}
    for number, deed in sorted(deeds.items()):
        for key in deed.appended:
            other = followers.setdefault(deed.version(key), number)
            if other != number:
                raise _violation(
                    f"lost update: two transactions append to the same version of {key}",
                    deeds[other].transaction,
                    deed.transaction,
                )
    return followers


def _check_past(deeds: Deeds, followers: Mapping[Version, int]) -> None:
    """Check that every list that was read existed at some time."""
    pasts: dict[str, Values] = {}
    whole: set[Version] = set()
    for key in {key for deed in deeds.values() for key in deed.found}:
        version: Version = key, None
        past: list[int] = []
        while version in followers:
            past += deeds[followers[version]].appended[key]
            version = key, past[-1]
            whole.add(version)
        pasts[key] = tuple(past)
    for deed in deeds.values():
        for key, values in deed.found.items():
            if values != pasts[key][: len(values)]:
                raise _violation(f"{key} never had the value {list(values)}", deed.transaction)
            if values and deed.version(key) not in whole:
                raise _violation(f"intermediate read (G1b) of {key}", deed.transaction)


def _add_time(graph: Graph, deeds: Deeds) -> None:
    """Add real-time edges from each transaction to all later ones, through auxiliary nodes."""
    ends = deque(
        sorted(
            (deed.transaction.end, number)
            for number, deed in deeds.items()
            if deed.transaction.outcome == "committed"
        )
    )
    stop = None
    for begin, number in sorted((deed.transaction.begin, one) for one, deed in deeds.items()):
        while ends and ends[0][0] < begin:
            last, stop = stop, graph.add_stop()
            if last is not None:
                graph.add(last, stop)
            graph.add(ends.popleft()[1], stop, Kind.TIME)
        if stop is not None:
            graph.add(stop, number)
