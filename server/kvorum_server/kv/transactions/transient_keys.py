"""Finds *transient* keys, which were created and deleted after a transaction found them absent.

Groups validate a read-only transaction at different moments, and lock nothing. Its reads are
therefore known to be consistent only if they were current all the time until each validation. The
revision of an existing key proves that, but the absence of a key does not.
"""

from collections.abc import Iterator

from kvorum_proto.command_pb2 import ErrorCode, Result, Validate
from kvorum_server.kv.rejection import Rejection
from kvorum_server.kv.rows import EVENT_KEY, events, is_tombstone, mod_revision
from kvorum_server.kv.transactions.intents import conflict
from kvorum_server.kv.versions.mvcc import Versions
from kvorum_server.storage.engine import Engine
from kvorum_server.storage.rows import Table, table_end, table_prefix, table_range
from kvorum_server.storage.time_slice import SLICE_SECONDS, TimeSlice
from kvorum_server.types import TO_THE_END


def may_have_transient_keys(query: Validate, versions: Versions) -> bool:
    """Return whether `query` needs a ``TransientKeySearch``. This reads no rows."""
    if not 0 < query.revision < versions.revision:
        return False
    ranges = [(read.key, b"") for read in query.part.reads if not read.mod_revision]
    ranges += [(scan.key, scan.range_end) for scan in query.part.scans]
    if not ranges:
        return False
    bounds = [table_range(versions.space, Table.HISTORY, *keys) for keys in ranges]
    start = min(start for start, _ in bounds)
    end = max(end for _, end in bounds)
    deletes = versions.recent_deletes.after(query.revision, start, end)
    return deletes is None or bool(deletes)


class TransientKeySearch:
    """A ``RunningScan`` of the events after ``query.revision``. Its result is CONFLICT if one of
    them deletes a key that the transaction has read or scanned.
    """

    def __init__(self, query: Validate, versions: Versions, engine: Engine) -> None:
        if query.revision < versions.compacted_revision:
            raise Rejection(
                ErrorCode.CONFLICT,
                "the transaction's snapshot has been compacted; retry the transaction",
            )
        self._revision = query.revision
        self._absent = {read.key for read in query.part.reads if not read.mod_revision}
        self._ranges = [
            (scan.key, scan.range_end or scan.key + b"\x00") for scan in query.part.scans
        ]
        self._snapshot = engine.snapshot()
        start = table_prefix(versions.space, Table.EVENT) + EVENT_KEY.pack(query.revision + 1, 0)
        rows = self._snapshot.scan(start, table_end(versions.space, Table.EVENT))
        self._events: Iterator[tuple[int, bytes, bytes]] = (
            event for _, row in rows for event in events(row)
        )

    def advance(self, seconds: float = SLICE_SECONDS) -> Result | None:
        time_slice = TimeSlice(self._snapshot.clock, seconds)
        result = Result()
        result.done.SetInParent()
        for _, key, version in self._events:
            # A row has the events of a whole log entry, so it can start before the revision.
            if is_tombstone(version) and mod_revision(version) > self._revision and self._has(key):
                result = conflict("a key").result()
                break
            if time_slice.is_over():
                return None
        self.close()
        return result

    def _has(self, key: bytes) -> bool:
        return key in self._absent or any(
            start <= key and (end == TO_THE_END or key < end) for start, end in self._ranges
        )

    def close(self) -> None:
        self._events = iter(())
        self._snapshot.close()
