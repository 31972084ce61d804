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
from tests.simulator.checks.cycles import Graph, Kind, find_cycle, name_of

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
class Effects:
    """The reads and appends of a transaction that took effect, by list."""

    transaction: Transaction
    found: dict[str, Values] = field(default_factory=dict)
    appended: dict[str, list[int]] = field(default_factory=dict)

    def version(self, key: str) -> Version:
        """Return the version of the list `key` that the transaction read."""
        return key, self.found[key][-1] if self.found[key] else None


EffectsByPosition = Mapping[int, Effects]
"""The effects of each transaction, keyed by its position in the history."""


def check_appends(history: Sequence[Transaction]) -> None:
    """Raise Violation unless the history is strictly serializable."""
    writers: dict[Version, int] = {
        (step.key, step.value): number
        for number, transaction in enumerate(history)
        for step in transaction.steps
        if isinstance(step, Append)
    }
    all_effects = _committed_effects(history, writers)
    followers = _successors(all_effects)
    _check_past(all_effects, followers)
    graph = Graph(len(history))
    for number, effects in all_effects.items():
        for key in effects.found:
            version = effects.version(key)
            if version in writers:
                graph.add(writers[version], number, Kind.READ, key)
                if key in effects.appended:
                    graph.add(writers[version], number, Kind.WRITE, key)
            if version in followers:
                graph.add(number, followers[version], Kind.MISSED, key)
    _add_time(graph, all_effects)
    cycle = find_cycle(graph)
    if cycle:
        reasons = [
            edge.reason(history[edge.source].name, history[edge.target].name) for edge in cycle
        ]
        raise _violation(
            f"{name_of(cycle)}: {'; '.join(reasons)}", *(history[edge.source] for edge in cycle)
        )


def _violation(what: str, *transactions: Transaction) -> Violation:
    return Violation("\n  ".join([what, *map(str, transactions)]))


def _committed_effects(
    history: Sequence[Transaction], writers: Mapping[Version, int]
) -> EffectsByPosition:
    """Return the committed transactions and, transitively, those whose values they read."""
    happened = {number for number, one in enumerate(history) if one.outcome == "committed"}
    all_effects: dict[int, Effects] = {}
    waiting = sorted(happened)
    while waiting:
        number = waiting.pop()
        effects = all_effects[number] = _effects_of(history[number])
        for key, values in effects.found.items():
            for value in values:
                writer = writers.get((key, value))
                if writer is None:
                    raise _violation(
                        f"read of {value} in {key}, which no transaction appended",
                        effects.transaction,
                    )
                if history[writer].outcome == "aborted":
                    raise _violation("aborted read (G1a)", effects.transaction, history[writer])
                if writer not in happened:
                    happened.add(writer)
                    waiting.append(writer)
    return all_effects


def _effects_of(transaction: Transaction) -> Effects:
    """Return, for each list, the values that `transaction` found in it and those it appended.

    Raise a violation if a read is not the values first found plus the transaction's appends so far.
    """
    effects = Effects(transaction)
    for step in transaction.steps:
        own = tuple(effects.appended.get(step.key, ()))
        if isinstance(step, Append):
            assert step.key in effects.found, (
                f"{transaction} appends to {step.key} without reading it first"
            )
            effects.appended.setdefault(step.key, []).append(step.value)
            continue
        before = step.values[: len(step.values) - len(own)]
        if before + own != step.values or effects.found.setdefault(step.key, before) != before:
            raise _violation(f"non-repeatable read of {step.key}", transaction)
    return effects


def _successors(all_effects: EffectsByPosition) -> dict[Version, int]:
    """Map each list version to the transaction that appended to it."""
    followers: dict[Version, int] = {}
    for number, effects in sorted(all_effects.items()):
        for key in effects.appended:
            other = followers.setdefault(effects.version(key), number)
            if other != number:
                raise _violation(
                    f"lost update: two transactions append to the same version of {key}",
                    all_effects[other].transaction,
                    effects.transaction,
                )
    return followers


def _check_past(all_effects: EffectsByPosition, followers: Mapping[Version, int]) -> None:
    """Check that every list that was read existed at some time."""
    histories: dict[str, Values] = {}
    whole: set[Version] = set()
    for key in {key for effects in all_effects.values() for key in effects.found}:
        version: Version = key, None
        past: list[int] = []
        while version in followers:
            past += all_effects[followers[version]].appended[key]
            version = key, past[-1]
            whole.add(version)
        histories[key] = tuple(past)
    for effects in all_effects.values():
        for key, values in effects.found.items():
            if values != histories[key][: len(values)]:
                raise _violation(f"{key} never had the value {list(values)}", effects.transaction)
            if values and effects.version(key) not in whole:
                raise _violation(f"intermediate read (G1b) of {key}", effects.transaction)


def _add_time(graph: Graph, all_effects: EffectsByPosition) -> None:
    """Add real-time edges from each transaction to all later ones, through auxiliary nodes."""
    ends = deque(
        sorted(
            (effects.transaction.end, number)
            for number, effects in all_effects.items()
            if effects.transaction.outcome == "committed"
        )
    )
    stop = None
    for begin, number in sorted(
        (effects.transaction.begin, one) for one, effects in all_effects.items()
    ):
        while ends and ends[0][0] < begin:
            last, stop = stop, graph.add_auxiliary()
            if last is not None:
                graph.add(last, stop)
            graph.add(ends.popleft()[1], stop, Kind.TIME)
        if stop is not None:
            graph.add(stop, number)
