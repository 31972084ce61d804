"""Find the revisions at a wall-clock time, and list past changes.

A revision is *misdated* if its time contradicts the times of the other revisions. A *point* is
either a revision or a time.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime

from kvorum._core.results import HISTORY, TIME
from kvorum._errors import (
    Compacted,
    DeadlineExceeded,
    FutureRevision,
    InvalidRequest,
    PermissionDenied,
    SeveralPartitions,
    Unavailable,
)
from kvorum._io.caller import Caller
from kvorum._operations import INT64_MAX, as_key, as_whole, range_of
from kvorum._types import Bytes, Duration, Item, Time
from kvorum_proto.command_pb2 import HistoryEvent, Query, TimeResult
from kvorum_proto.text.times import RelativeTime, from_microseconds, parse_time, to_microseconds
from kvorum_proto.wire.rules import CLOCK_SKEW_US_MAX

Revisions = dict[int, int]
"""A revision for each group."""
UNIX_TIMES = range(10**9, 10**13)
"""Numbers that may be a time in seconds or milliseconds."""


def unix_time_hint(revision: int) -> str:
    """Return the end of an error message about a `revision` that may be meant as a time."""
    seconds = revision if revision < 10**11 else revision // 1000  # a larger one is in milliseconds
    return f"; for a Unix time, write @{seconds}" if revision in UNIX_TIMES else ""


def as_point(value: int | Time, name: str) -> int | datetime:
    """Validate the argument `name`, which is a revision or a time."""
    if isinstance(value, float):
        raise TypeError(f"{name} must be a revision or a time, not float; use a datetime")
    if not isinstance(value, Time):
        return as_whole(value, name)
    try:
        return parse_time(value)
    except ValueError as error:
        raise InvalidRequest(f"{name}: {error}") from None


async def item_at(get: Callable[[int], Awaitable[Item | None]], revision: int) -> Item | None:
    """Return `get(revision)`, even if `revision` is compacted, provided that the key has not
    changed between `revision` and the oldest readable revision.
    """
    try:
        return await get(revision)
    except Compacted as error:
        item = await get(error.oldest_revision)
        if item is None or item.mod_revision > revision:
            raise
        return item


def key_or_prefix(key: Bytes | None, prefix: Bytes | None) -> tuple[bytes, bytes]:
    """Return the `(key, range_end)` of exactly one of `key` and `prefix`."""
    if (key is None) == (prefix is None):
        raise InvalidRequest("give either a key or a prefix")
    return range_of(None, None, prefix) if key is None else (as_key(key), b"")


@dataclass(frozen=True, slots=True)
class Timeline:
    """The history of a range in `groups`, or of the single `key` if `range_end` is empty."""

    caller: Caller
    key: bytes
    range_end: bytes
    groups: Sequence[int]
    timeout: Duration | None

    @classmethod
    async def of(
        cls, caller: Caller, key: bytes, range_end: bytes, timeout: Duration | None, request: str
    ) -> Timeline:
        table = await caller.table(request, timeout)
        groups = table.groups_of_range(key, range_end) if range_end else (table.group_of(key),)
        return cls(caller, key, range_end, groups, timeout)

    async def now(self) -> Revisions:
        """Return the current revisions, which include all committed transactions."""
        return await self.caller.revisions(self.groups, self.key, self.range_end, self.timeout)

    async def at(self, point: int | datetime) -> Revisions:
        """Return the revisions at `point`. Revision 0 means the latest."""
        if isinstance(point, int):
            if point and len(self.groups) > 1:
                raise SeveralPartitions(
                    "the range spans several partitions, whose revisions differ, so it cannot be "
                    "read at one revision: give a time instead, or give its keys a common hash "
                    "tag (keys with the same text in braces, such as {a}/1 and {a}/2, share a "
                    f"partition){unix_time_hint(point)}"
                )
            return dict.fromkeys(self.groups, point)
        if isinstance(point, RelativeTime):
            await self._check_own_clock(point)
        results = await self.resolve(to_microseconds(point))
        # A group whose first dated write is after `point` is at its last undated revision, but only
        # if `point` is known to follow all undated revisions.
        follows_undated = await self._follows_undated(to_microseconds(point), results)
        found = {}
        for group, result in results.items():
            if result.revision:
                found[group] = result.revision
            elif follows_undated and result.undated_revision:
                found[group] = result.undated_revision
            else:
                raise _too_old(point, list(results.values()))
        return found

    async def _follows_undated(self, time_us: int, results: dict[int, TimeResult]) -> bool:
        """Return whether `time_us`, which gave `results`, is known to follow all undated revisions.

        Those precede the dated revisions of every group, so it is enough that any group has a dated
        revision at `time_us`, or that `time_us` is the instant before the first dated write.
        """
        if any(result.revision for result in results.values()):
            return True
        if time_us == _last_undated_us(results.values()):
            return True
        groups = (await self.caller.table("history", self.timeout)).groups
        is_compacted = not all(result.undated_revision for result in results.values())
        if is_compacted or len(groups) == len(results):
            return False
        try:
            everywhere = await replace(self, groups=groups).query_time(time_us)
        except DeadlineExceeded, Unavailable:
            return False  # the history of a key must stay readable while other groups are down
        return any(result.revision for result in everywhere.values())

    async def may_precede_undated(self, time_us: int) -> bool:
        """Return whether undated changes, such as those before a restore, may follow `time_us`."""
        results = await self.query_time(time_us)
        # Revision 1 is the empty state.
        has_undated = any(result.undated_revision > 1 for result in results.values())
        return has_undated and not await self._follows_undated(time_us, results)

    async def has_dated_revision(self) -> bool:
        # The time 0 precedes the history, so each result has the oldest available time.
        return any(result.oldest_us for result in (await self.query_time(0)).values())

    async def restore_point(self) -> int | datetime:
        """Return a point after all earlier writes and before all later ones."""
        if len(self.groups) == 1:
            return (await self.now())[self.groups[0]]
        written_us = 0
        with suppress(PermissionDenied):  # write permission is enough to read the clocks
            written_us = await self._future_change_us()
        clocks = await self._clocks()
        if written_us > max(clocks) + CLOCK_SKEW_US_MAX:
            raise InvalidRequest(
                f"a change is dated {_text(written_us)}, but the cluster's clock shows "
                f"{_text(max(clocks))}; correct the wrong clock, or save a backup instead"
            )
        point_us = max(written_us, *clocks)
        # Wait until the slowest clock has passed the result, so that later writes get later times.
        await asyncio.sleep((point_us - min(clocks) + 1) / 1e6)
        return from_microseconds(point_us)

    async def _clocks(self) -> list[int]:
        return [result.now_us for result in (await self.query_time(0)).values()]

    async def _future_change_us(self) -> int:
        """Return the time of the last change that the current time does not select, or 0.

        Such a change exists after a clock was set back, or if a new leader's clock is behind.
        """
        latest_us = 0
        for group, result in (await self.query_time(max(await self._clocks()))).items():
            async for change in self.changes(
                group, after=lower_bound(result), limit=1, keys_only=True, allow_compacted=True
            ):
                latest_us = max(latest_us, change.time_us)
        return latest_us

    async def readable_point(self, point: datetime) -> datetime:
        """Return a time that `at` accepts for the state at `point`, a result of `restore_point`.

        In a new or restored cluster, `at` accepts no time earlier than the instant before the first
        dated write. An earlier `point` has the same state, so it is moved to that instant.
        """
        results = (await self.query_time(to_microseconds(point))).values()
        start_us = _last_undated_us(results)
        if start_us and all(result.undated_revision for result in results):
            return from_microseconds(start_us)
        return point

    async def compacted_revision(self, group: int) -> int:
        """Return the last revision of `group` whose changes are no longer listed, or 0."""
        query = Query()
        route = self.caller.dispatcher.route(group)
        query.history.key, query.history.range_end = self.key, self.range_end
        query.history.after_revision = INT64_MAX  # no change is listed
        return (await self.caller.query(route, query, HISTORY, self.timeout)).compacted_revision

    async def _check_own_clock(self, point: RelativeTime) -> None:
        """Reject an age such as "10m ago" if this machine's clock disagrees with the leader's."""
        sent_us = time.time_ns() // 1000
        leader_us = max(await self._clocks())
        now_us = time.time_ns() // 1000
        if not sent_us - CLOCK_SKEW_US_MAX <= leader_us <= now_us + CLOCK_SKEW_US_MAX:
            raise InvalidRequest(
                f"the clock of the leader shows {_text(leader_us)}, but this machine's shows "
                f"{_text(now_us)}; correct the clock, or replace the age with the leader's time "
                f"{_text(max(0, to_microseconds(point) + leader_us - now_us))}"
            )

    async def resolve(self, time_us: int) -> dict[int, TimeResult]:
        """Query each group for `time_us`. Fail if that time is in the future, or if a misdated
        revision makes the state of the range uncertain.
        """
        results = await self.query_time(time_us)
        now_us = max(result.now_us for result in results.values())
        if time_us > now_us + CLOCK_SKEW_US_MAX:
            raise FutureRevision(
                f"{_text(time_us)} is in the future: the cluster's clock shows {_text(now_us)}; "
                "check the time and its zone"
            )
        for group, result in results.items():
            if not result.misdated_revision:
                continue
            # The revision at that time lies within these bounds. If the range did not change
            # between them, all candidates show the same state.
            after = result.earliest_revision
            until = result.latest_revision
            changes = self.changes(group, after=after, until=until, limit=1, keys_only=True)
            if not after or [change async for change in changes]:
                remedy = "a revision or another time" if len(results) == 1 else "another time"
                raise InvalidRequest(
                    f"the state at {_text(time_us)} is uncertain, because a wrong clock dated "
                    f"revision {result.misdated_revision} of partition {group}; choose {remedy} "
                    "from the history, or select fewer keys"
                )
            result.revision = until
            result.misdated_revision = 0
        return results

    async def query_time(self, time_us: int) -> dict[int, TimeResult]:
        """Return each group's response for `time_us`. Fail if the leaders' clocks disagree."""
        query = Query()
        caller = self.caller
        clock = asyncio.get_running_loop().time
        query.time.key, query.time.range_end = self.key, self.range_end
        query.time.time_us = time_us
        routes = map(caller.dispatcher.route, self.groups)
        sent = clock()
        calls = [caller.start_query(route, query, TIME, self.timeout) for route in routes]
        results = dict(zip(self.groups, await caller.finish_all(calls), strict=True))
        clocks = [(result.now_us, group) for group, result in results.items()]
        (slow_us, slow) = min(clocks)
        (fast_us, fast) = max(clocks)
        # The leaders read their clocks at different moments of the round trip.
        if fast_us - slow_us > CLOCK_SKEW_US_MAX + (clock() - sent) * 1e6:
            raise InvalidRequest(
                f"the clock of the leader of partition {slow} shows {_text(slow_us)}, but that of "
                f"partition {fast} shows {_text(fast_us)}; correct the wrong clock"
            )
        return results

    async def changes(
        self,
        group: int,
        *,
        after: int = 0,
        until: int = 0,
        limit: int = 0,
        keys_only: bool = False,
        transactions_only: bool = False,
        started_until_us: int = 0,
        allow_compacted: bool = False,
    ) -> AsyncIterator[HistoryEvent]:
        """Yield the retained changes in `group`, newest first.

        The revision `after` is an exclusive lower bound, and `until` an inclusive upper bound; 0
        means no bound. If `after` is compacted, raise `Compacted` unless `allow_compacted` is set.
        With `transactions_only`, a node may omit the transactions that started after
        `started_until_us`.
        """
        query = Query()
        count = 0
        request = query.history
        route = self.caller.dispatcher.route(group)
        request.key, request.range_end = self.key, self.range_end
        request.after_revision = after
        request.keys_only = keys_only
        request.transactions_only = transactions_only
        request.started_until_us = started_until_us
        request.until_revision = until
        request.limit = limit
        while True:
            page = await self.caller.query(route, query, HISTORY, self.timeout)
            if 0 < after < page.compacted_revision and not allow_compacted:
                raise Compacted(
                    f"revision {after} was compacted while it was read", page.compacted_revision
                )
            for change in page.changes[: limit - count if limit else None]:
                yield change
            count += len(page.changes)
            if not page.cursor or 0 < limit <= count:
                return
            request.cursor = page.cursor
            if limit:
                request.limit = limit - count
            else:
                request.limit = 0  # full pages skip the changes after `until` faster


def lower_bound(result: TimeResult) -> int:
    """Return a revision that had been reached at the time of `result`, or 0 if none is known."""
    # The time is either resolved, or ambiguous after a wrong clock, or before all dated revisions.
    return result.revision or result.earliest_revision or result.undated_revision


def _text(time_us: int) -> str:
    return from_microseconds(time_us).isoformat()


def _last_undated_us(results: Iterable[TimeResult]) -> int | None:
    """Return the instant before the first dated write. All undated writes precede that instant."""
    return min((result.oldest_us - 1 for result in results if result.oldest_us), default=None)


def misordered_error(time_us: int) -> InvalidRequest:
    """Return the error for a revert that would keep the change that its `before` names."""
    return InvalidRequest(
        f"a transaction follows the change at {_text(time_us)} but has an earlier time, as when "
        "the leaders' clocks differ; choose an earlier time, or select fewer keys"
    )


def _too_old(moment: datetime, results: Sequence[TimeResult]) -> Compacted:
    compacted = [
        result.oldest_us
        for result in results
        if not result.revision and not result.undated_revision
    ]
    oldest_us = max(compacted, default=0) or _last_undated_us(results)
    oldest = f"is {_text(oldest_us)}" if oldest_us else "will be that of the next write"
    return Compacted(
        f"{moment.isoformat()} is before the retained history; the oldest available time {oldest} "
        "(the server options undo_age_ms, undo_bytes_max and history_age_ms limit the history)",
        0,
    )
