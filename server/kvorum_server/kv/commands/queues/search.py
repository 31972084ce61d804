"""Finds the jobs that a claim would get, for claims and for ``replica/awaited_queue.py``."""

from collections.abc import Iterator
from itertools import islice
from typing import NamedTuple

from kvorum_proto.command_pb2 import AwaitJob, AwaitJobResult
from kvorum_proto.wire.queue_keys import (
    DELAYED,
    DIGITS,
    FAILED,
    HELD,
    LATER,
    LINE,
    PAUSED,
    PAYLOAD,
    digits_of,
)
from kvorum_server.kv.commands.lock_table import LockTable, locked, sequential_range
from kvorum_server.kv.commands.queues.stored import AFTER_IDS, StoredQueue, is_id
from kvorum_server.kv.versions.mvcc import Versions


class Available(NamedTuple):
    jobs: list[bytes]
    """The ids of free and due jobs."""
    next_due_ms: int
    """The earliest future due time, or 0."""
    has_locked: bool
    """Whether more jobs may be available once a transaction has ended."""


class JobSearch:
    __slots__ = ("_has_met_lock", "_locks", "_versions")

    def __init__(self, versions: Versions, locks: LockTable) -> None:
        self._versions = versions
        self._locks = locks
        self._has_met_lock = False

    def is_open(self, queue: bytes) -> bool:
        """Return whether `queue` is neither paused nor locked as a whole, as it is in a backup."""
        return not self._exists(queue + PAUSED) and self._may_change(queue + PAUSED)

    def free_jobs(self, queue: bytes) -> Iterator[bytes]:
        """Yield the ids of the jobs in the line that have no claim, oldest first."""
        cursor = self._versions.queue_index.cursor(queue)
        line, held = queue + LINE, queue + HELD
        for job in sorted(cursor.touched):
            if not (is_id(job) and self._exists(line + job)) or self._exists(held + job):
                cursor.touched.remove(job)
            elif self._may_change(line + job):
                yield job
        are_all_running = True
        for job in StoredQueue(self._versions, queue).ids(LINE, cursor.start):
            if are_all_running:
                cursor.start = job
            if not self._exists(held + job):
                are_all_running = False
                if self._may_change(line + job):
                    yield job

    def due_keys(self, queue: bytes, now_ms: int) -> Iterator[bytes]:
        """Yield the keys under ``later/`` whose time has come, earliest first."""
        later = queue + LATER
        for key, _ in self._versions.scan(later, later + digits_of(now_ms + 1), values=False):
            job = key[-DIGITS:]
            if is_id(job) and not self._exists(queue + HELD + job) and self._may_change(key):
                yield key

    # --- Waiting ---

    def check(self, query: AwaitJob, result: AwaitJobResult) -> None:
        """Answer `query` without waiting. Raise LOCKED if a transaction may be adding a job."""
        queue = StoredQueue(self._versions, query.queue)
        result.is_paused = queue.has(PAUSED)
        if query.until != AwaitJob.END:
            result.has_job = self._has_job(queue.prefix, query.now_us // 1000)
        if query.until != AwaitJob.JOB and not result.has_job and self.has_ended(queue.prefix):
            result.has_ended = True
            result.has_leftovers = bool(queue.first(FAILED) or queue.first(DELAYED))

    def _has_job(self, queue: bytes, now_ms: int) -> bool:
        if self.available(queue, now_ms, 1).jobs:
            return True
        is_in_backup = not self._may_change(queue + PAUSED)  # which hides all jobs
        if (is_in_backup or self.may_get_job(queue)) and not self._exists(queue + PAUSED):
            raise locked()
        return False

    def may_get_job(self, queue: bytes) -> bool:
        """Return whether a prepared transaction may add a job to `queue`."""
        start, end = sequential_range(queue + PAYLOAD, self._versions.revision + 1)
        return bool(self._locks.held) and not self._locks.may_read_range(start, end)

    def has_ended(self, prefix: bytes) -> bool:
        """Return whether the queue has only failed jobs and those that they block, if any."""
        queue = StoredQueue(self._versions, prefix)
        cursor = self._versions.queue_index.cursor(prefix)
        if not queue.has(LINE + cursor.unfinished):
            # A search from the start would step over the rows of all finished jobs.
            cursor.unfinished = queue.first(LINE, cursor.unfinished) or queue.first(LINE)
        if cursor.unfinished or self._first_due_ms(prefix, 0):
            return False
        return not self.may_get_job(prefix)

    def available(self, queue: bytes, now_ms: int, jobs_max: int) -> Available:
        """Return up to `jobs_max` jobs that claims would get now."""
        self._has_met_lock = False
        if not self.is_open(queue):
            return Available([], 0, self._has_met_lock)
        jobs = list(islice(self.free_jobs(queue), jobs_max))
        if len(jobs) == jobs_max:
            return Available(jobs, 0, has_locked=False)
        due = islice(self.due_keys(queue, now_ms), jobs_max - len(jobs))
        jobs += [key[-DIGITS:] for key in due]
        return Available(jobs, self._first_due_ms(queue, now_ms + 1), self._has_met_lock)

    def _first_due_ms(self, queue: bytes, from_ms: int) -> int:
        later = queue + LATER
        start = later + digits_of(from_ms)
        for key, _ in self._versions.scan(start, later + AFTER_IDS, values=False):
            due = key[len(later) : len(later) + DIGITS]
            if is_id(due):
                return int(due, 16)
        return 0

    @property
    def lock_releases(self) -> int:
        return self._locks.releases

    def _exists(self, key: bytes) -> bool:
        return self._versions.head(key) is not None

    def _may_change(self, key: bytes) -> bool:
        if not self._locks.held or self._locks.may_write(key):
            return True
        self._has_met_lock = True
        return False
