"""Read all changes of a cluster for a continuous backup, without pausing writers."""

import asyncio
import time
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass
from functools import partial
from statistics import median_low

from kvorum._cluster.archives import archives_of, record_archive
from kvorum._cluster.backup import all_of
from kvorum._cluster.status import cluster_status, has_leaders
from kvorum._core.results import Decoder
from kvorum._core.routing import CATALOG_GROUP
from kvorum._errors import Compacted, FutureRevision
from kvorum._kv.key_value import KeyValue
from kvorum._types.status import ArchiveStatus
from kvorum_proto.archive_pb2 import SegmentGroup
from kvorum_proto.command_pb2 import (
    ChangePage,
    ChangesQuery,
    ChangesResult,
    HistoryEvent,
    Query,
    RecordArchive,
)
from kvorum_proto.runtime.clock import boot_time
from kvorum_proto.wire.backup_file import checksum_of

CLOCK_ROUND_US_MAX = 20_000_000
DIGEST_READS_MAX = 8
"""Few digests are read concurrently, because each needs a whole page of changes."""
CHANGES: Decoder[ChangesResult] = Decoder("changes", lambda result: result.changes)
BACKUP_HEADER: Decoder[bytes] = Decoder("backup_header", lambda result: result.backup_header)


@dataclass(frozen=True, slots=True)
class Cut:
    time_us: int
    """The median of the leaders' wall clocks."""
    clock_offset_us: int
    """`time_us` minus the archiver's wall clock."""
    groups: list[SegmentGroup]
    catalog: bytes
    """An encoded `BackupHeader` with the feature level, the settings and the users."""
    monotonic_us: int = 0
    """The archiver's monotonic clock, at most `delay_us` after the leaders' clocks were read."""
    delay_us: int = 0
    skew_us: int = 0
    """The largest difference between a leader's clock and `time_us`."""


def digest_of(change: HistoryEvent) -> bytes:
    """Return a digest that distinguishes `change` from a change that has reused its revision.

    Archives store the digest, so its formula must not change.
    """
    item = change.item
    numbers = b"%d %d %d " % (change.time_us, item.version, len(item.key))
    return checksum_of(numbers + item.key + item.value)


def _monotonic_us() -> int:
    return int(boot_time() * 1e6)


class ChangeFeed:
    """The queries of `kvorum backup follow`. They require the capability `backup`."""

    def __init__(self, client: KeyValue) -> None:
        self._caller = client._caller

    async def connect(self, purpose: str = "backup follow") -> bytes:
        """Check the permission, and return the cluster's id."""
        await self._caller.table(purpose, None)
        await self._catalog()  # fails without the capability `backup`
        return self._caller.dispatcher.cluster_id

    async def cut(self) -> Cut:
        """Return the current cut. Its groups lack `after` and `floor`, which `tail.Tail` sets.

        `kvorum_proto/archive.proto` defines the fields of a group.
        """
        # Each round of queries must end in all partitions before the next starts. The first round
        # precedes the reading of the clocks, so its revisions were certainly reached before
        # `time_us`.
        starts = await self._positions(await_prepared=False)
        clocks, started_us = await self._clocks()
        local_us = time.time_ns() // 1000
        monotonic_us = _monotonic_us()
        time_us = median_low(clock.now_us for clock in clocks)
        catalog = await self._catalog()
        # This round includes everything that was written or prepared before `time_us`.
        cuts = await self._positions(await_prepared=True)
        # A transaction with a write in `cuts` had been prepared in all its partitions, so one more
        # round includes its other writes.
        ends = await self._positions(await_prepared=True)
        groups = [
            SegmentGroup(
                start=start.revision,
                cut=cut.revision,
                through=end.revision,
                log_time=clock.log_time,
                log_origin_us=clock.now_us - clock.log_time * 1000,
            )
            for start, clock, cut, end in zip(starts, clocks, cuts, ends, strict=True)
        ]
        for group, end in zip(groups, ends, strict=True):
            if end.HasField("ttl_renewed_at"):
                group.ttl_renewed_at = end.ttl_renewed_at
        await self.add_digests(groups)
        return Cut(
            time_us,
            time_us - local_us,
            groups,
            catalog,
            monotonic_us=monotonic_us,
            delay_us=monotonic_us - started_us,
            skew_us=max(abs(clock.now_us - time_us) for clock in clocks),
        )

    async def add_digests(self, groups: Sequence[SegmentGroup]) -> None:
        for bounds, digest in zip(groups, await self._digests(groups), strict=True):
            bounds.change_digest = digest

    async def continues(self, groups: Sequence[SegmentGroup]) -> bool:
        """Return whether the cluster's history includes the last changes of `groups`.

        Revisions do not prove this, because a cluster reuses them after it has returned to a disk
        snapshot. A compacted change, or one without a digest, counts as included.
        """
        try:
            digests = await self._digests(groups)
        except FutureRevision:
            return False
        for bounds, digest in zip(groups, digests, strict=True):
            if digest and bounds.change_digest and digest != bounds.change_digest:
                return False
        return True

    async def _digests(self, groups: Sequence[SegmentGroup]) -> list[bytes]:
        """Return the digest of each partition's revision `through`, or b"" if it has none."""
        reads = asyncio.Semaphore(DIGEST_READS_MAX)

        async def read(group: int, revision: int) -> bytes:
            async with reads:
                change = await self.first_change(group, revision)
            return b"" if change is None else digest_of(change)

        return await all_of(read(group, bounds.through) for group, bounds in enumerate(groups, 1))

    async def first_change(self, group: int, revision: int) -> HistoryEvent | None:
        """Return the first change of `revision`, or None if the history lacks it."""
        if revision <= 1:  # the revision of a new partition
            return None
        with suppress(Compacted):
            async with aclosing(self.pages(group, revision - 1, revision)) as pages:
                async for page in pages:
                    if page.changes:
                        return page.changes[0]
        return None

    async def pages(self, group: int, after: int, until: int) -> AsyncGenerator[ChangePage]:
        """Yield the changes in `(after, until]`, oldest first, or raise `Compacted`."""
        query = Query(changes=ChangesQuery(after_revision=after, until_revision=until))
        has_more = after != until
        while has_more:
            route = self._caller.dispatcher.route(group)
            result = await self._caller.query(route, query, CHANGES, None)
            yield result.page
            query.changes.cursor = result.cursor
            has_more = bool(result.cursor)
            if result.page.changes:
                # A compaction of the revisions that have been read must not fail the next page. The
                # last revision may continue on that page, so it stays in the range.
                query.changes.after_revision = result.page.changes[-1].item.mod_revision - 1

    async def record(self, report: RecordArchive) -> None:
        await record_archive(self._caller, report)

    async def reported_archives(self) -> tuple[ArchiveStatus, ...]:
        caller = self._caller
        dispatcher = caller.dispatcher
        status = await cluster_status(
            caller.environment.dial,
            dispatcher.addresses(),
            caller.seconds(None),
            dispatcher.cluster_id,
            until=partial(has_leaders, [CATALOG_GROUP]),
        )
        return archives_of(status)

    async def _clocks(self) -> tuple[list[ChangesResult], int]:
        """Return each leader's clock, and the monotonic time at which the clocks were requested."""
        while True:
            started_us = _monotonic_us()
            positions = await self._positions(await_prepared=False)
            # A stalled round would look like a clock that was set, and so cause a gap.
            if _monotonic_us() - started_us < CLOCK_ROUND_US_MAX:
                return positions, started_us

    async def _positions(self, *, await_prepared: bool) -> list[ChangesResult]:
        """Return the current revision and clocks of each partition."""
        caller = self._caller
        query = Query(changes=ChangesQuery(await_prepared=await_prepared))
        table = await caller.table("backup follow", None)
        routes = map(caller.dispatcher.route, table.groups)
        calls = [caller.start_query(route, query, CHANGES, None) for route in routes]
        return await caller.finish_all(calls)

    async def _catalog(self) -> bytes:
        route = self._caller.dispatcher.route(CATALOG_GROUP)
        return await self._caller.query(route, Query(backup_header={}), BACKUP_HEADER, None)
