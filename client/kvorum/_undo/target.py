"""Validate the target of a revert, find its time, and list the changes around it.

A *point* is a revision or a time. The *target* is the point to revert to.
"""

from collections.abc import AsyncIterator
from dataclasses import replace
from datetime import datetime
from functools import partial

from kvorum._core.results import GET
from kvorum._errors import Compacted, FutureRevision, InvalidRequest
from kvorum._kv.ranges.timeline import UNIX_TIMES, Timeline, as_point, lower_bound, unix_time_hint
from kvorum._types import Item, Time
from kvorum_proto.command_pb2 import HistoryEvent, Query, TimeResult
from kvorum_proto.text.times import RelativeTime, from_microseconds, to_microseconds
from kvorum_proto.wire.rules import CLOCK_SKEW_US_MAX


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
    if isinstance(point, RelativeTime):  # an age such as '10m ago' names no particular change
        return point
    time_us = to_microseconds(point)
    # This rejects the first change after a clock was set back. The microsecond before that change
    # has occurred only once, but does not directly precede it.
    await timeline.resolve(time_us)
    if len(timeline.groups) > 1:
        # A state includes a whole transaction from its first write in any group.
        search = partial(changes_between, timeline, until_us=time_us, transactions_only=True)
        # The start of each transaction that has a write at exactly this time.
        named = {
            change.author.transaction: change.author.started_us
            async for change in search(time_us - 1)
        }
        if named:
            # An outage can delay a write indefinitely, but no write precedes a prepare.
            started_us = min(time_us, *named.values()) - CLOCK_SKEW_US_MAX
            async for change in search(started_us):
                if change.author.transaction in named:
                    time_us = min(time_us, change.time_us)
    return from_microseconds(time_us - 1)


async def reject_unix_time(timeline: Timeline, point: int | datetime) -> None:
    """Fail if `point` looks like a Unix time and is not known to be a revision.

    A restore can raise the revisions into the range of Unix times. A key from the backup then seems
    to exist at every skipped revision, so a time that is passed as a revision would be accepted.
    """
    if not isinstance(point, int) or point not in UNIX_TIMES or len(timeline.groups) > 1:
        return

    async def get(revision: int) -> Item | None:
        caller = timeline.caller
        query = Query()
        query.get.key, query.get.revision = timeline.key, revision
        route = caller.dispatcher.route(timeline.groups[0])
        return await caller.query(route, query, GET, timeline.timeout)

    message = f"revision {point} is not in the history{unix_time_hint(point)}"
    try:
        await get(point)  # succeeds if the revision is in the history
    except FutureRevision:
        raise FutureRevision(message) from None
    except Compacted as error:
        # A compacted number is still known to be a revision if it is the key's mod revision.
        item = await get(error.oldest_revision)
        if item is None or item.mod_revision != point:
            raise Compacted(message, error.oldest_revision) from None


async def time_of(timeline: Timeline, revision: int) -> datetime | None:
    """Find the time of `revision` by bisection. Return None if it is unknown or uncertain."""
    (group,) = timeline.groups
    # The time 1 precedes the history, so the result has the oldest available time.
    bounds = await _resolve(timeline, group, 1)
    if not bounds.oldest_us or revision <= bounds.undated_revision:
        return None
    # Find the first time at which the group had reached `revision`.
    low, high = bounds.oldest_us, bounds.now_us + 1
    found = 0  # the revision at `high`
    while low < high:
        middle = (low + high) // 2
        reached = (await _resolve(timeline, group, middle)).revision
        if not reached:  # a wrong clock or a compaction
            return None
        if reached < revision:
            low = middle + 1
        else:
            high = middle
            found = reached
    # If the oldest known time is already past `revision`, that revision may be much older.
    may_be_compacted = low == bounds.oldest_us and not bounds.undated_revision and found > revision
    return from_microseconds(low) if found and not may_be_compacted else None


async def changes_between(
    timeline: Timeline, after_us: int, until_us: int, *, transactions_only: bool = False
) -> AsyncIterator[HistoryEvent]:
    """Yield each group's changes in (`after_us`, `until_us`], newest first, without values."""
    for group in timeline.groups:
        floor = await _resolve(timeline, group, max(1, after_us))
        ceiling = await _resolve(timeline, group, max(1, until_us))
        after = lower_bound(floor)
        until = ceiling.revision or ceiling.latest_revision
        if until <= after:
            continue
        async for change in timeline.changes(
            group, after=after, until=until, keys_only=True, transactions_only=transactions_only
        ):
            if after_us < change.time_us <= until_us:
                yield change


async def _resolve(timeline: Timeline, group: int, time_us: int) -> TimeResult:
    """Resolve `time_us` in `group`. Unlike `Timeline.resolve`, tolerate a wrong clock.

    A revert to a revision is the remedy for such a clock, and must not fail because of it.
    """
    return (await replace(timeline, groups=(group,)).query_time(time_us))[group]
