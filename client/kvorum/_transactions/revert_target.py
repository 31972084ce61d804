"""Validate the target of a revert, and convert between its revision and its time."""

from collections.abc import AsyncIterator
from dataclasses import replace
from datetime import datetime
from functools import partial

from kvorum._core.results import GET
from kvorum._errors import Compacted, FutureRevision, InvalidRequest
from kvorum._kv.timeline import Timeline, as_point
from kvorum._types import Item, Time
from kvorum_proto.command_pb2 import HistoryEvent, Query, TimeResult
from kvorum_proto.times import RelativeTime, from_microseconds, to_microseconds

UNIX_TIMES = range(10**9, 10**13)
"""Numbers that may be a time in seconds or milliseconds."""
LOOKBACK_US = 60_000_000
"""How long before a target the start of a transaction or a bulk change is searched."""


def point_of(to: int | Time | None, before: int | Time | None) -> int | datetime | None:
    """Validate the argument that is given, and return it as a revision or a time."""
    name, value = ("to", to) if before is None else ("before", before)
    point = None if value is None else as_point(value, name)
    if point == 0:
        raise InvalidRequest(f"{name} is 0; give a time or a positive revision")
    if point == 1 and before is not None:
        raise InvalidRequest("no state precedes revision 1; give a later revision")
    return point


async def preceding(timeline: Timeline, point: int | datetime) -> int | datetime:
    """Return the last point that does not include the change at `point`."""
    if isinstance(point, int):
        return point - 1
    if isinstance(point, RelativeTime):  # An age names no particular change.
        return point
    time_us = to_microseconds(point)
    if len(timeline.groups) > 1 and timeline.is_recorded:
        # A state includes a whole transaction from its first write in any group.
        starts: dict[bytes, int] = {}
        named = set()
        async for change in changes_around(timeline, time_us):
            if change.author.transaction and change.time_us <= time_us:
                transaction = change.author.transaction
                starts[transaction] = min(change.time_us, starts.get(transaction, time_us))
                if change.time_us == time_us:
                    named.add(transaction)
        time_us = min((starts[one] for one in named), default=time_us)
    # Arithmetic keeps a `RelativeTime`, whose clock is checked later.
    return point + (from_microseconds(time_us - 1) - point)


async def reject_unix_time(timeline: Timeline, point: int | datetime) -> None:
    """Fail if `point` looks like a Unix time and is not known to be a revision.

    A restore skips revisions, and a key from the backup seems to exist at all of them.
    """
    if not isinstance(point, int) or point not in UNIX_TIMES or len(timeline.groups) > 1:
        return

    async def get(revision: int) -> Item | None:
        query, caller = Query(), timeline.caller
        query.get.key, query.get.revision = timeline.key, revision
        route = caller.dispatcher.route(timeline.groups[0])
        return await caller.query(route, query, GET, timeline.timeout)

    seconds = point if point < 10**11 else point // 1000
    message = f"revision {point} is not in the history; for a Unix time, write @{seconds}"
    try:
        await get(point)
    except FutureRevision:
        raise FutureRevision(message) from None
    except Compacted as error:
        item = await get(error.oldest_revision)
        if item is None or item.mod_revision != point:
            raise Compacted(message, error.oldest_revision) from None


async def time_of(timeline: Timeline, revision: int) -> datetime | None:
    """Find the time of `revision` by bisection. Return None if it is unknown or uncertain."""
    if not timeline.is_recorded:
        return None
    (group,) = timeline.groups
    bounds = await _resolve(timeline, group, 1)
    if not bounds.oldest_us or revision <= bounds.undated_revision:
        return None
    low, high, found = bounds.oldest_us, bounds.now_us + 1, 0
    while low < high:
        middle = (low + high) // 2
        reached = (await _resolve(timeline, group, middle)).revision
        if not reached:
            return None
        if reached < revision:
            low = middle + 1
        else:
            high, found = middle, reached
    may_be_compacted = low == bounds.oldest_us and not bounds.undated_revision and found > revision
    return from_microseconds(low) if found and not may_be_compacted else None


async def changes_around(
    timeline: Timeline, time_us: int, *, latest: int = 0
) -> AsyncIterator[HistoryEvent]:
    """Yield each group's `latest` newest changes, and then those near `time_us`, newest first."""
    for group in timeline.groups:
        floor = (await _resolve(timeline, group, max(1, time_us - LOOKBACK_US))).revision
        ceiling = (await _resolve(timeline, group, time_us + LOOKBACK_US)).revision
        changes = partial(timeline.changes, group, keys_only=True)
        if latest:
            async for change in changes(after=ceiling, limit=latest):
                yield change
        if ceiling:
            async for change in changes(after=floor, until=ceiling):
                yield change


async def _resolve(timeline: Timeline, group: int, time_us: int) -> TimeResult:
    """Unlike `Timeline.resolve`, accept wrong clocks: a revision is the remedy for them."""
    return (await replace(timeline, groups=(group,)).query_time(time_us))[group]
