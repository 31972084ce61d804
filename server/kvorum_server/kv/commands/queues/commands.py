"""The commands that add, claim, end, retry and remove the jobs of queues."""

from collections.abc import Iterable
from itertools import islice
from typing import Final

from kvorum_proto.command_pb2 import (
    AddJobs,
    ChangeJobs,
    Claim,
    ClaimResult,
    EndJob,
    JobOptions,
    Put,
    Result,
    StoredJob,
)
from kvorum_proto.wire.job_failure import PAYLOAD_LOST, UNFINISHED, encode_failure
from kvorum_proto.wire.queue_keys import (
    CHANGED_JOBS_MAX,
    DELAYED,
    DELIVERIES,
    DIGITS,
    FAILED,
    HELD,
    LINE,
    NEVER,
    OPTIONS,
    PAUSED,
    PAYLOAD,
    digits_of,
    job_put,
    ordered_by_put,
    queue_of,
)
from kvorum_server.kv.commands.lock_table import LockTable, locked, sequential_range
from kvorum_server.kv.commands.queues.jobs import Jobs
from kvorum_server.kv.commands.queues.release_0_9 import RawWrites, add_at_level_9
from kvorum_server.kv.commands.queues.search import JobSearch
from kvorum_server.kv.commands.queues.stored import StoredQueue
from kvorum_server.kv.sessions.lease import LeaseTable
from kvorum_server.kv.versions.mvcc import Versions
from kvorum_server.kv.versions.scan import Budget

MOVES_MAX: Final = 32
"""The number of due jobs that one claim moves into the line, and of jobs that it passes over."""
UNCOUNTED_MAX: Final = 3
"""The number of interruptions of a job that do not count as failures. Without a limit, a job that
always exceeds an application's own timeout would be delivered indefinitely.
"""

STATE_KINDS: Final[dict[int, tuple[bytes, ...]]] = {
    # A job may have lost any key.
    ChangeJobs.ANY: (PAYLOAD, LINE, DELAYED, FAILED, DELIVERIES, HELD, OPTIONS),
    ChangeJobs.WAITING: (LINE,),
    ChangeJobs.RUNNING: (HELD,),
    ChangeJobs.DELAYED: (DELAYED,),
    ChangeJobs.BLOCKED: (DELAYED,),
    ChangeJobs.FAILED: (FAILED,),
}
"""The keys under which the jobs in each state are found."""


class Queues:
    __slots__ = ("_leases", "_locks", "_versions", "raw_writes", "search")

    def __init__(
        self, versions: Versions, leases: LeaseTable, locks: LockTable, raw_writes: RawWrites
    ) -> None:
        self._versions = versions
        self._leases = leases
        self._locks = locks
        self.raw_writes = raw_writes
        self.search = JobSearch(versions, locks)

    def _jobs(self, prefix: bytes) -> Jobs:
        return Jobs(StoredQueue(self._versions, prefix), self._leases)

    # --- Adding ---

    def add_jobs(self, command: AddJobs, result: Result, budget: Budget) -> None:
        versions = self._versions
        queue = command.queue
        values = command.values[:]
        options = [_with_key(command.options, key) for key in command.keys]
        jobs = list(zip(values, options or [command.options] * len(values), strict=True))
        if self._locks.held:
            for kind in (PAYLOAD, LINE):
                start, end = sequential_range(queue + kind, versions.revision + 1)
                self._locks.check_write_range(start, end, is_append=True)
            self.check_order([job_put(queue, value, one) for value, one in jobs])
        response = result.add_jobs
        response.SetInParent()
        for value, one in jobs:
            job = self.add(queue, digits_of(versions.commit() + 1), value, one)
            response.jobs.append(int(job or b"0", 16))

    def check_order(self, puts: Iterable[Put]) -> None:
        """Raise LOCKED if a prepared transaction adds a job with a group or key of `puts`.

        That transaction may already have committed in another partition, so its job must be first.
        """
        ordered = [(name, put) for put in puts for name in ordered_by_put(put)]
        if not ordered or self.raw_writes.is_level_9:
            return
        prepared: dict[bytes, list[Put]] = {}
        for part in self._locks.held.values():
            for write in part.writes if part.first_suffix else ():
                for name in ordered_by_put(write.put):
                    prepared.setdefault(name, []).append(write.put)
        for name, put in ordered:
            # Equal puts with a key are merged, so their order does not matter.
            if any(not put.job.key or other != put for other in prepared.get(name, ())):
                raise locked()

    def add(self, queue: bytes, job: bytes, value: bytes, options: JobOptions) -> bytes:
        """Like ``Jobs.add``."""
        if self.raw_writes.is_level_9:
            return add_at_level_9(StoredQueue(self._versions, queue), job, value, options)
        return self._jobs(queue).add(job, value, options)

    # --- Claiming ---

    def claim(self, claim: Claim, result: Result, budget: Budget) -> None:
        """Move due jobs into the line, and claim the oldest free job under a new lease."""
        queue = StoredQueue(self._versions, claim.queue)
        response = result.claim
        response.SetInParent()
        if self._locks.held:
            self._locks.check_write(queue.prefix + PAUSED)  # a backup locks all keys
        if claim.withdraws:
            self._withdraw(queue, claim.lease)
            return
        if queue.has(PAUSED):
            return
        for _ in range(MOVES_MAX):
            due = list(islice(self.search.due_keys(queue.prefix, queue.now_ms), MOVES_MAX))
            candidates = [key[-DIGITS:] for key in due]
            candidates += islice(self.search.free_jobs(queue.prefix), 1)
            if not candidates or self._deliver(queue, min(candidates), due, claim, response):
                return
            self._versions.commit()  # the grant for the next job can fail

    def _deliver(
        self, queue: StoredQueue, job: bytes, due: list[bytes], claim: Claim, response: ClaimResult
    ) -> bool:
        """Fill in `response`, or change `job` so that it cannot be claimed as it is, and return
        False.
        """
        versions = self._versions
        options = queue.options(job)
        deliveries = queue.deliveries(job)
        payload = queue.get(PAYLOAD + job)
        if not self.raw_writes.is_level_9:
            jobs = Jobs(queue, self._leases)
            if options is not None and options.key and jobs.merge(job):
                return False
            # A consumer that crashes cannot report the failure of its last delivery.
            is_exhausted = 0 < claim.deliveries_max <= deliveries
            if is_exhausted and options is not None and options.absorbed_deliveries == deliveries:
                jobs.reset_count(job)  # a put starts a failed job again
                return False
            if payload is None or is_exhausted:
                unfinished = encode_failure(UNFINISHED.encode(), b"", queue.now_ms)
                self._promote(queue, due)
                jobs.fail(job, PAYLOAD_LOST.encode() if payload is None else unfinished)
                return False
            if claim.shares_process and _may_crash(deliveries, options, claim.deliveries_max):
                response.must_run_alone = True
                return True
            response.key = queue.prefix + HELD + job
        self._leases.grant(claim.lease, claim.ttl_ms)
        self._promote(queue, due)
        versions.put(queue.prefix + DELIVERIES + job, b"%d" % (deliveries + 1))
        versions.put(queue.prefix + HELD + job, claim.worker, claim.lease)
        response.job = int(job, 16)
        response.revision = versions.revision_so_far
        response.deliveries = deliveries + 1
        response.time_us = versions.timeline.time_us
        if payload is not None:
            response.payload = payload
        if options is not None:
            response.options.group, response.options.key = options.group, options.key
            response.options.remember_ms = options.remember_ms
        return True

    def _promote(self, queue: StoredQueue, later_keys: list[bytes]) -> None:
        versions = self._versions
        for key in later_keys:
            job = key[-DIGITS:]
            versions.delete(key)
            versions.delete(queue.prefix + DELAYED + job)
            if not versions.has_written(queue.prefix + LINE + job):
                versions.put(queue.prefix + LINE + job, b"")

    def _withdraw(self, queue: StoredQueue, lease: int) -> None:
        """Undo the claim that `lease` has in `queue`, if any, and its count of deliveries."""
        if self._leases.find_own(lease) is None:
            return
        for key in self._leases.keys(lease, 1):
            job = key[-DIGITS:]
            if key == queue.prefix + HELD + job and self._locks.may_write(key):
                _uncount(queue, job)
                self._versions.delete(key)
                if not self.raw_writes.is_level_9:
                    Jobs(queue, self._leases).merge(job)

    # --- Ending a delivery ---

    def end_job(self, command: EndJob, result: Result, budget: Budget) -> None:
        queue = StoredQueue(self._versions, command.queue)
        job = digits_of(command.job)
        self._check_locks(queue, job)
        result.end_job.SetInParent()
        if queue.lease(HELD + job) != command.lease or not self._leases.find_own(command.lease):
            return
        result.end_job.was_held = True
        jobs = Jobs(queue, self._leases)
        if command.outcome == EndJob.FINISHED:
            jobs.end_claim(job)
            jobs.delete(job)
            return
        worker = queue.get(HELD + job) or b""
        jobs.end_claim(job)
        options = queue.options(job) or StoredJob()
        if command.outcome == EndJob.INTERRUPTED and options.interruptions < UNCOUNTED_MAX:
            options.interruptions += 1
            _uncount(queue, job)
        else:
            options.reported_deliveries = queue.deliveries(job)
            failure = encode_failure(command.error, worker, queue.now_ms)
            if command.is_last:
                jobs.fail(job, failure)
            else:
                queue.schedule(job, queue.now_ms + command.delay_ms, failure)
        queue.set_options(job, options)
        jobs.merge(job)

    def finish(self, claim_key: bytes) -> None:
        """Delete a job and its claim in a commit. The lease stays, because the consumer renews it
        until it learns of the commit.
        """
        if self._versions.delete(claim_key):
            self._jobs(queue_of(claim_key)).delete(claim_key[-DIGITS:])

    def _check_locks(self, queue: StoredQueue, job: bytes) -> None:
        if self._locks.held:
            self._locks.check_write(queue.prefix + HELD + job)
            self._locks.check_write(queue.prefix + LINE + job)

    # --- Removing and retrying ---

    def change_jobs(self, command: ChangeJobs, result: Result, budget: Budget) -> None:
        queue = StoredQueue(self._versions, command.queue)
        first, last = command.first, min(command.last, self._versions.revision)
        removes = command.action == ChangeJobs.REMOVE
        found = _next_ids(queue, STATE_KINDS[command.state], first, last, newest_first=removes)
        chosen = [job for job in found if _is_in_state(queue, job, command.state)]
        for job in chosen:
            self._check_locks(queue, job)
        jobs = Jobs(queue, self._leases)
        response = result.change_jobs
        response.SetInParent()
        for job in chosen:
            if removes and found[job] == [PAYLOAD, LINE]:
                # Most jobs of a backlog have no other keys, and looking for them doubles the cost.
                queue.delete(LINE + job)
                response.changed += queue.delete(PAYLOAD + job)
            else:
                response.changed += jobs.remove(job) if removes else jobs.retry(job)
        if len(found) == CHANGED_JOBS_MAX:
            reached = int(next(reversed(found)), 16)
            response.first = first if removes else reached + 1
            response.last = reached - 1 if removes else last


def _with_key(options: JobOptions, key: bytes) -> JobOptions:
    keyed = JobOptions()
    keyed.CopyFrom(options)
    keyed.key = key
    return keyed


def _uncount(queue: StoredQueue, job: bytes) -> None:
    queue.put(DELIVERIES + job, b"%d" % max(0, queue.deliveries(job) - 1))


def _may_crash(deliveries: int, options: StoredJob | None, deliveries_max: int) -> bool:
    """Return whether a job must run alone, so that a crash counts only against its cause.

    One unreported delivery is normally not enough, because an outage causes one for every job.
    """
    unreported = deliveries - (0 if options is None else options.reported_deliveries)
    return unreported >= (1 if deliveries + 1 == deliveries_max else 2)


def _next_ids(
    queue: StoredQueue, kinds: tuple[bytes, ...], first: int, last: int, *, newest_first: bool
) -> dict[bytes, list[bytes]]:
    """Return up to `CHANGED_JOBS_MAX` ids from `first` to `last` with a key under `kinds`, in
    order. Each maps to the kinds of its keys.
    """
    found: dict[bytes, list[bytes]] = {}
    start, end = digits_of(first), digits_of(last + 1)
    for kind in kinds:
        for job in islice(queue.ids(kind, start, end, reverse=newest_first), CHANGED_JOBS_MAX):
            found.setdefault(job, []).append(kind)
        # Shorten the next scans, which may have to step over many deleted rows.
        if len(found) >= CHANGED_JOBS_MAX:
            reached = sorted(found, reverse=newest_first)[CHANGED_JOBS_MAX - 1]
            start, end = (reached, end) if newest_first else (start, reached + b"\x00")
    return {job: found[job] for job in sorted(found, reverse=newest_first)[:CHANGED_JOBS_MAX]}


def _is_in_state(queue: StoredQueue, job: bytes, state: int) -> bool:
    """Return whether a job that has a key under the `STATE_KINDS` of `state` is in that state."""
    if state == ChangeJobs.WAITING:
        return not queue.has(HELD + job)
    if state in (ChangeJobs.DELAYED, ChangeJobs.BLOCKED):
        return (queue.get(DELAYED + job) == NEVER) == (state == ChangeJobs.BLOCKED)
    return True
