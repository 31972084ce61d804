"""Read all changes of a cluster for a continuous backup, without pausing writers."""

import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from statistics import median_low

from kvorum._cluster.archive_lag import record_archive
from kvorum._core.results import Decoder
from kvorum._core.routing import CATALOG_GROUP
from kvorum._errors import InvalidRequest
from kvorum._kv.key_value import KeyValue
from kvorum_proto.archive_pb2 import SegmentGroup
from kvorum_proto.command_pb2 import ChangePage, ChangesQuery, ChangesResult, Query
from kvorum_proto.levels import ARCHIVE_LEVEL

CLOCK_ROUND_US_MAX = 20_000_000
CHANGES: Decoder[ChangesResult] = Decoder("changes", lambda result: result.changes)
BACKUP_HEADER: Decoder[bytes] = Decoder("backup_header", lambda result: result.backup_header)


@dataclass(frozen=True, slots=True)
class Cut:
    """The position of a cluster at one time. See `SegmentHeader` for the fields."""

    time_us: int
    clock_offset_us: int
    groups: list[SegmentGroup]
    catalog: bytes


class ChangeFeed:
    """The queries of `kvorum backup follow`. They require the capability `backup`."""

    def __init__(self, client: KeyValue) -> None:
        self._caller = client._caller

    async def connect(self) -> bytes:
        """Check the feature level and the permission, and return the cluster's id."""
        await self._caller.table("backup follow", None)
        if self._caller.dispatcher.directory.level < ARCHIVE_LEVEL:
            raise InvalidRequest(
                f"a continuous backup requires feature level {ARCHIVE_LEVEL}; upgrade all nodes "
                "and run 'kvorum cluster level'"
            )
        await self._catalog()
        return self._caller.dispatcher.cluster_id

    async def cut(self) -> Cut:
        """Return the current position, without `after` and `floor`."""
        # Each round must end in all partitions before the next starts.
        starts = await self._positions(await_prepared=False)
        clocks, local_us = await self._clocks()
        time_us = median_low(one.now_us for one in clocks)
        catalog = await self._catalog()
        cuts = await self._positions(await_prepared=True)
        # A transaction with a write in the cut had been prepared in all its partitions.
        ends = await self._positions(await_prepared=True)
        groups = [
            SegmentGroup(
                start=start.revision, log_time=at.log_time, cut=cut.revision, through=end.revision
            )
            for start, at, cut, end in zip(starts, clocks, cuts, ends, strict=True)
        ]
        return Cut(time_us, time_us - local_us, groups, catalog)

    async def pages(self, group: int, after: int, until: int) -> AsyncIterator[ChangePage]:
        """Yield the changes in `(after, until]`, oldest first, or raise `Compacted`."""
        query = Query(changes=ChangesQuery(after_revision=after, until_revision=until))
        has_more = after != until
        while has_more:
            route = self._caller.dispatcher.route(group)
            result = await self._caller.query(route, query, CHANGES, None)
            yield result.page
            query.changes.cursor, has_more = result.cursor, bool(result.cursor)
            if result.page.changes:
                # A compaction of what has been read must not fail the rest.
                query.changes.after_revision = result.page.changes[-1].item.mod_revision - 1

    async def record(self, time_us: int, interval_seconds: float) -> None:
        """Report that the archive is complete up to `time_us`, or with 0 that there is none."""
        await record_archive(self._caller, time_us, interval_seconds)

    async def _clocks(self) -> tuple[list[ChangesResult], int]:
        """Return the positions, and the local time at which they were read."""
        while True:
            started_us = time.time_ns() // 1000
            positions = await self._positions(await_prepared=False)
            # A stalled round would look like a clock that was set, and so cause a gap.
            if (local_us := time.time_ns() // 1000) - started_us < CLOCK_ROUND_US_MAX:
                return positions, local_us

    async def _positions(self, *, await_prepared: bool) -> list[ChangesResult]:
        caller, query = self._caller, Query(changes=ChangesQuery(await_prepared=await_prepared))
        routes = map(caller.dispatcher.route, (await caller.table("backup follow", None)).groups)
        calls = [caller.start_query(route, query, CHANGES, None) for route in routes]
        return await caller.finish_all(calls)

    async def _catalog(self) -> bytes:
        route = self._caller.dispatcher.route(CATALOG_GROUP)
        return await self._caller.query(route, Query(backup_header={}), BACKUP_HEADER, None)
