"""The rules of level 9, and those for the clients of release 0.9. Both serve a rolling upgrade.

Those clients finish, fail, retry and remove jobs with *raw writes*: ordinary txns and transactions
on the queue's keys. Three rules apply to such writes:

1. Deleting a payload deletes the job's other keys, and unblocks its successor. A failed job of a
   group has a key under ``halted/``. From level 10 on, a job that returns is merged (see ``jobs``).
2. Putting a claim in a paused queue is rejected as LOCKED.
3. Putting a job in the line out of its group's order is rejected.
"""

from collections.abc import Iterable

from kvorum_proto.command_pb2 import ErrorCode, JobOptions, Operation, StoredJob, Submission
from kvorum_proto.wire.job_failure import RECORD_BYTES_MAX
from kvorum_proto.wire.queue_keys import (
    DELAYED,
    DIGITS,
    FAILED,
    HALTED,
    HELD,
    KEY,
    LINE,
    NEVER,
    OPTIONS,
    PAUSED,
    PAYLOAD,
    STEM,
    digits_of,
    kind_of,
    later_key,
    members_of,
    queue_of,
)
from kvorum_server.kv.commands.queues.jobs import Jobs
from kvorum_server.kv.commands.queues.stored import StoredQueue, is_id
from kvorum_server.kv.rejection import Rejection
from kvorum_server.kv.sessions.lease import LeaseTable
from kvorum_server.kv.versions.mvcc import Versions


class RawWrites:
    __slots__ = ("_changed", "_leases", "_versions", "is_level_9")

    def __init__(self, versions: Versions, leases: LeaseTable) -> None:
        self._versions = versions
        self._leases = leases
        self._changed: list[tuple[bytes, bytes]] = []
        """The queue and the id of each job to which the current command must apply rule 1."""
        self.is_level_9 = True
        """Whether the partition has not applied an entry of a higher level yet."""

    def before_put(self, key: bytes) -> None:
        """Apply rules 2 and 3 to a put of `key`, which starts with ``STEM``."""
        queue = StoredQueue(self._versions, queue_of(key))
        kind, job = kind_of(key, queue.prefix), key[-DIGITS:]
        if kind == HELD and queue.has(PAUSED):
            raise Rejection(ErrorCode.LOCKED, "the queue is paused")
        if kind == LINE:
            options = queue.options(job)
            if options and options.group and queue.first(members_of(b"", options.group)) != job:
                raise Rejection(
                    ErrorCode.INVALID_REQUEST,
                    "an earlier job of this group is unfinished; retry or remove that job",
                )

    def note_change(self, key: bytes) -> None:
        """Record a put or delete of `key`, which starts with ``STEM``, for ``settle``."""
        queue = queue_of(key)
        kind = kind_of(key, queue)
        if kind in (PAYLOAD, FAILED) or (kind == DELAYED and not self.is_level_9):
            self._changed.append((queue, key[-DIGITS:]))

    def discard_changes(self) -> None:
        """Forget the changes of a txn that was rolled back."""
        self._changed.clear()

    def settle(self) -> None:
        """Apply rule 1 after the command's own writes. This cannot fail."""
        if not self._changed:
            return
        changed, self._changed = self._changed, []
        groups = []
        for prefix, job in dict.fromkeys(changed):
            queue = StoredQueue(self._versions, prefix)
            options = queue.options(job)
            if options is None:
                continue
            is_stored = queue.has(PAYLOAD + job)
            if options.group and is_stored and queue.has(FAILED + job):
                _put_once(queue, HALTED + job)
            else:
                _delete_once(queue, HALTED + job)
            if self.is_level_9:
                if not is_stored:
                    _forget_at_level_9(queue, job, options)
                    groups.append((prefix, options.group))
            elif is_id(job):
                jobs = Jobs(queue, self._leases)
                (jobs.merge if is_stored else jobs.delete)(job)
        for prefix, group in dict.fromkeys(groups):
            if group:
                _unblock_at_level_9(StoredQueue(self._versions, prefix), group)


def is_move(branch: Iterable[Operation], growing: list[Operation]) -> bool:
    """Return whether the `branch` of a txn only changes the state of jobs, so that it may exceed
    the storage quota. `growing` has its operations that may add data.

    Such a branch replaces each key that it deletes with at most two small ones.
    """
    deleted_keys = sum(operation.delete.key.startswith(STEM) for operation in branch)
    puts_left = 2 * deleted_keys
    for operation in growing:
        put = operation.put
        increment = operation.increment
        # A consumer that returns a job unprocessed decrements the job's count of deliveries.
        if increment.key.startswith(STEM) and increment.by < 0:
            continue
        is_small = len(put.value) <= DIGITS + RECORD_BYTES_MAX
        is_plain = not (put.sequential or put.ignore_value)
        if not (puts_left and is_small and is_plain and put.key.startswith(STEM)):
            return False
        puts_left -= 1
    return True


# --- Level 9. Replicas of release 0.9 make the same writes in the same order. ---


def needs_level_10(submission: Submission) -> bool:
    """Return whether a replica of release 0.9 would misread `submission`."""
    if submission.WhichOneof("command") in ("end_job", "change_jobs"):
        return True
    claim, adding = submission.claim, submission.add_jobs
    if claim.HasField("deliveries_max") or claim.shares_process:
        return True
    if adding.keys or adding.options.remember_ms:
        return True
    writes = submission.prepare.part.writes or submission.decide.part.writes
    return any(write.delete.finishes_job or write.put.job.remember_ms for write in writes)


def add_at_level_9(queue: StoredQueue, job: bytes, value: bytes, options: JobOptions) -> bytes:
    """Add `job`, and return its id or that of an unstarted job with its key."""
    versions, prefix = queue.versions, queue.prefix
    group, key = options.group, options.key
    if key:
        other = queue.get(KEY + key)
        if other is not None and _is_unstarted(queue, other):
            return other
        versions.put(prefix + KEY + key, job)
    versions.put(prefix + PAYLOAD + job, value)
    if group or key:
        versions.put(prefix + OPTIONS + job, StoredJob(group=group, key=key).SerializeToString())
    is_blocked = False
    if group:
        is_blocked = bool(queue.first(members_of(b"", group)))
        versions.put(members_of(prefix, group) + job, b"")
    if is_blocked:
        versions.put(prefix + DELAYED + job, NEVER)
    elif options.delay_ms:
        due = digits_of(queue.now_ms + options.delay_ms)
        versions.put(prefix + DELAYED + job, due)
        versions.put(prefix + later_key(due, job), b"")
    else:
        versions.put(prefix + LINE + job, b"")
    return job


def _is_unstarted(queue: StoredQueue, job: bytes) -> bool:
    if not (is_id(job) and queue.has(PAYLOAD + job)):
        return False
    return not queue.deliveries(job) and not queue.has(FAILED + job)


def _forget_at_level_9(queue: StoredQueue, job: bytes, options: StoredJob) -> None:
    _delete_once(queue, OPTIONS + job)
    if options.key and queue.get(KEY + options.key) == job:
        _delete_once(queue, KEY + options.key)
    if options.group:
        _delete_once(queue, members_of(b"", options.group) + job)


def _unblock_at_level_9(queue: StoredQueue, group: bytes) -> None:
    first = queue.first(members_of(b"", group))
    if first and queue.get(DELAYED + first) == NEVER:
        _delete_once(queue, DELAYED + first)
        _put_once(queue, LINE + first)


def _put_once(queue: StoredQueue, key: bytes) -> None:
    if not queue.versions.has_written(queue.prefix + key):  # the command's writes take precedence
        queue.put(key)


def _delete_once(queue: StoredQueue, key: bytes) -> None:
    if not queue.versions.has_written(queue.prefix + key):
        queue.delete(key)
