"""Adds and claims the jobs of queues, and keeps each group of jobs in order.

``kvorum_proto.wire.queue_keys`` describes the keys. Consumers finish, fail and repair jobs with
ordinary txns and transactions. Three rules apply to those of any client:

1. Deleting a payload deletes the keys for the job's options and unblocks its successor, in the same
   revision. A failed job of a group has a key under ``halted/``.
2. Putting a claim in a paused queue is rejected as LOCKED.
3. Putting a job in the line out of its group's order is rejected.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from kvorum_proto.command_pb2 import AddJobs, Claim, ErrorCode, JobOptions, Result
from kvorum_proto.wire.queue_keys import (
    DELAYED,
    DELIVERIES,
    DIGITS,
    FAILED,
    HALTED,
    HELD,
    KEY,
    LATER,
    LINE,
    NEVER,
    OPTIONS,
    PAUSED,
    PAYLOAD,
    digits_of,
    kind_of,
    members_of,
    queue_of,
)
from kvorum_server.kv.commands.locks import LockTable, locked, sequential_range
from kvorum_server.kv.rejection import Rejection
from kvorum_server.kv.sessions.lease import LeaseTable
from kvorum_server.kv.versions.mvcc import Versions, value_of
from kvorum_server.kv.versions.scan import Budget

MOVES_MAX: Final = 32
"""The number of due jobs that one claim moves into the line."""
HEX_DIGITS: Final = b"0123456789abcdef"
AFTER_IDS: Final = b"g"
"""Sorts after every id."""


class Available(NamedTuple):
    jobs: list[bytes]
    """The ids of free and due jobs."""
    next_due_ms: int
    """The earliest future due time, or 0."""
    has_locked: bool
    """Whether more jobs may be available once a transaction has ended."""


class Queues:
    __slots__ = ("_changed", "_has_met_lock", "_leases", "_locks", "_versions")

    def __init__(self, versions: Versions, leases: LeaseTable, locks: LockTable) -> None:
        self._versions = versions
        self._leases = leases
        self._locks = locks
        self._changed: list[tuple[bytes, bytes]] = []
        """The queue and the id of each job to which the current command must apply rule 1."""
        self._has_met_lock = False

    # --- Adding ---

    def add_jobs(self, command: AddJobs, result: Result, budget: Budget) -> None:
        versions = self._versions
        queue = command.queue
        if self._locks.held:
            for kind in (PAYLOAD, LINE):
                start, end = sequential_range(queue + kind, versions.revision + 1)
                self._locks.check_write_range(start, end, is_append=True)
        response = result.add_jobs
        response.SetInParent()
        for value in command.values[:]:
            job = self.add(queue, digits_of(versions.commit() + 1), value, command.options)
            response.jobs.append(int(job, 16))

    def add(self, queue: bytes, job: bytes, value: bytes, options: JobOptions) -> bytes:
        """Add `job`, and return its id or that of an unstarted job with its key.

        This cannot fail, so it can also be part of a commit.
        """
        versions = self._versions
        group, key = options.group, options.key
        if key:
            other = self._value(queue + KEY + key)
            if other is not None and self._is_unstarted(queue, other):
                return other
            versions.put(queue + KEY + key, job)
        versions.put(queue + PAYLOAD + job, value)
        if group or key:
            stored = JobOptions(group=group, key=key).SerializeToString()
            versions.put(queue + OPTIONS + job, stored)
        is_blocked = False
        if group:
            members = members_of(queue, group)
            is_blocked = bool(self._first(members))
            versions.put(members + job, b"")
        if is_blocked:
            versions.put(queue + DELAYED + job, NEVER)
        elif options.delay_ms:
            due = digits_of(self._now_ms() + options.delay_ms)
            versions.put(queue + DELAYED + job, due)
            versions.put(queue + LATER + due + b"/" + job, b"")
        else:
            versions.put(queue + LINE + job, b"")
        return job

    def _is_unstarted(self, queue: bytes, job: bytes) -> bool:
        if not (_is_id(job) and self._exists(queue + PAYLOAD + job)):
            return False
        return not self._deliveries(queue, job) and not self._exists(queue + FAILED + job)

    # --- Claiming ---

    def claim(self, claim: Claim, result: Result, budget: Budget) -> None:
        """Move due jobs into the line, and claim the oldest free job under a new lease."""
        versions = self._versions
        queue = claim.queue
        response = result.claim
        response.SetInParent()
        if self._locks.held:
            self._locks.check_write(queue + PAUSED)  # a backup locks all keys
        if claim.withdraws:
            self._withdraw(queue, claim.lease)
            return
        if self._exists(queue + PAUSED):
            return
        # Choose before any write, because the grant can fail.
        due = list(islice(self.due_keys(queue, self._now_ms()), MOVES_MAX))
        candidates = [key[-DIGITS:] for key in due]
        candidates += islice(self.free_jobs(queue), 1)
        if not candidates:
            return
        job = min(candidates)
        self._leases.grant(claim.lease, claim.ttl_ms)
        for key in due:
            self._promote(queue, key)
        deliveries = self._deliveries(queue, job) + 1
        versions.put(queue + DELIVERIES + job, b"%d" % deliveries)
        versions.put(queue + HELD + job, claim.worker, claim.lease)
        response.job = int(job, 16)
        response.revision = versions.revision_so_far
        response.deliveries = deliveries
        response.time_us = versions.timeline.time_us
        payload = self._value(queue + PAYLOAD + job)
        if payload is not None:
            response.payload = payload
        options = self._options(queue, job)
        if options is not None:
            response.options.CopyFrom(options)

    def is_open(self, queue: bytes) -> bool:
        """Return whether `queue` is neither paused nor locked as a whole, as it is in a backup."""
        return not self._exists(queue + PAUSED) and self._may_change(queue + PAUSED)

    def free_jobs(self, queue: bytes) -> Iterator[bytes]:
        """Yield the ids of the jobs in the line that have no claim, oldest first."""
        cursor = self._versions.queue_index.cursor(queue)
        line, held = queue + LINE, queue + HELD
        for job in sorted(cursor.touched):
            if not (_is_id(job) and self._exists(line + job)) or self._exists(held + job):
                cursor.touched.remove(job)
            elif self._may_change(line + job):
                yield job
        are_all_running = True
        for job in self._ids(line, cursor.start):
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
            if _is_id(job) and not self._exists(queue + HELD + job) and self._may_change(key):
                yield key

    def _promote(self, queue: bytes, later_key: bytes) -> None:
        job = later_key[-DIGITS:]
        self._versions.delete(later_key)
        self._versions.delete(queue + DELAYED + job)
        self._put_once(queue + LINE + job, b"")

    def _withdraw(self, queue: bytes, lease: int) -> None:
        """Undo the claim that `lease` has in `queue`, if any, and its count of deliveries."""
        if self._leases.find_own(lease) is None:
            return
        for key in self._leases.keys(lease, 1):
            job = key[-DIGITS:]
            if key == queue + HELD + job and self._may_change(key):
                deliveries = max(0, self._deliveries(queue, job) - 1)
                self._versions.put(queue + DELIVERIES + job, b"%d" % deliveries)
                self._versions.delete(key)

    # --- Waiting (see `replica/job_waiters.py`) ---

    def has_job(self, queue: bytes, now_ms: int) -> bool:
        """Return whether a claim would succeed. Raise LOCKED if that depends on a transaction."""
        if self.available(queue, now_ms, 1).jobs:
            return True
        if self._locks.held and not self._exists(queue + PAUSED):
            if not self._locks.may_write(queue + PAUSED):  # a backup hides all jobs
                raise locked()
            start, end = sequential_range(queue + PAYLOAD, self._versions.revision + 1)
            self._locks.check_read_range(start, end)
        return False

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
        return Available(jobs, self._next_due_ms(queue, now_ms), self._has_met_lock)

    def _next_due_ms(self, queue: bytes, now_ms: int) -> int:
        later = queue + LATER
        start = later + digits_of(now_ms + 1)
        for key, _ in self._versions.scan(start, later + AFTER_IDS, values=False):
            due = key[len(later) : len(later) + DIGITS]
            if _is_id(due):
                return int(due, 16)
        return 0

    def take_changed(self) -> dict[bytes, None] | None:
        """Return the queues whose keys have changed since the last call, or None if unknown."""
        return self._versions.queue_index.take_changed()

    def stop_tracking(self) -> None:
        """Record no changes until the next call of ``take_changed``."""
        self._versions.queue_index.changed = None

    @property
    def lock_releases(self) -> int:
        return self._locks.releases

    # --- The rules ---

    def before_put(self, key: bytes) -> None:
        """Apply rules 2 and 3 to a put of `key`, which starts with ``STEM``."""
        queue = queue_of(key)
        kind, job = kind_of(key, queue), key[-DIGITS:]
        if kind == HELD and self._exists(queue + PAUSED):
            raise Rejection(ErrorCode.LOCKED, "the queue is paused")
        if kind == LINE:
            options = self._options(queue, job)
            if options and options.group and self._first(members_of(queue, options.group)) != job:
                raise Rejection(
                    ErrorCode.INVALID_REQUEST,
                    "an earlier job of this group is unfinished; retry or remove that job",
                )

    def note_change(self, key: bytes) -> None:
        """Record a put or delete of `key`, which starts with ``STEM``, for ``settle``."""
        queue = queue_of(key)
        if kind_of(key, queue) in (PAYLOAD, FAILED):
            self._changed.append((queue, key[-DIGITS:]))

    def settle(self) -> None:
        """Apply rule 1 after the command's own writes, which take precedence. This cannot fail."""
        if not self._changed:
            return
        changed, self._changed = self._changed, []
        groups = []
        for queue, job in dict.fromkeys(changed):
            options = self._options(queue, job)
            if options is None:
                continue
            is_stored = self._exists(queue + PAYLOAD + job)
            if options.group and is_stored and self._exists(queue + FAILED + job):
                self._put_once(queue + HALTED + job, b"")
            else:
                self._delete_once(queue + HALTED + job)
            if not is_stored:
                self._forget(queue, job, options)
                if options.group:
                    groups.append((queue, options.group))
        for queue, group in dict.fromkeys(groups):
            self._unblock(queue, group)

    def discard_changes(self) -> None:
        """Forget the changes of a txn that was rolled back."""
        self._changed.clear()

    def _forget(self, queue: bytes, job: bytes, options: JobOptions) -> None:
        self._delete_once(queue + OPTIONS + job)
        if options.key and self._value(queue + KEY + options.key) == job:
            self._delete_once(queue + KEY + options.key)
        if options.group:
            self._delete_once(members_of(queue, options.group) + job)

    def _unblock(self, queue: bytes, group: bytes) -> None:
        first = self._first(members_of(queue, group))
        if first and self._value(queue + DELAYED + first) == NEVER:
            self._delete_once(queue + DELAYED + first)
            self._put_once(queue + LINE + first, b"")

    # --- Keys ---

    def _put_once(self, key: bytes, value: bytes) -> None:
        if not self._versions.has_written(key):  # a revision changes each key only once
            self._versions.put(key, value)

    def _delete_once(self, key: bytes) -> None:
        if self._exists(key) and not self._versions.has_written(key):
            self._versions.delete(key)

    def _exists(self, key: bytes) -> bool:
        return self._versions.head(key) is not None

    def _may_change(self, key: bytes) -> bool:
        if not self._locks.held or self._locks.may_write(key):
            return True
        self._has_met_lock = True
        return False

    def _value(self, key: bytes) -> bytes | None:
        version = self._versions.get(key)
        return None if version is None else value_of(version)

    def _ids(self, prefix: bytes, start: bytes = b"") -> Iterator[bytes]:
        for key, _ in self._versions.scan(prefix + start, prefix + AFTER_IDS, values=False):
            job = key[len(prefix) :]
            if _is_id(job):
                yield job

    def _first(self, prefix: bytes) -> bytes:
        return next(self._ids(prefix), b"")

    def _now_ms(self) -> int:
        return max(0, self._versions.timeline.time_us // 1000)

    # Any client with write permission can store other values than these two methods expect.

    def _deliveries(self, queue: bytes, job: bytes) -> int:
        stored = self._value(queue + DELIVERIES + job) or b""
        return int(stored) if stored.isdigit() and len(stored) < DIGITS else 0

    def _options(self, queue: bytes, job: bytes) -> JobOptions | None:
        stored = self._value(queue + OPTIONS + job)
        try:
            return None if stored is None else JobOptions.FromString(stored)
        except DecodeError:
            return None


def _is_id(job: bytes) -> bool:
    """Return whether `job` has the digits of a revision."""
    return len(job) == DIGITS and b"0" * DIGITS < job < b"8" and not job.strip(HEX_DIGITS)
