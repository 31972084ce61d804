"""Consistency checks for the client histories of a chaos run.

Every few seconds, all clients move to a new set of keys, called a *generation*. Each operation
touches only one generation's keys, so linearizability can be checked separately for each generation
(Herlihy and Wing, 1990, theorem 1). The final state of each generation, read after all faults, is
part of its history. Not every SDK call returns a revision, so this check ignores revisions.
Separate checks, which are fast and give clearer errors, verify that:

* no two writes share a revision, and later writes have higher revisions;
* no read is *stale*, that is, older than a write acknowledged before the read began;
* every acknowledged write to a *ledger* key (a key that is written only once) is present at the
  end.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

from tests.chaos.records import Record
from tests.chaos.workload import LEDGER, generation_of
from tests.simulator.checks.linearizability import Call, Verdict, search
from tests.simulator.checks.model_state import ModelState
from tests.simulator.checks.operations import Decided, Found, Get, Item, Put, Scan, Written
from tests.simulator.checks.traits import without_revisions

STEPS_MAX = 400_000
REVISION_VIOLATIONS_MAX = 5


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The result of the checks. ``undecided`` counts the searches that hit their step limit."""

    operations: int
    generations: int
    undecided: int
    violations: tuple[str, ...]
    stale_reads: int
    lost_writes: int
    ledger_writes: int


def check_histories(
    records: Sequence[Record], final: Sequence[Record], ledger: Mapping[bytes, bytes] | None
) -> CheckResult:
    """Check all `records` of a run, with the `final` reads and the final `ledger` contents.

    If `ledger` is None because it could not be read, the ledger check is skipped.
    """
    verdicts = {
        generation: search(calls, ModelState.unnumbered(), STEPS_MAX)
        for generation, calls in sorted(histories([*records, *final]).items())
    }
    lost = [] if ledger is None else list(lost_writes(records, ledger))
    stale = list(stale_reads([*records, *final]))
    return CheckResult(
        operations=len(records),
        generations=len(verdicts),
        undecided=sum(verdict.linearizable is None for verdict in verdicts.values()),
        violations=(
            *(
                describe_violation(number, v)
                for number, v in verdicts.items()
                if v.linearizable is False
            ),
            *list(revision_violations(records))[:REVISION_VIOLATIONS_MAX],
            *stale[:REVISION_VIOLATIONS_MAX],
            *lost[:REVISION_VIOLATIONS_MAX],
        ),
        stale_reads=len(stale),
        lost_writes=len(lost),
        ledger_writes=sum(1 for _ in acknowledged_in_ledger(records)),
    )


def describe_violation(generation: int, verdict: Verdict) -> str:
    """Return a message that explains why `generation` is not linearizable."""
    return f"generation {generation} is not linearizable: {verdict.explanation}"


def histories(records: Iterable[Record]) -> dict[int, list[Call]]:
    """Return the calls on each generation (set of keys), without revisions."""
    found: dict[int, list[Call]] = defaultdict(list)
    for record in records:
        call, generation = record.call, generation_of(record.operation)
        if call is not None and generation is not None:
            outcome = None if call.outcome is None else without_revisions(call.outcome)
            found[generation].append(replace(call, outcome=outcome))
    return found


# --- The ledger ---


def acknowledged_in_ledger(records: Iterable[Record]) -> Iterator[Put]:
    """Yield every acknowledged put to a ledger key. A ledger key is written only once."""
    for record in records:
        operation = record.operation
        if isinstance(operation, Put) and operation.key.startswith(LEDGER) and record.outcome:
            yield operation


def lost_writes(records: Iterable[Record], ledger: Mapping[bytes, bytes]) -> Iterator[str]:
    """Yield a message for each acknowledged write that is missing from the final ledger."""
    for put in acknowledged_in_ledger(records):
        if ledger.get(put.key) != put.value:
            yield (
                f"lost write: {put.key!r} was acknowledged with the value {put.value!r}, but its "
                f"final value is {ledger.get(put.key)!r}"
            )


# --- Revisions ---


def revision_of(record: Record) -> int:
    """Return the revision of an acknowledged write, or 0 if there is none or it is unknown."""
    match record.outcome:
        case Written(revision):
            return revision
        case Decided(revision, True, _):
            return revision
    return 0


def revision_violations(records: Iterable[Record]) -> Iterator[str]:
    """Yield a message for each revision that is duplicated or out of real-time order."""
    writes = [(revision_of(record), record) for record in records if revision_of(record)]
    by_revision = sorted(writes, key=lambda pair: pair[0])
    for (one, first), (two, second) in pairwise(by_revision):
        if one == two:
            yield f"revision {one} was assigned to both {first.operation} and {second.operation}"
    acknowledged = sorted(writes, key=lambda pair: pair[1].end_ns)
    latest, position = 0, 0
    for revision, record in sorted(writes, key=lambda pair: pair[1].begin_ns):
        while acknowledged[position][1].end_ns < record.begin_ns:
            latest = max(latest, acknowledged[position][0])
            position += 1
        if revision < latest:
            yield (
                f"{record.operation} got revision {revision} after revision {latest} had been "
                "acknowledged"
            )


def stale_reads(records: Iterable[Record]) -> Iterator[str]:
    """Yield a message for each read of an item older than one written or read before it began.

    An absent key has no revision, so deletes are left to the linearizability search.
    """
    seen: dict[bytes, list[tuple[int, int]]] = defaultdict(list)
    reads: list[tuple[Record, Item]] = []
    for record in records:
        if isinstance(record.operation, Put) and revision_of(record):
            seen[record.operation.key].append((record.end_ns, revision_of(record)))
        if isinstance(record.operation, Get | Scan) and isinstance(record.outcome, Found):
            for item in record.outcome.items:
                seen[item.key].append((record.end_ns, item.mod_revision))
                reads.append((record, item))
    for evidence in seen.values():
        evidence.sort()
    progress: dict[bytes, tuple[int, int]] = {}
    for record, item in sorted(reads, key=lambda pair: pair[0].begin_ns):
        position, latest = progress.get(item.key, (0, 0))
        evidence = seen[item.key]
        while position < len(evidence) and evidence[position][0] < record.begin_ns:
            latest = max(latest, evidence[position][1])
            position += 1
        progress[item.key] = (position, latest)
        if item.mod_revision < latest:
            yield (
                f"stale read: client {record.client} read {item} after revision {latest} had been "
                "observed"
            )
