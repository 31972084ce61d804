"""Read the present and the past state that a revert compares."""

from collections.abc import AsyncIterator
from datetime import datetime
from functools import partial

from kvorum._kv.ranges.cuts import Cut, present_revisions
from kvorum._kv.ranges.past_cuts import past_cut
from kvorum._kv.ranges.scans import RangeScan, get_at
from kvorum._kv.ranges.timeline import Timeline, item_at
from kvorum._types import Item


async def present(timeline: Timeline) -> AsyncIterator[Item]:
    """Return an iterator over the current items. Later writes do not affect it."""
    return _items(timeline, Cut(await present_revisions(timeline)))


async def past(
    timeline: Timeline, point: int | datetime, *, with_prepared: bool = True
) -> AsyncIterator[Item]:
    """Return an iterator over the items at `point`. See `past_cut` for `with_prepared`."""
    cut = await past_cut(
        timeline, point, with_prepared=with_prepared, precedes_change=not with_prepared
    )
    if isinstance(point, int) and not timeline.range_end:
        return _version(timeline, point)
    return _items(timeline, cut)


async def _version(timeline: Timeline, revision: int) -> AsyncIterator[Item]:
    get = partial(get_at, timeline, timeline.key, timeline.groups[0])
    if item := await item_at(get, revision):
        yield item


def _items(timeline: Timeline, cut: Cut) -> AsyncIterator[Item]:
    return RangeScan.of(timeline.key, timeline.range_end).items(timeline, cut)
