"""Read a range in a state that contains only whole transactions.

A transaction that a cut splits had committed, and is completed by reading its remaining keys at
later revisions.
"""

import math
from collections.abc import AsyncIterator, Iterable
from datetime import datetime
from functools import partial

from kvorum._core.results import GET
from kvorum._errors import Compacted
from kvorum._kv.reading import scan_groups
from kvorum._kv.timeline import Revisions, Timeline, item_at, lower_bound, misordered_error
from kvorum._types import Item
from kvorum_proto.command_pb2 import HistoryEvent, Query
from kvorum_proto.text.times import from_microseconds, to_microseconds
from kvorum_proto.wire.rules import CLOCK_SKEW_US_MAX

Later = dict[bytes, tuple[int, int]]
"""The group and the revision of each key that must be read after the cut."""


async def present(timeline: Timeline) -> AsyncIterator[Item]:
    """Return an iterator over the current items. Later writes do not affect it."""
    floor = await timeline.now()
    if len(timeline.groups) == 1:
        return _items(timeline, floor, {})
    # `now` waits for committed transactions. A transaction that `cut` splits therefore has no write
    # up to `floor`, and all its writes up to `ceiling`.
    cut = await timeline.now()
    ceiling = await timeline.now()
    return _items(timeline, cut, await _completion(timeline, floor, cut, ceiling, math.inf))


async def past(
    timeline: Timeline, point: int | datetime, *, with_prepared: bool = True
) -> AsyncIterator[Item]:
    """Return an iterator over the items at `point`.

    A group may apply and date its part of a transaction after the commit has returned. With
    `with_prepared`, a time therefore also includes each committed transaction whose writes to the
    range were all prepared before that time.
    """
    cut = await timeline.at(point)
    if isinstance(point, int):
        return _items(timeline, cut, {}) if timeline.range_end else _version(timeline, point)
    time_us = to_microseconds(point)
    prepared = await _prepared_before(timeline, cut, time_us) if with_prepared else set()
    # A single group applies its part of a transaction in one revision.
    may_split = len(cut) > 1
    if not may_split and not prepared:
        return _items(timeline, cut, {})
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
        return _items(timeline, cut, {})
    results = await timeline.query_time(earliest_us - CLOCK_SKEW_US_MAX) if may_split else {}
    floor = {group: lower_bound(result) for group, result in results.items()}
    if not all(floor.values()):
        raise Compacted(
            f"transactions were running at {point.isoformat()}, and some of their writes may have "
            "been compacted; choose a later time",
            0,
        )
    named_us = None if with_prepared else time_us + 1
    later = await _completion(timeline, floor, cut, ceiling, latest_us, prepared, named_us)
    return _items(timeline, cut, later)


async def before_prepared_deletes(timeline: Timeline, point: datetime) -> datetime:
    """Return the last time up to `point` at which `past` counts no later delete as prepared."""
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
    latest_us: float,
    prepared: Iterable[bytes] = (),
    named_us: int | None = None,
) -> Later:
    """Return the writes that complete the transactions that `cut` splits, and those `prepared`.

    These transactions wrote between `floor` and `ceiling`, and have started by `latest_us`. Fail
    if one of them depends on a change at `named_us`, the time of a revert's `before`.
    """
    # A *unit* is included as a whole. It is identified by a transaction's id or, for a write
    # outside a transaction, by its *position*: the group and the revision.
    included: set[object] = set(prepared)
    # The unit, key and position of each write after the cut, newest first within each group.
    writes: list[tuple[object, bytes, tuple[int, int]]] = []
    named: dict[object, int] = {}
    changes = partial(timeline.changes, keys_only=True)
    for group, until in ceiling.items():
        async for change in changes(group, after=cut[group], until=until):
            if _started_us(change) <= latest_us:
                position = group, change.item.mod_revision
                unit: object = change.author.transaction or position
                writes.append((unit, change.item.key, position))
                if change.time_us == named_us:
                    named[unit] = change.time_us
    # A transaction is split if it also has a write up to the cut.
    candidates = {unit for unit, _, _ in writes}
    for group, after in floor.items():
        async for change in changes(group, after=after, until=cut[group], transactions_only=True):
            if change.author.transaction in candidates:
                included.add(change.author.transaction)
    # An included write may depend on the earlier writes to its key, so their units are included
    # too. Those can write further keys, so the search repeats until it finds no new unit.
    while True:
        count = len(included)
        later = Later()
        for unit, key, position in writes:
            if unit in included or key in later:
                if unit in named and unit not in included:
                    raise misordered_error(named[unit])
                included.add(unit)
                later.setdefault(key, position)
        if len(included) == count:
            return later


async def get_at(timeline: Timeline, key: bytes, group: int, revision: int) -> Item | None:
    caller = timeline.caller
    query = Query()
    query.get.key, query.get.revision = key, revision
    return await caller.query(caller.dispatcher.route(group), query, GET, timeline.timeout)


async def _version(timeline: Timeline, revision: int) -> AsyncIterator[Item]:
    get = partial(get_at, timeline, timeline.key, timeline.groups[0])
    if item := await item_at(get, revision):
        yield item


async def _items(timeline: Timeline, cut: Revisions, later: Later) -> AsyncIterator[Item]:
    """Yield the items at `cut` in key order, but read the keys of `later` at their revisions."""
    query = Query()
    query.range.key, query.range.range_end = timeline.key, timeline.range_end
    keys = sorted(later, reverse=True)

    async def read_next() -> Iterable[Item]:
        key = keys.pop()
        item = await get_at(timeline, key, *later[key])
        return () if item is None else (item,)

    async for page in scan_groups(timeline.caller, query, cut, 0, timeline.timeout):
        for item in page:
            while keys and keys[-1] <= item.key:
                for completed in await read_next():
                    yield completed
            if item.key not in later:
                yield item
    while keys:
        for completed in await read_next():
            yield completed
