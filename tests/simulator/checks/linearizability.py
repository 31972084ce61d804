"""A linearizability checker for client histories.

A history is linearizable (Herlihy and Wing, 1990) if its operations have an order that a correct
server could execute and that respects real time. The search is that of Wing and Gong (1993) with
the memoization of Lowe (2017): try each operation that may come next, backtrack at a dead end, and
never revisit a pair of (placed operations, model state).

An operation with an unknown outcome may take effect at any time after its start, or never. The
search tries these operations last, because most of them are not needed to reproduce the observed
responses.

*Revision order.* If responses contain revisions, the search tries their operations only in revision
order. kvorum guarantees that order, so a history that needs any other order is a violation. Only
the positions of operations with unknown outcomes remain to be chosen.

*Partitioning.* A history is linearizable if the history of each object is. Here, an object is a set
of keys linked by multi-key operations. ``check_keys`` checks each object separately. It uses
revisions only to order the operations. ``check_history`` checks all keys together and is stricter,
because it also verifies the exact revision numbers. It falls back to ``check_keys`` for a clearer
explanation. Historical reads are left to ``witness.py``, which has the log and needs no search.

A search that exceeds its step limit is undecided, which is not a failure.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from tests.simulator.checks.leases import Expire, Granted, Revoke, Revoked
from tests.simulator.checks.model_state import ModelState
from tests.simulator.checks.operations import (
    Decided,
    Deleted,
    DeleteRange,
    Found,
    Incremented,
    Item,
    LeaseOperation,
    Operation,
    Outcome,
    Put,
    Scan,
    Transaction,
    Written,
)
from tests.simulator.checks.traits import (
    is_historical,
    is_read,
    keys_of,
    revision_of,
    without_revisions,
)

NEVER = 2**62
"""The end of an operation whose outcome is unknown."""

NO_ITEMS: frozenset[Item] = frozenset()


@dataclass(frozen=True, slots=True)
class Call:
    """One client operation, with its start time, end time and outcome.

    If the outcome is unknown, `outcome` is None and `end` is ``NEVER``. `operation` is what
    actually ran: a scan page may cover less than was requested.
    """

    client: int
    begin: int
    end: int
    operation: Operation
    outcome: Outcome | None
    session: int = 0
    """The ID of the session in which the call was sent, or 0 if there was none.

    A write without a session is not retried if it may have been applied.
    """
    sequence: int = 0
    staleness: int | None = None
    """The staleness bound of a read: 0 for unbounded, None for a linearizable read."""

    def __post_init__(self) -> None:
        assert self.begin <= self.end
        assert (self.outcome is None) == (self.end == NEVER)

    @property
    def earliest(self) -> int:
        """The earliest time at which the call can take effect; 0 for a stale read."""
        return self.begin if self.staleness is None else 0


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of a search. `linearizable` is None if the step limit was reached."""

    linearizable: bool | None
    steps: int
    explanation: str = ""


def check_history(history: Sequence[Call], steps_max: int = 100_000) -> Verdict:
    """Check the whole history, and each key separately if that fails or is undecided.

    A single key's history explains a failure better, but it cannot account for leases.
    """
    whole = search(history, ModelState.numbered(), steps_max)
    if whole.linearizable or any(isinstance(call.operation, LeaseOperation) for call in history):
        return whole
    keys = check_keys(history, steps_max)
    steps = whole.steps + keys.steps
    if keys.linearizable is False:
        return replace(keys, steps=steps)
    if whole.linearizable is False:
        return Verdict(False, steps, f"all keys together: {whole.explanation}")
    return replace(whole, steps=steps)


def check_keys(history: Sequence[Call], steps_max: int = 200_000) -> Verdict:
    """Split `history` into independent sets of keys and check each set for linearizability.

    Two keys are in the same set if one operation touches both. This is faster than checking the
    whole history.
    """
    undecided: Verdict | None = None
    steps = 0
    for keys, calls in partition(history):
        verdict = search(calls, ModelState.unnumbered(), steps_max)
        steps += verdict.steps
        if verdict.linearizable is False:
            named = ", ".join(map(repr, keys))
            alone = f"key {named} alone" if len(keys) == 1 else f"keys {named}"
            return Verdict(False, steps, f"{alone}: {verdict.explanation}")
        undecided = undecided or (verdict if verdict.linearizable is None else None)
    return replace(undecided or Verdict(True, steps), steps=steps)


def partition(history: Sequence[Call]) -> list[tuple[tuple[bytes, ...], list[Call]]]:
    """Return the sets of keys that are linked by operations, each with its calls.

    >>> from tests.simulator.checks.operations import Put
    >>> puts = [Put(key, b"") for key in (b"a", b"b", b"c")]
    >>> calls = [Call(0, 0, 9, put, Written(2 + n)) for n, put in enumerate(puts)]
    >>> [keys for keys, _ in partition([*calls, Call(0, 0, 9, Scan(b"b", b"d"), Found(4, ()))])]
    [(b'a',), (b'b', b'c')]
    """
    checked = [call for call in history if not is_historical(call.operation)]
    names = sorted(set().union(*map(_named, checked)))
    above = {key: key for key in names}

    def root(key: bytes) -> bytes:
        while above[key] != key:
            above[key] = above[above[key]]
            key = above[key]
        return key

    touched = [_touched(call.operation, names) for call in checked]
    for keys in touched:
        for key in keys[1:]:
            above[root(key)] = root(keys[0])
    parts: dict[bytes, list[Call]] = {}
    for call, keys in zip(checked, touched, strict=True):
        if keys:
            parts.setdefault(root(keys[0]), []).append(call)
    members: dict[bytes, list[bytes]] = {}
    for key in names:
        members.setdefault(root(key), []).append(key)
    return sorted((tuple(members[top]), calls) for top, calls in parts.items())


def _named(call: Call) -> set[bytes]:
    """Return the keys in a call's operation and response."""
    keys = set(_keys_named(call.operation))
    if isinstance(call.outcome, Found):
        keys |= {item.key for item in call.outcome.items}
    return keys


def _keys_named(operation: Operation) -> Iterator[bytes]:
    if isinstance(operation, Transaction):
        yield from (key for key, _ in operation.expected)
        for part in (*operation.success, *operation.failure):
            yield from _keys_named(part)
    else:
        yield from keys_of(operation) or ()


def _touched(operation: Operation, names: Sequence[bytes]) -> list[bytes]:
    """Return the keys in `names` that `operation` reads or writes."""
    match operation:
        case Scan(start, end) | DeleteRange(start, end):
            return [key for key in names if start <= key < end]
        case Put(sequential=True) | Revoke() | Expire():
            return list(names)
        case Transaction():
            keys = [key for key, _ in operation.expected]
            for part in (*operation.success, *operation.failure):
                keys += _touched(part, names)
            return keys
        case _:
            return list(keys_of(operation) or ())


def mutates(outcome: Outcome) -> bool:
    """Return whether `outcome` shows that the operation changed the state.

    >>> mutates(Written(2)), mutates(Deleted(2, 0)), mutates(Decided(2, True, (Written(0),)))
    (True, False, True)
    """
    match outcome:
        case Written() | Incremented() | Granted() | Revoked():
            return True
        case Deleted(_, count):
            return count > 0
        case Decided(_, _, outcomes):
            return any(map(mutates, outcomes))
        case _:
            return False


def _rank(call: Call) -> int | None:
    """Return a sort key by revision, in which a write precedes the reads that see it."""
    revision = None if call.outcome is None else revision_of(call.outcome)
    if not revision:
        return None
    assert call.outcome is not None
    return 2 * revision + (not mutates(call.outcome))


def search(history: Sequence[Call], initial: ModelState, steps_max: int) -> Verdict:
    """Search for an order of the calls that the model can execute from `initial`."""
    checked = (
        call
        for call in history
        if not is_historical(call.operation)
        and (call.outcome is not None or not is_read(call.operation))
    )
    calls = sorted(checked, key=lambda call: (call.earliest, call.end))
    frontier = _Frontier(calls)
    if not initial.revision:
        calls = [_stripped(call) for call in calls]
    known = sum(1 << number for number, call in enumerate(calls) if call.outcome is not None)
    evidence = _Evidence(calls)
    path: list[tuple[int, ModelState, Iterator[int]]] = [(0, initial, frontier.candidates(0))]
    seen: set[tuple[int, ModelState]] = set()
    deepest: tuple[int, ModelState] = (0, initial)
    steps = 0
    while path:
        placed, model, candidates = path[-1]
        if placed & known == known:
            return Verdict(True, steps)
        for number in candidates:
            steps += 1
            call = calls[number]
            after, outcome = model.apply(call.operation)
            if call.outcome is not None and outcome != call.outcome:
                continue
            if after is model and call.outcome is None:
                # This call has no effect here, so it can be omitted or tried later.
                continue
            if after is not model and evidence.contradicts(call, model, after):
                continue
            next_node = (placed | 1 << number, after)
            if after is model and call.outcome is not None:
                # A matching call without effect can come first in any order, so skip the
                # alternatives.
                path[-1] = (placed, model, iter(()))
            if next_node not in seen:
                seen.add(next_node)
                path.append((*next_node, frontier.candidates(next_node[0])))
                deepest = max(
                    deepest, next_node, key=lambda search_node: (search_node[0] & known).bit_count()
                )
                break
        else:
            path.pop()
        if steps > steps_max:
            return Verdict(None, steps, f"gave up after {steps} steps")
    return Verdict(False, steps, _explain(calls, frontier, *deepest))


def _stripped(call: Call) -> Call:
    """Return `call` without revisions. ``_Frontier`` still enforces their order."""
    return call if call.outcome is None else replace(call, outcome=without_revisions(call.outcome))


class _Evidence:
    """What the responses in a history prove about each revision.

    For example, a read at revision 9 returns a key with ``mod_revision`` 5. This proves that
    revision 5 wrote the key and that revisions 6 to 9 did not change it. The linearizability search
    uses such facts to discard a wrong order of calls early, instead of many steps later at the next
    read of the key.
    """

    __slots__ = ("_claimed", "_quiet", "_written")

    def __init__(self, calls: Sequence[Call]) -> None:
        self._written: dict[int, set[Item]] = {}
        self._quiet: set[tuple[bytes, int]] = set()
        self._claimed: set[int] = set()
        seen: dict[Item, int] = {}
        for call in calls:
            match call.outcome:
                case Found(revision, items):
                    seen.update((item, max(revision, seen.get(item, 0))) for item in items)
                case Decided(_, _, outcomes):
                    found = (part.items for part in outcomes if isinstance(part, Found))
                    seen.update((item, seen.get(item, 0)) for items in found for item in items)
                case Written(revision) | Incremented(revision):
                    self._claimed.add(revision)
        for item, revision in seen.items():
            self._written.setdefault(item.mod_revision, set()).add(item)
            quiet = range(item.mod_revision + 1, revision + 1)
            self._quiet.update((item.key, number) for number in quiet)

    def contradicts(self, call: Call, before: ModelState, after: ModelState) -> bool:
        """Return whether a response rules out that `call` changed state `before` into `after`."""
        revision = after.revision
        if not revision:
            return False
        if call.outcome is None and revision in self._claimed:
            return True
        items = frozenset(after.items)
        if not self._written.get(revision, NO_ITEMS) <= items:
            return True
        changed = items.symmetric_difference(before.items)
        return any((item.key, revision) in self._quiet for item in changed)


class _Frontier:
    """Determines which calls may come next in a partly built linearization order.

    The order must respect real time and revisions. In the methods, `placed` is a bit set of the
    indexes of the calls that are already in the order.
    """

    __slots__ = ("_before", "_calls", "_unknown")

    def __init__(self, calls: Sequence[Call]) -> None:
        self._calls = calls
        self._unknown = [number for number, call in enumerate(calls) if call.outcome is None]
        self._before = [0] * len(calls)
        """For each call, the bit set of the calls that precede it by revision."""
        ranked = sorted(
            (rank, number) for number, call in enumerate(calls) if (rank := _rank(call)) is not None
        )
        smaller, equal, last = 0, 0, 0
        for rank, number in ranked:
            if rank != last:
                smaller, equal, last = smaller | equal, 0, rank
            equal |= 1 << number
            self._before[number] = smaller

    def candidates(self, placed: int) -> Iterator[int]:
        """Yield the calls that may come next, those with known outcomes first, by end time."""
        window, deadline = self.window(placed)
        for number in window:
            if not self._before[number] & ~placed:
                yield number
        for number in self._unknown:
            if not placed >> number & 1 and self._calls[number].earliest <= deadline:
                yield number

    def waits_for(self, number: int, placed: int) -> int | None:
        """Return the index of a call that must precede call `number` by revision, or None.

        Calls in the bit set `placed` are already linearized and are ignored.
        """
        waiting = self._before[number] & ~placed
        return waiting.bit_length() - 1 if waiting else None

    def window(self, placed: int) -> tuple[list[int], int]:
        """Return the indexes of the calls that may be linearized next, and their earliest end time.

        Only real time is considered, not revisions. The result omits calls with unknown outcomes
        and the calls in the bit set `placed`, which are already linearized.
        """
        calls = self._calls
        # The lowest bit that is not set: every call before it is placed.
        number = (~placed & (placed + 1)).bit_length() - 1
        deadline = NEVER
        window: list[int] = []
        while number < len(calls) and calls[number].earliest <= deadline:
            if not placed >> number & 1 and calls[number].outcome is not None:
                deadline = min(deadline, calls[number].end)
                window.append(number)
            number += 1
        window = [number for number in window if calls[number].earliest <= deadline]
        return sorted(window, key=lambda number: calls[number].end), deadline


def _explain(calls: Sequence[Call], frontier: _Frontier, placed: int, model: ModelState) -> str:
    """Describe the longest order found and the calls that could not follow it."""
    lines = [
        f"{placed.bit_count()} of {len(calls)} operations can be linearized, after which the "
        "state is",
        f"    revision {model.revision}: " + ", ".join(map(str, model.items)),
        "and none of these operations can come next:",
    ]
    for number in frontier.window(placed)[0]:
        lines += _describe(calls[number], model)
        earlier = frontier.waits_for(number, placed)
        if earlier is not None:
            lines.append("        its revision places it after:")
            lines += _describe(calls[earlier], model)
    return "\n".join(lines)


def _describe(call: Call, model: ModelState) -> list[str]:
    end = "..." if call.end == NEVER else call.end
    return [
        f"    client {call.client} [{call.earliest}, {end}] {call.operation}",
        f"        saw      {call.outcome}",
        f"        expected {model.apply(call.operation)[1]}",
    ]
