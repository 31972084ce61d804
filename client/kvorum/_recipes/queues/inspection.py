"""Count and list the jobs of a queue, and find their ages.

These reads do not wait for transactions. Otherwise a consumer that dies during its commit would
block them, and a waiting read would in turn delay the commits of the other consumers.

Ages come from the history, which has the time of each revision on the leader's clock. They
therefore cost no write.
"""

from collections.abc import AsyncIterator, Iterable, Sequence
from dataclasses import dataclass, replace
from operator import attrgetter
from typing import NamedTuple

from kvorum._core.results import HISTORY, RANGE, TIME, Decoder
from kvorum._errors import DeadlineExceeded, Unavailable
from kvorum._io.caller import Pending
from kvorum._kv.reading import allow_staleness
from kvorum._operations import prefix_end
from kvorum._recipes.client import RecipeClient
from kvorum._recipes.queues.info import JobInfo, JobState, QueueCounts, QueueInfo
from kvorum._recipes.queues.keys import Keys
from kvorum._types import Duration, Item, ScanResult
from kvorum_proto.command_pb2 import (
    AwaitJob,
    HistoryQuery,
    Query,
    Range,
    StoredJob,
    TimeQuery,
    TimeResult,
)
from kvorum_proto.wire.job_failure import PAYLOAD_LOST, STATE_LOST, decode_failure
from kvorum_proto.wire.queue_keys import DIGITS, NEVER, digits_of

LISTED_PAGE_JOBS = 32
"""A listing reads small pages, because it includes the payloads, by default up to 1.5 MiB each."""
FILTERED_PAGE_JOBS = 512
OLDEST_CANDIDATES = 32
"""The number of jobs at the front of the line among which the oldest is sought. The first job need
not be the oldest, because a retried job enters the line again at its former position.
"""
LEADER_SECONDS = 0.5
"""How long a count with `max_staleness` waits for the leader to report the waiting consumers."""

_WAITERS: Decoder[int] = Decoder(
    "await_job", lambda result: result.await_job.waiters, request="count"
)


class Age(NamedTuple):
    seconds: float | None = None
    is_older: bool = False


class _JobItems(NamedTuple):
    """The keys of one job, in the order of `Keys.stored`, its claim and its options."""

    payload: Item | None
    in_line: Item | None
    delayed: Item | None
    failed: Item | None
    counter: Item | None
    claim: Item | None
    options: Item | None

    @property
    def has_state(self) -> bool:
        return bool(self.in_line or self.delayed or self.failed)

    @property
    def is_incomplete(self) -> bool:
        return any(self) and not (self.payload and self.has_state)


@dataclass(frozen=True, slots=True)
class Inspection:
    """The reads of one call on a queue, with the call's options."""

    client: RecipeClient
    keys: Keys
    timeout: Duration | None
    max_staleness: Duration | None = None

    async def counts(self) -> QueueCounts:
        keys = self.keys
        in_line, running, delayed, failed, paused = await self._count(
            keys.job, keys.held, keys.delayed, keys.failed, keys.paused
        )
        consumers = await self._waiters()
        # The counts are separate reads, so they may contradict each other.
        waiting = max(0, in_line - running)
        blocked = halted = 0
        if delayed or failed:
            scheduled, halted = await self._count(keys.later, keys.halted)
            blocked = max(0, delayed - scheduled)
        return QueueCounts(
            waiting, running, delayed - blocked, failed, consumers, blocked, halted, bool(paused)
        )

    async def _waiters(self) -> int:
        """Return the number of consumers that wait in the leader."""
        caller = self.client.caller
        table, timeout = await caller.connect("count", self.timeout)
        route = caller.route(table, self.keys.job)
        query = Query(await_job=AwaitJob(queue=self.keys.prefix, count_only=True))
        if self.max_staleness is None:
            return await caller.query(route, query, _WAITERS, timeout)
        seconds = min(caller.seconds(timeout), LEADER_SECONDS)
        try:
            return await caller.query(route, query, _WAITERS, seconds)
        except Unavailable, DeadlineExceeded:  # a stale read must work without a leader
            return 0

    async def _count(self, *prefixes: bytes) -> list[int]:
        pages = await self._read(
            Range(key=prefix, range_end=prefix_end(prefix), count_only=True) for prefix in prefixes
        )
        return [page.count for page in pages]

    async def summary(self, name: bytes) -> QueueInfo:
        counts = await self.counts()
        has_jobs = counts.waiting or counts.running or counts.delayed
        return QueueInfo(name, counts, *(await self._oldest(counts) if has_jobs else Age()))

    async def _oldest(self, counts: QueueCounts) -> Age:
        """Return the longest time for which a job has been available or blocked."""
        keys = self.keys
        line, later = await self._read(
            Range(key=prefix, range_end=prefix_end(prefix), limit=limit, keys_only=True)
            for prefix, limit in ((keys.job, OLDEST_CANDIDATES), (keys.later, 1))
        )
        clock = await self._clock()
        ages = []
        if line.items:
            ages += await self._ages([min(line.items, key=attrgetter("mod_revision"))], clock)
        if counts.blocked and not counts.halted:  # as behind a job that is retried forever
            end = prefix_end(keys.delayed)
            (page,) = await self._read(
                [Range(key=keys.delayed, range_end=end, limit=OLDEST_CANDIDATES)]
            )
            ages += await self._ages(
                [item for item in page.items if item.value == NEVER][:1], clock
            )
        if later.items:  # a due job stays delayed for as long as the queue has no consumer
            due_ms = int(later.items[0].key.removeprefix(keys.later)[:DIGITS], 16)
            if (overdue := clock.now_us / 1e6 - due_ms / 1000) >= 0:
                ages.append(Age(overdue))
        return max(ages, key=lambda age: age.seconds or 0, default=Age())

    async def _clock(self) -> TimeResult:
        """Return the current time and the start of the history."""
        # A time before the history returns the history's bounds.
        (clock,) = await self._query([Query(time=TimeQuery(key=self.keys.job, time_us=1))], TIME)
        return clock

    async def _ages(self, items: Sequence[Item], clock: TimeResult) -> list[Age]:
        """Return the time since each of `items` was written."""
        queries = [
            HistoryQuery(
                key=item.key,
                after_revision=item.mod_revision - 1,
                until_revision=item.mod_revision,
                keys_only=True,
                limit=1,
            )
            for item in items
        ]
        pages = await self._query([Query(history=query) for query in queries], HISTORY)
        ages = []
        for item, page in zip(items, pages, strict=True):
            is_compacted = item.mod_revision <= page.compacted_revision
            written_us = page.changes[0].time_us if page.changes else 0
            if since_us := clock.oldest_us if is_compacted else written_us:
                ages.append(Age(max(0, clock.now_us - since_us) / 1e6, is_compacted))
            else:
                ages.append(Age())
        return ages

    async def _read(self, ranges: Iterable[Range]) -> list[ScanResult]:
        """Return the first page of each of `ranges`."""
        queries = [Query(range=read) for read in ranges]
        for query in queries:
            query.range.ignores_locks = True
        return await self._query(queries, RANGE)

    async def _query[T](self, queries: list[Query], decoder: Decoder[T]) -> list[T]:
        caller = self.client.caller
        if self.max_staleness is not None:
            for query in queries:
                allow_staleness(query, self.max_staleness)
        table, timeout = await caller.connect("scan", self.timeout)
        route = caller.route(table, self.keys.job, stale=self.max_staleness is not None)

        def start(query: Query) -> Pending[T]:
            return caller.start_query(route, query, decoder, timeout)

        return await caller.finish_each(start, queries)

    async def pages(
        self, state: JobState | None, limit: int, after: int = 0
    ) -> AsyncIterator[Iterable[JobInfo]]:
        """Yield up to `limit` jobs in `state` with ids above `after`, ordered by id. A `limit` of 0
        yields all.
        """
        listed = 0
        page_size = LISTED_PAGE_JOBS
        if limit and state in (None, "running", "failed"):  # `_ids` filters the other pages
            page_size = min(limit, page_size)
        async for jobs in self._ids(state, page_size, after=after):
            page = [job for job in await self.describe(jobs) if state in (None, job.state)]
            if limit and listed + len(page) >= limit:
                yield page[: limit - listed]
                return
            listed += len(page)
            yield page

    async def _ids(
        self, state: JobState | None, page_size: int, *, after: int = 0
    ) -> AsyncIterator[list[bytes]]:
        """Yield pages of ids that include the jobs in `state`, but no job that is added later.

        Each page is a new read, so a slow caller cannot run into a compaction.
        """
        keys = self.keys
        prefixes = {
            None: keys.stored,  # a job may have lost any of its keys
            "waiting": (keys.job,),
            "running": (keys.held,),
            "delayed": (keys.delayed,),
            "blocked": (keys.delayed,),
            "failed": (keys.failed,),
        }[state]
        keys_only = state not in ("delayed", "blocked")  # these share their state key
        limit = page_size if keys_only else FILTERED_PAGE_JOBS
        start, end = digits_of(after + 1), b"f" * DIGITS
        while start < end:
            pages = await self._read(
                Range(key=prefix + start, range_end=prefix + end, limit=limit, keys_only=keys_only)
                for prefix in prefixes
            )
            # A job's id is the revision that added it, so the first page sets the end of the range.
            end = min(end, digits_of(max(page.revision for page in pages) + 1))
            items = [item for page in pages for item in page.items]
            if not keys_only:
                items = [item for item in items if (item.value == NEVER) == (state == "blocked")]
            found = sorted({item.key[-DIGITS:] for item in items})
            unread = [
                page.next_key.removeprefix(prefix)
                for prefix, page in zip(prefixes, pages, strict=True)
                if page.more
            ]
            start = min([end, *unread, *found[page_size:]])
            jobs = [job for job in found if job < start]
            yield await self._unclaimed(jobs) if state == "waiting" and jobs else jobs

    async def _unclaimed(self, jobs: list[bytes]) -> list[bytes]:
        """Return `jobs` without the running ones, which a transaction may have locked."""
        held = self.keys.held
        read = Range(key=held + jobs[0], range_end=prefix_end(held + jobs[-1]), keys_only=True)
        (claims,) = await self._read([read])
        running = {item.key[-DIGITS:] for item in claims.items}
        return [job for job in jobs if job not in running]

    async def describe(self, jobs: list[bytes]) -> list[JobInfo]:
        """Return the details of those `jobs` that are still in the queue."""
        found = await self._items(jobs)
        # The keys are read separately, so a job also seems incomplete while it changes its state.
        # A key is lost only if a second read has the same result.
        suspects = [job for job in jobs if found[job].is_incomplete]
        while suspects:
            again = await self._items(suspects)
            suspects = [
                job for job in again if again[job].is_incomplete and again[job] != found[job]
            ]
            found |= again
        described = {job: _job_info(job, items) for job, items in found.items() if any(items)}
        claims = {
            job: claim
            for job, info in described.items()
            if info.state == "running" and (claim := found[job].claim)
        }
        if claims:
            ages = await self._ages(list(claims.values()), await self._clock())
            for job, age in zip(claims, ages, strict=True):
                described[job] = replace(described[job], age=age.seconds, is_older=age.is_older)
        return list(described.values())

    async def _items(self, jobs: list[bytes]) -> dict[bytes, _JobItems]:
        prefixes = *self.keys.stored, self.keys.held, self.keys.options
        pages = await self._read(Range(key=prefix + job) for job in jobs for prefix in prefixes)
        items = {item.key: item for page in pages for item in page.items}
        return {job: _JobItems(*(items.get(prefix + job) for prefix in prefixes)) for job in jobs}


def _job_info(job: bytes, items: _JobItems) -> JobInfo:
    state: JobState = "waiting"
    record = b""
    due = None
    lease = 0
    holder = None
    if items.failed is not None:
        state = "failed"
        record = items.failed.value
    elif items.delayed is not None and items.delayed.value == NEVER:
        state = "blocked"
    elif items.delayed is not None:
        state = "delayed"
        record = items.delayed.value[DIGITS:]
        due = int(items.delayed.value[:DIGITS], 16) / 1000
    elif items.claim is not None:
        state = "running"
        lease = items.claim.lease
        holder = items.claim.value.decode(errors="replace")
    elif not items.has_state:
        state = "failed"
        record = STATE_LOST.encode()
    deliveries = 0 if items.counter is None else int(items.counter.value)
    error, worker, failed_at = decode_failure(record)
    value = b""
    if items.payload is None:
        error = PAYLOAD_LOST
    else:
        value = items.payload.value
    worker = holder or worker
    info = JobInfo(int(job, 16), state, value, deliveries, error, due, lease, worker, failed_at)
    if items.options is None:
        return info
    options = StoredJob.FromString(items.options.value)
    return replace(info, group=options.group or None, key=options.key or None)
