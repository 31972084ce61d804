"""Reads and writes the keys of one queue. Keys are given without the queue's prefix.

Any client with write permission can store other values than expected, and a salvage can lose any
key. No method fails because of that.
"""

from collections.abc import Iterator
from typing import Final

from google.protobuf.message import DecodeError

from kvorum_proto.command_pb2 import StoredJob
from kvorum_proto.wire.queue_keys import (
    DELAYED,
    DELIVERIES,
    DIGITS,
    FAILED,
    HALTED,
    LINE,
    OPTIONS,
    digits_of,
    later_key,
)
from kvorum_server.kv.rows import mod_revision
from kvorum_server.kv.versions.mvcc import Versions, lease_of, value_of

HEX_DIGITS: Final = b"0123456789abcdef"
AFTER_IDS: Final = b"g"
"""Sorts after every id."""


class StoredQueue:
    __slots__ = ("prefix", "versions")

    def __init__(self, versions: Versions, prefix: bytes) -> None:
        self.versions = versions
        self.prefix = prefix

    @property
    def now_ms(self) -> int:
        """The Unix time of the entry being applied."""
        return max(0, self.versions.timeline.time_us // 1000)

    # --- Reading ---

    def has(self, key: bytes) -> bool:
        return self.versions.head(self.prefix + key) is not None

    def get(self, key: bytes) -> bytes | None:
        version = self.versions.get(self.prefix + key)
        return None if version is None else value_of(version)

    def lease(self, key: bytes) -> int:
        version = self.versions.head(self.prefix + key)
        return 0 if version is None else lease_of(version)

    def ids(
        self, kind: bytes, start: bytes = b"", end: bytes = AFTER_IDS, *, reverse: bool = False
    ) -> Iterator[bytes]:
        """Yield the ids from `start` to below `end` that have a key under `kind`."""
        prefix = self.prefix + kind
        rows = self.versions.scan(prefix + start, prefix + end, values=False, reverse=reverse)
        for key, _ in rows:
            job = key[len(prefix) :]
            if is_id(job):
                yield job

    def first(self, kind: bytes, start: bytes = b"") -> bytes:
        return next(self.ids(kind, start), b"")

    def deliveries(self, job: bytes) -> int:
        stored = self.get(DELIVERIES + job) or b""
        return int(stored) if stored.isdigit() and len(stored) < DIGITS else 0

    def options(self, job: bytes) -> StoredJob | None:
        stored = self.get(OPTIONS + job)
        try:
            return None if stored is None else StoredJob.FromString(stored)
        except DecodeError:
            return None

    # --- Writing. A revision changes each key only once, so a second change starts the next. ---

    def put(self, key: bytes, value: bytes = b"", lease: int = 0) -> None:
        versions = self.versions
        if versions.has_written(self.prefix + key):
            versions.commit()
        versions.put(self.prefix + key, value, lease)

    def delete(self, key: bytes) -> bool:
        versions = self.versions
        version = versions.head(self.prefix + key)
        if version is None:
            return False
        if mod_revision(version) > versions.revision:
            versions.commit()
        return versions.delete(self.prefix + key)

    def set_options(self, job: bytes, options: StoredJob) -> None:
        self.put(OPTIONS + job, options.SerializeToString())

    # --- States ---

    def leave_state(self, job: bytes) -> bool:
        """Delete the keys of the state of `job`, and return whether it had any."""
        was_in_line = self.delete(LINE + job)
        delayed = self.get(DELAYED + job)
        if delayed is not None:
            self.delete(DELAYED + job)
            self.delete(later_key(delayed[:DIGITS], job))
        has_failed = self.delete(FAILED + job)
        if has_failed:
            self.delete(HALTED + job)
        return was_in_line or has_failed or delayed is not None

    def schedule(self, job: bytes, due_ms: int, failure: bytes = b"") -> None:
        """Move `job` into the line, or delay it if `due_ms` is in the future."""
        if due_ms > self.now_ms:
            due = digits_of(due_ms)
            self._change_state(job, DELAYED, due + failure)
            self.put(later_key(due, job))
        elif not self.has(LINE + job):
            self._change_state(job, LINE, b"")

    def fail(self, job: bytes, failure: bytes, *, halts_group: bool) -> None:
        self._change_state(job, FAILED, failure)
        if halts_group:
            self.put(HALTED + job)

    def _change_state(self, job: bytes, kind: bytes, value: bytes) -> None:
        """Replace the state in one revision, so that no revision shows the job without one."""
        versions = self.versions
        for state in (LINE, DELAYED, FAILED):
            if versions.has_written(self.prefix + state + job):
                versions.commit()
        delayed = self.get(DELAYED + job)
        if kind == DELAYED and delayed is not None:
            self.delete(later_key(delayed[:DIGITS], job))
        else:
            self.leave_state(job)
        self.put(kind + job, value)


def is_id(job: bytes) -> bool:
    """Return whether `job` has the digits of a revision."""
    return len(job) == DIGITS and b"0" * DIGITS < job < b"8" and not job.strip(HEX_DIGITS)
