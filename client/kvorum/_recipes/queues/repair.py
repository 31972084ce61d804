"""List, remove and retry the jobs of a queue.

Each change is one conditional txn for one job, so producers and consumers can keep running.

Counts and listings do not wait for transactions. Otherwise a consumer that dies during its commit
would block them, and a waiting read would in turn delay the commits of the other consumers.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Literal, TypeAlias, get_args

from kvorum._core.results import LEASE_REVOKE, RANGE
from kvorum._errors import InvalidRequest, KvorumError
from kvorum._io.caller import Pending, first_error
from kvorum._kv.reading import allow_staleness
from kvorum._operations import Compare, Delete, Field, Get, Operation, RecipeKey, prefix_end
from kvorum._recipes.client import RecipeClient
from kvorum._recipes.queues.keys import DIGITS, Keys, digits_of
from kvorum._types import Duration, Item, ScanResult
from kvorum_proto.command_pb2 import CommandBatch, Query, Range

JobState: TypeAlias = Literal["waiting", "running", "delayed", "failed"]

LISTED_PAGE_JOBS = 32
"""A listing reads small pages, because it includes the payloads, by default up to 1.5 MiB each."""
CHANGED_PAGE_JOBS = 256


@dataclass(frozen=True, slots=True)
class JobInfo:
    """A job that is in a queue.

    Returned by `Queue.jobs`; users do not construct it.

    Attributes:
        id: The id that `Queue.put` returned.
        state: "waiting", "running", "delayed" or "failed".
        value: The job's payload.
        deliveries: The number of deliveries so far that count toward `deliveries_max`.
        error: The last error of a delayed or failed job, or None.
        due: When a delayed job is due, in Unix seconds, or None.
        lease: The id of the lease with which a consumer holds a running job, or 0.
    """

    id: int
    state: JobState
    value: bytes
    deliveries: int
    error: str | None
    due: float | None
    lease: int


@dataclass(frozen=True, slots=True)
class QueueCounts:
    """The number of a queue's jobs in each state.

    Returned by `Queue.counts`; users do not construct it.

    Attributes:
        waiting: The jobs that a consumer can take now.
        running: The jobs that consumers hold.
        delayed: The jobs that are not due yet, and due jobs for which no consumer has checked yet.
        failed: The jobs that are no longer delivered, because they have reached `deliveries_max`.
        consumers: The consumers that are waiting for a job.
    """

    waiting: int
    running: int
    delayed: int
    failed: int
    consumers: int


def check_state(state: JobState | None) -> None:
    if state is not None and state not in get_args(JobState):
        raise InvalidRequest(
            f"state is {state!r}; it must be 'waiting', 'running', 'delayed', 'failed' or None"
        )


@dataclass(frozen=True, slots=True)
class Repair:
    """The operations of one call on a queue, with the call's options."""

    client: RecipeClient
    keys: Keys
    timeout: Duration | None
    max_staleness: Duration | None = None

    async def counts(self) -> QueueCounts:
        keys = self.keys
        pages = await self._read(
            Range(key=prefix, range_end=prefix_end(prefix), count_only=True)
            for prefix in (keys.job, keys.held, keys.delayed, keys.failed, keys.consumer)
        )
        in_line, running, delayed, failed, consumers = (page.count for page in pages)
        # The counts are separate reads, so `running` may exceed `in_line`.
        return QueueCounts(max(0, in_line - running), running, delayed, failed, consumers)

    async def _read(self, ranges: Iterable[Range]) -> list[ScanResult]:
        """Return the first page of each of `ranges`."""
        caller = self.client.caller
        queries = [Query(range=read) for read in ranges]
        for query in queries:
            query.range.ignores_locks = True
            if self.max_staleness is not None:
                allow_staleness(query, self.max_staleness)
        table, timeout = await caller.connect("scan", self.timeout)
        route = caller.route(table, self.keys.job, stale=self.max_staleness is not None)

        def start(query: Query) -> Pending[ScanResult]:
            return caller.start_query(route, query, RANGE, timeout)

        return await caller.finish_each(start, queries)

    async def pages(self, state: JobState | None, limit: int) -> AsyncIterator[Iterable[JobInfo]]:
        """Yield up to `limit` jobs in `state`, ordered by id. A `limit` of 0 yields all."""
        listed = 0
        page_size = LISTED_PAGE_JOBS
        if limit and state != "waiting":  # `_ids` drops the running jobs from "waiting" pages
            page_size = min(limit, page_size)
        async for jobs in self._ids(state, page_size):
            page = [job for job in await self._describe(jobs) if state in (None, job.state)]
            if limit and listed + len(page) >= limit:
                yield page[: limit - listed]
                return
            listed += len(page)
            yield page

    async def _ids(self, state: JobState | None, page_size: int) -> AsyncIterator[list[bytes]]:
        """Yield pages of ids that include the jobs in `state`, but no job that is added later.

        Each page is a new read, so a slow caller cannot run into a compaction.
        """
        keys = self.keys
        prefix = {
            None: keys.payload,
            "waiting": keys.job,
            "running": keys.held,
            "delayed": keys.delayed,
            "failed": keys.failed,
        }[state]
        read = Range(key=prefix, range_end=prefix_end(prefix), limit=page_size, keys_only=True)
        while True:
            (page,) = await self._read([read])
            jobs = [item.key[-DIGITS:] for item in page.items]
            yield await self._unclaimed(jobs) if state == "waiting" and jobs else jobs
            if not page.more:
                return
            read.key = page.next_key
            # A job's id is the revision that added it, so the first page sets the end of the range.
            read.range_end = min(read.range_end, prefix + digits_of(page.revision + 1))

    async def _unclaimed(self, jobs: list[bytes]) -> list[bytes]:
        """Return `jobs` without the running ones, which a transaction may have locked."""
        held = self.keys.held
        read = Range(key=held + jobs[0], range_end=prefix_end(held + jobs[-1]), keys_only=True)
        (claims,) = await self._read([read])
        running = {item.key[-DIGITS:] for item in claims.items}
        return [job for job in jobs if job not in running]

    async def _describe(self, jobs: list[bytes]) -> list[JobInfo]:
        keys = self.keys
        prefixes = keys.payload, keys.deliveries, keys.held, keys.delayed, keys.failed
        pages = await self._read(Range(key=prefix + job) for job in jobs for prefix in prefixes)
        items = {item.key: item for page in pages for item in page.items}
        described = []
        for job in jobs:
            payload, counter, claim, delayed, failed = (
                items.get(prefix + job) for prefix in prefixes
            )
            if payload is None:  # the job was finished or removed after the listing
                continue
            state: JobState = "waiting"
            error = b""
            due = None
            lease = 0
            if failed is not None:
                state = "failed"
                error = failed.value
            elif delayed is not None:
                state = "delayed"
                error = delayed.value[DIGITS:]
                due = int(delayed.value[:DIGITS], 16) / 1000
            elif claim is not None:
                state = "running"
                lease = claim.lease
            deliveries = 0 if counter is None else int(counter.value)
            text = error.decode(errors="replace") or None
            described.append(
                JobInfo(int(job, 16), state, payload.value, deliveries, text, due, lease)
            )
        return described

    async def remove(self, job: bytes, state: JobState | None = None) -> bool:
        """Delete `job` if it is in `state` (None matches any). Return whether it was deleted."""
        keys = self.keys
        deletes = [Delete(key) for key in (*keys.of_running(job), keys.failed + job)]
        is_in_state = self._conditions(job, state)
        # The name of a delayed job's key under `later/` contains its due time, which is not known
        # yet. The first txn assumes that the job is not delayed, and otherwise reads the due time.
        delayed: Item | None = None
        while True:
            revision = 0 if delayed is None else delayed.mod_revision
            then: list[Operation] = [Get(keys.held + job), *deletes]
            if delayed is not None:
                then += [Delete(keys.delayed + job), Delete(self._later_key(job, delayed))]
            result = await self.client.txn(
                when=[*is_in_state, Field("mod_revision", keys.delayed + job) == revision],
                then=then,
                otherwise=[Get(keys.delayed + job)],
                timeout=self.timeout,
            )
            if result.succeeded:
                claim = result.results[0]
                if isinstance(claim, Item):
                    await self._revoke(claim.lease)
                return True
            (found,) = result.results
            delayed = found if isinstance(found, Item) else None
            if revision == (0 if delayed is None else delayed.mod_revision):
                return False  # the assumption was right, so the job is not in `state`

    async def _revoke(self, lease: int) -> None:
        """Revoke the lease of a removed job, so that the next renewal reveals the loss."""
        batch = CommandBatch()
        batch.submissions.add().lease_revoke.lease = lease
        # The lease may have ended or belong to another user. The job has been removed regardless,
        # and its consumer notices that when it finishes the job.
        with suppress(KvorumError):
            await self.client.caller.command_on(self.keys.job, batch, LEASE_REVOKE, self.timeout)

    def _conditions(self, job: bytes, state: JobState | None) -> list[Compare]:
        def exists(prefix: RecipeKey) -> Compare:
            return Field("version", prefix + job) > 0

        keys = self.keys
        match state:
            case None:
                return [exists(keys.payload)]
            case "waiting":
                return [exists(keys.job), Field("version", keys.held + job) == 0]
            case "running":
                return [exists(keys.held)]
            case "delayed":
                return [exists(keys.delayed)]
            case "failed":
                return [exists(keys.failed)]

    def _later_key(self, job: bytes, delayed: Item) -> RecipeKey:
        return self.keys.later_key(job, delayed.value[:DIGITS])

    async def revive(self, job: bytes) -> bool:
        """Move a failed `job` to the line. Return whether the job was moved."""
        result = await self.client.txn(
            when=self._conditions(job, "failed"), then=self.keys.revive(job), timeout=self.timeout
        )
        return result.succeeded

    async def hasten(self, job: bytes) -> bool:
        """Move a delayed `job` to the line. Return whether the job was moved."""
        key = self.keys.delayed + job
        delayed = await self.client.get(key, timeout=self.timeout)
        if delayed is None:
            return False
        result = await self.client.txn(
            when=[Field("mod_revision", key) == delayed.mod_revision],
            then=self.keys.promote(job, delayed.value[:DIGITS]),
            timeout=self.timeout,
        )
        return result.succeeded

    async def change_all(
        self, state: JobState | None, change: Callable[[bytes], Awaitable[bool]]
    ) -> int:
        """Call `change` for each job in `state`, and return how often it returned True.

        `change` must check the state itself, because `_ids` may also yield jobs in other states.
        """
        changed = 0
        async for jobs in self._ids(state, CHANGED_PAGE_JOBS):
            outcomes = await asyncio.gather(*map(change, jobs), return_exceptions=True)
            if errors := [error for error in outcomes if isinstance(error, BaseException)]:
                raise first_error(errors)
            changed += outcomes.count(True)
        return changed
