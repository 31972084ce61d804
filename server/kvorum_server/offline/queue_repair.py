"""Recomputes the keys that keep the groups of a queue in order, after a restore or a salvage.

A restore to a time includes whole transactions, whose jobs were blocked or unblocked according to a
later state. A salvage can lose any key. ``kvorum_proto.wire.queue_keys`` describes the keys.
"""

from collections.abc import Iterator
from contextlib import suppress
from typing import Protocol

from google.protobuf.message import DecodeError

from kvorum_proto.command_pb2 import JobOptions
from kvorum_proto.wire.backup_file import BackupItem
from kvorum_proto.wire.queue_keys import (
    DELAYED,
    DELIVERIES,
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
    members_of,
    queue_of,
)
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
    """Return the changes after which exactly the oldest job of each group is not blocked.

    Memory grows only with the jobs that have a group or a key.
    """
    jobs = _options_by_job(keys)
    wanted: Changes = dict.fromkeys(
        key for kind in (OPTIONS, GROUP, HALTED, KEY) for key in keys.under(kind)
    )
    later = {key[-DIGITS:]: key for key in keys.under(LATER) if key[-DIGITS:] in jobs}
    groups: set[bytes] = set()
    for job, options in sorted(jobs.items()):
        wanted[OPTIONS + job] = options.SerializeToString()
        if options.key and (keys.get(KEY + options.key) == job or _is_unstarted(keys, job)):
            wanted[KEY + options.key] = job
        if not options.group:
            continue
        wanted[members_of(b"", options.group) + job] = b""
        if options.group in groups:
            wanted |= {LINE + job: None, FAILED + job: None, DELAYED + job: NEVER}
            if job in later:
                wanted[later[job]] = None
        else:
            groups.add(options.group)
            wanted |= _as_first(keys, job, is_delayed=job in later)
    for key in keys.under(DELAYED):
        job = key[-DIGITS:]
        # Nothing would unblock such a job, and running it could break an order.
        if keys.get(key) == NEVER and not (job in jobs and jobs[job].group):
            wanted |= {key: None, FAILED + job: GROUP_LOST}
    return {key: value for key, value in wanted.items() if keys.get(key) != value}


def _options_by_job(keys: QueueKeys) -> dict[bytes, JobOptions]:
    """Return the options of the jobs with a payload. Two keys record each group and each key."""
    jobs: dict[bytes, JobOptions] = {}
    for key in keys.under(GROUP):
        jobs[key[-DIGITS:]] = JobOptions(group=key[_GROUP_START:-DIGITS])
    for key in keys.under(KEY):
        jobs.setdefault(keys.get(key) or b"", JobOptions()).key = key[len(KEY) :]
    for key in keys.under(OPTIONS):
        with suppress(DecodeError):  # any client with write permission can store other values
            jobs[key[-DIGITS:]] = JobOptions.FromString(keys.get(key) or b"")
    return {job: options for job, options in jobs.items() if PAYLOAD + job in keys}


def _is_unstarted(keys: QueueKeys, job: bytes) -> bool:
    return keys.get(DELIVERIES + job) in (None, b"0") and FAILED + job not in keys


def _as_first(keys: QueueKeys, job: bytes, *, is_delayed: bool) -> Changes:
    if FAILED + job in keys:
        return {HALTED + job: b""}
    delayed = keys.get(DELAYED + job)
    if delayed == NEVER:
        return {DELAYED + job: None, LINE + job: b""}
    if is_delayed or LINE + job in keys:
        return {}
    if delayed is not None:  # without its key under `later/`, the delay would never end
        return {LATER + delayed[:DIGITS] + b"/" + job: b""}
    # The job may have failed. A halted group also shows in the metrics, unlike a stalled one.
    return {FAILED + job: POSITION_LOST, HALTED + job: b""}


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
