"""Find the state of a range at a past time, with only whole transactions.

A transaction that the time splits had committed, and is completed by reading its remaining keys at
later revisions. Everything that it read precedes its first write, and so that time.
"""

from collections.abc import AsyncIterator, Iterable
from datetime import datetime
from functools import partial
from typing import NamedTuple

from kvorum._errors import Compacted
from kvorum._kv.ranges.cuts import Cut, LaterWrite
from kvorum._kv.ranges.timeline import Revisions, Timeline, lower_bound, misordered_error
from kvorum_proto.command_pb2 import HistoryEvent
from kvorum_proto.text.times import from_microseconds, to_microseconds
from kvorum_proto.wire.rules import CLOCK_SKEW_US_MAX


class _Write(NamedTuple):
    unit: object
    """A transaction's id or, for a write outside a transaction, the group and the revision. A unit
    is included as a whole.
    """
    key: bytes
    group: int
    revision: int
    addend: int | None
    """The amount of a shared increment."""


async def past_cut(
    timeline: Timeline,
    point: int | datetime,
    *,
    with_prepared: bool = False,
    precedes_change: bool = False,
) -> Cut:
    """Return the state at `point`.

    A group may apply and date its part of a transaction after the commit has returned. With
    `with_prepared`, a time therefore also includes each committed transaction whose writes to the
    range were all prepared before that time. With `precedes_change`, fail if the state must include
    the change that directly follows `point`.
    """
    cut = await timeline.at(point)
    if isinstance(point, int):
        return Cut(cut)
    time_us = to_microseconds(point)
    prepared = await _prepared_before(timeline, cut, time_us) if with_prepared else set()
    # A single group applies its part of a transaction in one revision.
    may_split = len(cut) > 1
    if not may_split and not prepared:
        return Cut(cut)
    await timeline.now()  # waits for committed transactions
    # The cut can split only a transaction that had started by `point`, on any leader's clock. The
    # last write of such a transaction is a group's `ceiling`, and the earliest start gives `floor`.
    earliest_us = time_us
    latest_us = time_us + CLOCK_SKEW_US_MAX
    ceiling = Revisions()
    async for group, change in _late_writes(timeline, cut, latest_us):
        earliest_us = min(earliest_us, change.author.started_us)
        ceiling.setdefault(group, change.item.mod_revision)
    if not ceiling:
        return Cut(cut)
    results = await timeline.query_time(earliest_us - CLOCK_SKEW_US_MAX) if may_split else {}
    floor = {group: lower_bound(result) for group, result in results.items()}
    if not all(floor.values()):
        raise Compacted(
            f"transactions were running at {point.isoformat()}, and some of their writes may have "
            "been compacted; choose a later time",
            0,
        )
    named_us = time_us + 1 if precedes_change else None
    later = await _completion(timeline, floor, cut, ceiling, latest_us, prepared, named_us)
    return Cut(cut, later)


async def before_prepared_deletes(timeline: Timeline, point: datetime) -> datetime:
    """Return the last time up to `point` at which `past_cut` counts no later delete as prepared."""
    time_us = to_microseconds(point)
    cut = await timeline.at(point)
    prepared_us: dict[bytes, int] = {}
    async for _, change in _late_writes(timeline, cut, time_us + CLOCK_SKEW_US_MAX):
        if not change.item.version:
            number = change.author.transaction
            prepared_us[number] = max(prepared_us.get(number, 0), change.author.started_us)
    return from_microseconds(min([time_us, *prepared_us.values()]))


async def _prepared_before(timeline: Timeline, cut: Revisions, time_us: int) -> set[bytes]:
    """Return the transactions whose writes after `cut` were all prepared before `time_us`."""
    if len((await timeline.caller.table("revert", timeline.timeout)).groups) == 1:
        return set()  # with one partition, every transaction commits in one step
    await timeline.now()  # waits for committed transactions
    prepared = set()
    applied_us = time_us
    async for _, change in _late_writes(timeline, cut, time_us):
        if change.time_us == time_us + 1:
            # `before` reports the instant before a write as its target. A revert to that target,
            # as after an interruption, must undo the write too.
            return set()
        prepared.add(change.author.transaction)
        applied_us = max(applied_us, change.time_us)
    if prepared:
        # Another group may have prepared its part much later, even after the wait above, but not
        # after any part was applied.
        await timeline.now()
        async for _, change in _late_writes(timeline, cut, applied_us + CLOCK_SKEW_US_MAX):
            if change.author.started_us >= time_us:
                prepared.discard(change.author.transaction)
    return prepared


async def _late_writes(
    timeline: Timeline, cut: Revisions, until_us: int
) -> AsyncIterator[tuple[int, HistoryEvent]]:
    """Yield each group's writes after `cut`, newest first, of the transactions that may have
    started in that group by `until_us`.
    """
    # An outage can delay the rest of a transaction indefinitely, so the nodes search up to now.
    for group, revision in cut.items():
        async for change in timeline.changes(
            group, after=revision, keys_only=True, transactions_only=True, started_until_us=until_us
        ):
            if _started_us(change) <= until_us:  # a node may ignore `started_until_us`
                yield group, change


def _started_us(change: HistoryEvent) -> int:
    """Return when the transaction of `change` started in its group, or 0 if that time is wrong.

    For a write outside a transaction, return the time of the write.
    """
    started_us = change.author.started_us or change.time_us
    # A transaction that started after its own write was dated by a wrong clock.
    return 0 if started_us > change.time_us + CLOCK_SKEW_US_MAX else started_us


async def _completion(
    timeline: Timeline,
    floor: Revisions,
    cut: Revisions,
    ceiling: Revisions,
    latest_us: int,
    prepared: Iterable[bytes],
    named_us: int | None,
) -> dict[bytes, LaterWrite]:
    """Return the writes that complete the transactions that `cut` splits, and those `prepared`.

    These transactions wrote between `floor` and `ceiling`, and have started by `latest_us`. Fail
    if one of them depends on a change at `named_us`, the time of a revert's `before`.
    """
    included: set[object] = set(prepared)
    writes: list[_Write] = []  # those after the cut, newest first within each group
    named: dict[object, int] = {}
    changes = partial(timeline.changes, keys_only=True)
    for group, until in ceiling.items():
        async for change in changes(group, after=cut[group], until=until):
            addend = change.leases.addend if change.leases.HasField("addend") else None
            # A shared increment can overtake one that started much earlier.
            if _started_us(change) <= latest_us or addend is not None:
                revision = change.item.mod_revision
                unit: object = change.author.transaction or (group, revision)
                writes.append(_Write(unit, change.item.key, group, revision, addend))
                if change.time_us == named_us:
                    named[unit] = change.time_us
    # A transaction is split if it also has a write up to the cut.
    candidates = {write.unit for write in writes}
    for group, after in floor.items():
        async for change in changes(group, after=after, until=cut[group], transactions_only=True):
            if change.author.transaction in candidates:
                included.add(change.author.transaction)
    return _with_dependencies(writes, included, named)


def _with_dependencies(
    writes: list[_Write], included: set[object], named: dict[object, int]
) -> dict[bytes, LaterWrite]:
    """Return the last write to each key among the units `included` and those that they need.

    An included write may depend on the earlier writes to its key, so their units are included too.
    Those can write further keys, so the search repeats until it finds no new unit. Shared
    increments do not depend on each other, and under load a chain of them would never end.
    """
    while True:
        count = len(included)
        later: dict[bytes, LaterWrite] = {}
        needs_all: set[bytes] = set()
        for unit, key, group, revision, addend in writes:
            if unit not in included:
                if key not in later:
                    continue
                if addend is not None and key not in needs_all:
                    later[key] = later[key]._replace(excess=later[key].excess + addend)
                    continue
                if unit in named:
                    raise misordered_error(named[unit])
                included.add(unit)
            later.setdefault(key, LaterWrite(group, revision))
            if addend is None:
                needs_all.add(key)
        if len(included) == count:
            return later
