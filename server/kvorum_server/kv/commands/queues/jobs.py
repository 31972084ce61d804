"""Adds and deletes the jobs of one queue, and keeps the rules of groups and job keys.

A job with a key is *pending* unless it is running. A key has at most one running job and one
pending job, which is blocked meanwhile: it *follows* the running one. If the running job returns,
the two are merged. The end of a lease runs no code here, so a job that has lost its claim is merged
by the next claim of it, or the next put with its key.

Nothing here can fail, so each method can be part of a commit. A put with a key is therefore never
rejected. Two simpler rules for merging break ordinary programs. The latest value with the earliest
time would deliver tomorrow's reminder in an hour. Replacing a failed run with the pending job would
lose the retries of a poller that schedules its next run first.
"""

from kvorum_proto.command_pb2 import JobOptions, StoredJob
from kvorum_proto.wire.queue_keys import (
    DELAYED,
    DELIVERIES,
    DIGITS,
    FAILED,
    HALTED,
    HELD,
    KEY,
    LINE,
    NEVER,
    OPTIONS,
    PAYLOAD,
    SEEN,
    digits_of,
    later_key,
    members_of,
)
from kvorum_server.kv.commands.queues.stored import StoredQueue, is_id
from kvorum_server.kv.sessions.lease import LeaseTable


class Jobs:
    __slots__ = ("_leases", "_queue")

    def __init__(self, queue: StoredQueue, leases: LeaseTable) -> None:
        self._queue = queue
        self._leases = leases

    # --- Adding ---

    def add(self, job: bytes, value: bytes, options: JobOptions) -> bytes:
        """Add `job`, and return its id or that of the pending job that has absorbed it. Return b""
        if its key is remembered.
        """
        queue = self._queue
        key: bytes = options.key
        due_ms = queue.now_ms + options.delay_ms
        if not key:
            self._create(job, value, StoredJob(group=options.group), due_ms)
            return job
        if options.remember_ms and self._is_remembered(key):
            return b""
        new = StoredJob(
            group=options.group, key=key, remember_ms=options.remember_ms, due_ms=max(1, due_ms)
        )
        last = self._last_with(key)
        if last and queue.has(HELD + last):
            new.follows = int(last, 16)
            self._create(job, value, new, due_ms)
        elif last and self._absorb(last, value, new):
            job = last
        else:
            if last:
                self.delete(last)
                new.follows = int(self._last_with(key) or b"0", 16)
            self._create(job, value, new, due_ms)
        if options.remember_ms:
            # Without an owner, the lease does not count toward a user's limit.
            lease = self._leases.create(0, options.remember_ms, 0, is_private=True)
            queue.put(SEEN + key, job, lease)
        return job

    def _create(self, job: bytes, value: bytes, options: StoredJob, due_ms: int) -> None:
        queue = self._queue
        is_blocked = bool(options.follows)
        if options.key:
            queue.put(KEY + options.key, job)
        if options.group:
            members = members_of(b"", options.group)
            is_blocked = is_blocked or bool(queue.first(members))
            queue.put(members + job)
        # No earlier write can have used the new id.
        versions, prefix = queue.versions, queue.prefix
        versions.put(prefix + PAYLOAD + job, value)
        if options.group or options.key:
            versions.put(prefix + OPTIONS + job, options.SerializeToString())
        if is_blocked:
            versions.put(prefix + DELAYED + job, NEVER)
        elif due_ms > queue.now_ms:
            due = digits_of(due_ms)
            versions.put(prefix + DELAYED + job, due)
            versions.put(prefix + later_key(due, job), b"")
        else:
            versions.put(prefix + LINE + job, b"")

    def _is_remembered(self, key: bytes) -> bool:
        identity = self._queue.lease(SEEN + key)
        lease = self._leases.find(identity) if identity else None
        return lease is not None and lease.deadline > self._leases.stamp

    def _last_with(self, key: bytes) -> bytes:
        """Return the pending job with `key`, or else the running one, or else b""."""
        queue = self._queue
        last = self._stored_last(key)
        options = queue.options(last) if last else None
        if options is not None and options.follows > 0:
            self.merge(digits_of(options.follows))  # it may have lost its claim
            return self._stored_last(key)
        return last

    def _stored_last(self, key: bytes) -> bytes:
        last = self._queue.get(KEY + key) or b""
        return last if is_id(last) and self._queue.has(PAYLOAD + last) else b""

    def _absorb(self, job: bytes, value: bytes, put: StoredJob) -> bool:
        """Apply a put to the pending `job`. Return False and change nothing if it needs a new job,
        because it would otherwise overtake the jobs of a group.
        """
        queue = self._queue
        old = queue.options(job) or StoredJob()
        is_same = old.group == put.group and queue.get(PAYLOAD + job) == value
        if not is_same and (old.group or put.group):
            return False
        delayed = queue.get(DELAYED + job)
        is_queued = delayed is not None or queue.has(LINE + job)
        if is_same and is_queued:
            due_ms = min(old.due_ms or put.due_ms, put.due_ms)
            # The value of a retry's delay also has the failure.
            is_plain_delay = delayed is not None and len(delayed) == DIGITS and delayed != NEVER
            if is_plain_delay and digits_of(put.due_ms) < (delayed or b""):
                queue.schedule(job, put.due_ms)
            new = StoredJob()
            new.CopyFrom(old)
            new.due_ms, new.absorbed_deliveries = due_ms, queue.deliveries(job)
        else:
            if not is_same:
                queue.put(PAYLOAD + job, value)
            queue.delete(DELIVERIES + job)
            if delayed != NEVER:
                queue.schedule(job, put.due_ms)
            new = StoredJob(group=old.group, key=put.key, due_ms=put.due_ms, follows=old.follows)
        new.remember_ms = put.remember_ms
        if new != old:
            queue.set_options(job, new)
        return True

    # --- Returning ---

    def merge(self, job: bytes) -> bool:
        """Apply the job that follows `job` to it as a put, unless `job` is running. Return whether
        there was such a job.
        """
        queue = self._queue
        options = queue.options(job)
        follower = self._follower(job, options) if options is not None else b""
        if not follower or queue.has(HELD + job):
            return False
        put = queue.options(follower) or StoredJob()
        if queue.has(PAYLOAD + job) and self._absorb(
            job, queue.get(PAYLOAD + follower) or b"", put
        ):
            if queue.get(SEEN + put.key) == follower:
                queue.put(SEEN + put.key, job, queue.lease(SEEN + put.key))
            self.delete(follower)
        else:
            self.delete(job)
        return True

    def _follower(self, job: bytes, options: StoredJob) -> bytes:
        last = self._stored_last(options.key) if options.key else b""
        if last <= job:
            return b""
        other = self._queue.options(last)
        return last if other is not None and other.follows == int(job, 16) else b""

    def fail(self, job: bytes, failure: bytes) -> None:
        options = self._queue.options(job)
        self._queue.fail(job, failure, halts_group=options is not None and bool(options.group))

    def retry(self, job: bytes) -> bool:
        """Return `job` to the line if it is delayed or failed, or has lost its state. Return
        whether it was.
        """
        queue = self._queue
        delayed = queue.get(DELAYED + job)
        if delayed == NEVER or queue.has(LINE + job):
            return False
        if delayed is None:
            if not (queue.has(FAILED + job) or queue.has(PAYLOAD + job)):
                return False
            self.reset_count(job)
        queue.schedule(job, 0)
        return True

    def reset_count(self, job: bytes) -> None:
        queue = self._queue
        queue.delete(DELIVERIES + job)
        options = queue.options(job)
        if options is not None:
            options.reported_deliveries = options.absorbed_deliveries = options.interruptions = 0
            queue.set_options(job, options)

    # --- Deleting ---

    def remove(self, job: bytes) -> bool:
        """Delete `job`, and forget its key. Return whether the job existed."""
        queue = self._queue
        options = queue.options(job)
        if options is not None and options.key and queue.get(SEEN + options.key) == job:
            queue.delete(SEEN + options.key)
        was_running = self.end_claim(job)
        return self.delete(job) or was_running

    def end_claim(self, job: bytes) -> bool:
        """Delete the claim on `job`, if it has one, so that its consumer's next renewal fails."""
        identity = self._queue.lease(HELD + job)
        if not self._queue.delete(HELD + job):
            return False
        lease = self._leases.find(identity) if identity else None
        if lease is not None and not lease.keys:
            self._leases.end(identity)
        return True

    def delete(self, job: bytes) -> bool:
        """Delete `job` without its claim, and unblock its successors. Return whether it existed."""
        queue = self._queue
        options = queue.options(job)
        had_state = queue.leave_state(job)
        had_payload = queue.delete(PAYLOAD + job)
        had_count = queue.delete(DELIVERIES + job)
        if options is not None:
            queue.delete(OPTIONS + job)
            if options.group:
                queue.delete(HALTED + job)
                queue.delete(members_of(b"", options.group) + job)
                self._unblock(queue.first(members_of(b"", options.group)))
            if options.key:
                self._unlink_key(job, options)
        return had_state or had_payload or had_count

    def _unlink_key(self, job: bytes, options: StoredJob) -> None:
        queue = self._queue
        if queue.get(KEY + options.key) == job:
            running = digits_of(options.follows)
            if is_id(running) and queue.has(PAYLOAD + running):
                queue.put(KEY + options.key, running)
            else:
                queue.delete(KEY + options.key)
        elif follower := self._follower(job, options):
            other = queue.options(follower) or StoredJob()
            other.follows = 0
            queue.set_options(follower, other)
            if not other.group or queue.first(members_of(b"", other.group)) == follower:
                self._unblock(follower)

    def _unblock(self, job: bytes) -> None:
        """Unblock `job`, which no job of its group precedes, unless it follows a running one."""
        queue = self._queue
        if job and queue.get(DELAYED + job) == NEVER:
            options = queue.options(job) or StoredJob()
            if not options.follows:
                # A job of a group has no delay, even if the leader's clock has gone back.
                queue.schedule(job, 0 if options.group else options.due_ms)
