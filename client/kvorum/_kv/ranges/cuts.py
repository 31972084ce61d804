"""Find a *cut* of a range: a revision in each group, such that no transaction is split.

1. Read each group's revision, the *floor*.
2. Then read the first pages. Each read waits until the range has no write lock, so their revisions
   include every transaction that had committed before this step.
3. These revisions are a cut unless a transaction across groups wrote to the range after the floor.
4. Otherwise reserve the range, which pauses such transactions, and repeat the steps with a
   probe of one key instead of the pages. The caller reads the pages at the cut afterwards, so that
   the pause does not depend on its bandwidth.

A reservation only makes step 3 succeed, so its loss causes a retry. "Consistent reads" in
docs/develop/design.md has the proof.
"""

import asyncio
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from kvorum._core import scan as _scan
from kvorum._core.results import RANGE, Decoder
from kvorum._errors import Compacted, Locked
from kvorum._io.caller import Caller, Pending
from kvorum._io.countdown import Countdown
from kvorum._kv.ranges.reservation import Reservation, hold_seconds_for, make_way
from kvorum._kv.ranges.timeline import Revisions, Timeline
from kvorum._types import Duration, ScanResult
from kvorum_proto.command_pb2 import Query, RangeRead, TransactionPart

HOLD_FACTOR = 3
"""How long a reservation may last, as a multiple of the duration of the first attempt."""


class LaterWrite(NamedTuple):
    """A write that follows a cut, but completes a transaction that the cut would split."""

    group: int
    revision: int
    excess: int = 0
    """The sum of the increments that the written value contains, but the cut does not."""


@dataclass(frozen=True, slots=True)
class Cut:
    """A state of a range. A revision of 0 means the latest."""

    revisions: Revisions
    later: dict[bytes, LaterWrite] = field(default_factory=dict)
    first_pages: list[ScanResult] = field(default_factory=list)
    """The query's first responses, in the order of `revisions`, or none if it has not run."""


def start_page(
    caller: Caller,
    group: int,
    query: Query,
    revision: int,
    timeout: Duration | None,
    decoder: Decoder[ScanResult] = RANGE,
) -> Pending[ScanResult]:
    if revision:
        query = Query.FromString(query.SerializeToString())
        query.range.revision = revision
    route = caller.dispatcher.route(group, any_replica=query.consistency == Query.STALE)
    return caller.start_query(route, query, decoder, timeout)


async def present_revisions(timeline: Timeline) -> Revisions:
    """Return a cut that includes all acknowledged writes."""
    return (await present_cut(timeline, _probe(timeline))).revisions


async def present_cut(
    timeline: Timeline, query: Query, decoder: Decoder[ScanResult] = RANGE
) -> Cut:
    """Return a cut for the range `query` that includes all acknowledged writes.

    The cut of a count always has its `first_pages`. A stale `query` reads each group independently.
    """
    if len(timeline.groups) <= 1 or query.consistency == Query.STALE:
        return await _read(timeline, query, decoder)
    caller = timeline.caller
    clock = asyncio.get_running_loop().time
    with caller.countdown(timeline.timeout) as countdown:
        started_at = clock()
        floor, cut = await _floor_and_cut(timeline, query, countdown, decoder)
        hold_seconds = hold_seconds_for(HOLD_FACTOR * (clock() - started_at))
        attempts = 0
        while not await _is_whole(replace(timeline, timeout=countdown.remaining), floor, cut):
            if attempts:
                await caller.back_off(attempts, countdown.remaining)
            attempts += 1
            floor, cut = await _under_reservation(timeline, query, countdown, hold_seconds)
        return cut


async def _read(timeline: Timeline, query: Query, decoder: Decoder[ScanResult] = RANGE) -> Cut:
    caller = timeline.caller
    if not query.range.count_only:
        query = _scan.with_short_pages(query)
    calls = [
        start_page(caller, group, query, 0, timeline.timeout, decoder) for group in timeline.groups
    ]
    pages = await caller.finish_all(calls)
    revisions = {group: page.revision for group, page in zip(timeline.groups, pages, strict=True)}
    return Cut(revisions, first_pages=pages)


def _probe(timeline: Timeline) -> Query:
    query = Query()
    query.range.key, query.range.range_end = timeline.key, timeline.range_end
    query.range.limit = 1
    query.range.keys_only = True
    return query


async def _floor(timeline: Timeline) -> Revisions:
    query = _probe(timeline)
    query.range.ignores_locks = True  # waiting would delay the transactions that follow
    query.consistency = Query.OPTIMISTIC  # a floor that is too low only makes the check stricter
    return (await _read(timeline, query)).revisions


async def _floor_and_cut(
    timeline: Timeline, query: Query, countdown: Countdown, decoder: Decoder[ScanResult] = RANGE
) -> tuple[Revisions, Cut]:
    floor = await _floor(replace(timeline, timeout=countdown.remaining))
    return floor, await _read(replace(timeline, timeout=countdown.remaining), query, decoder)


async def _is_whole(timeline: Timeline, floor: Revisions, cut: Cut) -> bool:
    """Return whether the history shows no write of a transaction between `floor` and `cut`."""

    async def is_whole_in(group: int) -> bool:
        changes = timeline.changes(
            group,
            after=floor[group],
            until=cut.revisions[group],
            limit=1,
            keys_only=True,
            transactions_only=True,
        )
        try:
            return not [change async for change in changes]
        except Compacted:
            return False

    changed = [group for group, revision in cut.revisions.items() if revision > floor[group]]
    results = await asyncio.gather(*map(is_whole_in, changed), return_exceptions=True)
    for result in results:
        if isinstance(result, BaseException):
            raise result
    return all(results)


async def _under_reservation(
    timeline: Timeline, query: Query, countdown: Countdown, hold_seconds: float
) -> tuple[Revisions, Cut]:
    if not countdown.remaining:
        raise Locked(
            f"transactions kept changing the range for {countdown.seconds:g} s, so it could not be "
            "read consistently; increase the timeout, or pass max_staleness to read each "
            "partition at its own time"
        )
    part = TransactionPart(scans=[RangeRead(key=timeline.key, range_end=timeline.range_end)])
    parts = dict.fromkeys(timeline.groups, part)
    if notify := make_way.get():
        notify(timeline.caller, parts)
    reservation = Reservation(timeline.caller, parts)
    try:
        # If this fails, the reads report the cause, such as a transaction in doubt.
        deadline = asyncio.get_running_loop().time() + countdown.remaining / 2
        await reservation.acquire(hold_seconds, deadline)
        if query.range.count_only:
            return await _floor_and_cut(timeline, query, countdown)
        floor, probed = await _floor_and_cut(timeline, _probe(timeline), countdown)
        return floor, Cut(probed.revisions)
    finally:
        reservation.release()
