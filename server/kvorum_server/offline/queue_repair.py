"""Recomputes which jobs of a queue are blocked, after a restore or a salvage.

A restore to a time includes whole transactions, whose jobs were blocked or unblocked according to a
later state. A salvage can lose any key. ``kvorum_proto.wire.queue_keys`` describes the keys.
"""

from collections.abc import Iterator
from contextlib import suppress
from typing import Protocol

from google.protobuf.message import DecodeError

from kvorum_proto.command_pb2 import StoredJob
from kvorum_proto.wire.backup_file import BackupItem
from kvorum_proto.wire.queue_keys import (
    DELAYED,
    DIGITS,
    FAILED,
    GROUP,
    HALTED,
    KEY,
    LATER,
    LINE,
    NEVER,
    OPTIONS,
    PAYLOAD,
    STEM,
    digits_of,
    later_key,
    members_of,
    queue_of,
)
from kvorum_server.kv.commands.queues.stored import is_id
from kvorum_server.kv.rows import VERSION
from kvorum_server.kv.versions.group_view import restored_items
from kvorum_server.kv.versions.large_values import value_key, with_value
from kvorum_server.kv.versions.mvcc import lease_of
from kvorum_server.storage.engine import Engine
from kvorum_server.storage.rows import PREFIX_BYTES, Table, escape, table_prefix, unescape

GROUP_LOST = b"the job's group was lost; retry the job to run it without one"
POSITION_LOST = b"the job's state was lost; retry the job to continue its group"

_GROUP_START = len(members_of(b"", b""))

Changes = dict[bytes, bytes | None]
"""New values by key, where None deletes the key."""


class QueueKeys(Protocol):
    """The keys of one queue, without its prefix."""

    def __contains__(self, key: bytes, /) -> bool: ...

    def get(self, key: bytes, /) -> bytes | None: ...

    def under(self, kind: bytes, /) -> Iterator[bytes]:
        """Yield the keys that start with `kind`."""


def corrections(keys: QueueKeys) -> Changes:
    """Return the changes after which a job is blocked exactly if its group or key requires that.

    Memory grows only with the jobs that have options.
    """
    jobs = _options_by_job(keys)
    wanted: Changes = dict.fromkeys(
        key for kind in (OPTIONS, GROUP, HALTED, KEY) for key in keys.under(kind)
    )
    wanted |= {key: None for key in keys.under(LATER) if key[-DIGITS:] in jobs}
    followed = _link_keys(keys, jobs)
    groups: set[bytes] = set()
    for job, options in sorted(jobs.items()):
        wanted[OPTIONS + job] = options.SerializeToString()
        if options.key:
            wanted[KEY + options.key] = job
        if options.group:
            wanted[members_of(b"", options.group) + job] = b""
        wanted |= {LINE + job: None, FAILED + job: None, DELAYED + job: None}
        if options.follows or (options.group and options.group in groups):
            wanted[DELAYED + job] = NEVER
        elif job in followed:  # its next claim merges the two jobs
            wanted[LINE + job] = b""
        else:
            wanted |= _unblocked(keys, job, options)
        groups.add(options.group)
    for key in keys.under(DELAYED):
        job = key[-DIGITS:]
        # Nothing would unblock such a job, and running it could break an order.
        if keys.get(key) == NEVER and job not in jobs:
            wanted |= {key: None, FAILED + job: GROUP_LOST}
    return {key: value for key, value in wanted.items() if keys.get(key) != value}


def _options_by_job(keys: QueueKeys) -> dict[bytes, StoredJob]:
    """Return the options of the jobs with a payload. Two keys record each group and each key."""
    jobs: dict[bytes, StoredJob] = {}
    for key in keys.under(GROUP):
        jobs[key[-DIGITS:]] = StoredJob(group=key[_GROUP_START:-DIGITS])
    for key in keys.under(KEY):
        jobs.setdefault(keys.get(key) or b"", StoredJob()).key = key[len(KEY) :]
    for key in keys.under(OPTIONS):
        with suppress(DecodeError):  # any client with write permission can store other values
            jobs[key[-DIGITS:]] = StoredJob.FromString(keys.get(key) or b"")
    return {job: options for job, options in jobs.items() if is_id(job) and PAYLOAD + job in keys}


def _link_keys(keys: QueueKeys, jobs: dict[bytes, StoredJob]) -> set[bytes]:
    """Make the last job of each key follow the one before it, and return the followed jobs."""
    by_key: dict[bytes, list[bytes]] = {}
    for job, options in sorted(jobs.items()):
        if options.key:
            by_key.setdefault(options.key, []).append(job)
    followed = set()
    for *earlier, last in by_key.values():
        follows = digits_of(jobs[last].follows)
        for job in (*earlier, last):
            jobs[job].follows = 0
        # The duplicates from below level 10 have no `due_ms`, and all of them run.
        if earlier and (jobs[earlier[-1]].due_ms or earlier[-1] == follows):
            jobs[last].follows = int(earlier[-1], 16)
            followed.add(earlier[-1])
    return followed


def _unblocked(keys: QueueKeys, job: bytes, options: StoredJob) -> Changes:
    """Return the keys of the one state of a `job` that nothing blocks."""
    halted: Changes = {HALTED + job: b""} if options.group else {}
    delayed = keys.get(DELAYED + job)
    if LINE + job in keys or (delayed == NEVER and options.group):
        return {LINE + job: b""}
    if delayed == NEVER and not options.due_ms:
        return {FAILED + job: GROUP_LOST}
    if delayed is not None:
        delayed = digits_of(options.due_ms) if delayed == NEVER else delayed
        return {DELAYED + job: delayed, later_key(delayed[:DIGITS], job): b""}
    # The job may have failed. A halted group also shows in the metrics, unlike a stalled one.
    return {FAILED + job: keys.get(FAILED + job) or POSITION_LOST, **halted}


def repair_queues(engine: Engine, space: int, revision: int) -> None:
    """Apply `corrections` to each queue in `space`, whose history is compacted up to `revision`."""
    start, end = _row_key(space, STEM), _row_key(space, _end_of(STEM))
    while row := next(engine.scan(start, end), None):
        if queue := queue_of(unescape(row[0][PREFIX_BYTES:])):
            stored = _StoredQueue(engine, space, queue)
            for key, value in corrections(stored).items():
                stored.write(key, value, revision)
            start = _row_key(space, _end_of(queue))
        else:
            start = row[0] + b"\x00"


class _StoredQueue:
    def __init__(self, engine: Engine, space: int, queue: bytes) -> None:
        self._engine = engine
        self._space = space
        self._queue = queue

    def _row_key(self, key: bytes) -> bytes:
        return _row_key(self._space, self._queue + key)

    def __contains__(self, key: bytes) -> bool:
        return self._engine.get(self._row_key(key)) is not None

    def get(self, key: bytes) -> bytes | None:
        row_key = self._row_key(key)
        row = self._engine.get(row_key)
        if row is None:
            return None
        return with_value(self._engine, self._space, row_key, row)[VERSION.size :]

    def under(self, kind: bytes) -> Iterator[bytes]:
        for row_key, _ in self._engine.scan(self._row_key(kind), self._row_key(_end_of(kind))):
            yield unescape(row_key[PREFIX_BYTES:])[len(self._queue) :]

    def write(self, key: bytes, value: bytes | None, revision: int) -> None:
        row_key = self._row_key(key)
        rows: dict[bytes, bytes | None] = {row_key: None}
        if (old := self._engine.get(row_key)) is not None:
            if lease_of(old):
                return  # no queue has written this key, and the lease's index refers to it
            if large := value_key(self._space, row_key, old):
                rows[large] = None
        if value is not None:
            item = BackupItem(self._queue + key, value, revision, revision, 1, 0)
            rows |= restored_items(self._space, [item])
        self._engine.write(rows)


def _row_key(space: int, key: bytes) -> bytes:
    return table_prefix(space, Table.CURRENT) + escape(key)


def _end_of(prefix: bytes) -> bytes:
    """Return the end of the range of `prefix`, whose last byte is below 0xff."""
    return prefix[:-1] + bytes([prefix[-1] + 1])
