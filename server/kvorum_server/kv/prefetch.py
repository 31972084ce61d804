"""Reads the rows that commands or queries will need before they run.

An entry or a txn runs in one piece, so its disk reads cannot be spread over turns. A prefetch finds
the keys first: it takes them from the requests, and scans ranges and leases in time slices. Threads
then read the current rows that are not cached, and after that the large values.

A prefetch changes nothing. A row that it misses or skips is read on the event loop instead.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from typing import Final

from kvorum_proto.command_pb2 import Operation, Query, Submission, TransactionPart, Txn
from kvorum_server.config import MIB, Config
from kvorum_server.kv.cache import RowCache
from kvorum_server.kv.large_values import (
    LARGE_VERSION_BYTES,
    SUMMARY_BYTES,
    has_value_row,
    is_reference,
    value_bytes,
    value_key,
)
from kvorum_server.kv.lease import LeaseTable
from kvorum_server.kv.mvcc import NOT_CACHED
from kvorum_server.kv.rows import EVENT_KEY, LEASE_ID, POINTER, REVISION, REVISION_MAX, HistoryKind
from kvorum_server.kv.sweep import key_weight, sweep_keys_max
from kvorum_server.storage.overlay import Overlay
from kvorum_server.storage.rows import (
    PREFIX_BYTES,
    Table,
    escape,
    is_single_key,
    table_end,
    table_prefix,
    table_range,
)
from kvorum_server.storage.time_slice import TimeSlice
from kvorum_server.types import DiskRead, GroupId

COMMANDS_PER_READ: Final = 256
"""For this many of ``apply_commands_max``, one disk read may stay on the event loop: 16 by default.
"""

ROUND_KEYS: Final = 128
"""The number of rows that threads read at a time."""

HELD_BYTES_MAX: Final = 32 * MIB
"""A prefetch ends early when it holds this much."""

Wanted = tuple[bytes, bool]
"""A row key, and whether the request needs the value if that is stored apart."""


class Scan:
    """The first `rows_max` rows of [start, end): current rows, a lease's keys, or history."""

    __slots__ = (
        "bytes_left",
        "end",
        "found",
        "needs_values",
        "reverse",
        "rows",
        "rows_left",
        "start",
        "warm_left",
    )

    def __init__(self, start: bytes, end: bytes, rows_max: int) -> None:
        self.start = start
        self.end = end
        self.rows_left = rows_max
        self.bytes_left = HELD_BYTES_MAX
        self.warm_left = 0
        """The weight of further rows to read, only so that the engine caches them."""
        self.needs_values = False
        self.reverse = False
        self.rows: Iterator[tuple[bytes, bytes]] | None = None
        self.found: list[tuple[bytes, bytes]] = []


class Prefetcher:
    """Finds the keys and ranges in the requests of one replica."""

    def __init__(
        self,
        group: GroupId,
        space: int,
        overlay: Overlay,
        cache: RowCache,
        leases: LeaseTable,
        config: Config,
    ) -> None:
        self.group = group
        self.space = space
        self.overlay = overlay
        self.cache = cache
        self.current_prefix = table_prefix(space, Table.CURRENT)
        self.blocking_reads_max = config.apply_commands_max // COMMANDS_PER_READ
        self._leases = leases
        self._config = config
        self._keys: dict[bytes, bool] = {}
        """Whether the value of each key is needed."""
        self._scans: list[Scan] = []

    def start(self, requests: Sequence[Submission | Query]) -> "Prefetch | None":
        """Return a prefetch for `requests`, or None if they read too few rows to need one."""
        for request in requests:
            if isinstance(request, Query):
                self._add_query(request)
            else:
                self._add_command(request)
        keys, scans = self._keys, self._scans
        self._keys, self._scans = {}, []
        rows = len(keys)
        for scan in scans:
            rows += scan.rows_left
        if rows <= self.blocking_reads_max:
            return None
        prefetch = Prefetch(self, scans)
        for key, needs_value in keys.items():
            prefetch.add(self.current_prefix + escape(key), needs_value)
        return prefetch

    def _add_key(self, key: bytes, needs_value: bool) -> None:
        if needs_value or key not in self._keys:
            self._keys[key] = needs_value

    def _add_query(self, query: Query) -> None:
        if query.HasField("get"):
            self._add_key(query.get.key, True)
        elif query.HasField("txn"):
            self._add_txn(query.txn)
        elif query.HasField("validate"):
            self._add_part(query.validate.part)

    def _add_command(self, command: Submission) -> None:
        arm = command.WhichOneof("command")
        if arm == "prepare":
            self._add_part(command.prepare.part)
        elif arm == "decide":
            self._add_part(command.decide.part)
        elif arm == "lease_expire":
            for lease in command.lease_expire.leases:
                self._add_lease(lease)
        else:
            self._add_step(command, arm)

    def _add_step(self, step: Submission | Operation, arm: str | None) -> None:
        if arm == "put":
            put = step.put
            self._add_key(put.key, put.previous or put.ignore_value)
        elif arm == "delete":
            self._add_key(step.delete.key, step.delete.previous)
        elif arm == "increment":
            self._add_key(step.increment.key, True)
        elif arm == "delete_range":
            delete = step.delete_range
            is_whole = delete.atomic and not delete.previous
            self._add_range(delete.key, delete.range_end, delete.previous, is_whole)
        elif arm == "txn":
            self._add_txn(step.txn)
        elif arm == "lease_revoke":
            self._add_lease(step.lease_revoke.lease)

    def _add_txn(self, txn: Txn) -> None:
        for compare in txn.compares[:]:
            scan = self._add_range(compare.key, compare.range_end, compare.HasField("value"), True)
            if scan is not None and scan.needs_values:
                # Unlike a range read, a compare does not stop after one page.
                scan.rows_left, scan.bytes_left = scan.warm_left, HELD_BYTES_MAX
                scan.warm_left = 0
        self._add_operations(txn.success[:])
        self._add_operations(txn.failure[:])

    def _add_part(self, part: TransactionPart) -> None:
        for read in part.reads[:]:
            self._add_key(read.key, False)
        for scan in part.scans[:]:
            self._add_range(scan.key, scan.range_end, False)
        self._add_operations(part.writes[:])

    def _add_operations(self, operations: list[Operation]) -> None:
        for operation in operations:
            arm = operation.WhichOneof("operation")
            if arm != "range":
                self._add_step(operation, arm)
                continue
            query = operation.range
            needs_values = not (query.keys_only or query.count_only)
            scan = self._add_range(query.key, query.range_end, needs_values)
            if scan is not None:
                scan.rows_left = self._config.scan_page_keys_max
                if query.limit and not query.count_only:
                    scan.rows_left = min(scan.rows_left, query.limit)
                scan.reverse = query.reverse
            elif 0 < query.revision < REVISION_MAX:
                self._add_past_version(query.key, query.revision)

    def _add_past_version(self, key: bytes, revision: int) -> None:
        start = table_prefix(self.space, Table.HISTORY) + escape(key)
        scan = Scan(start, start + REVISION.pack(revision + 1), 1)
        scan.reverse = True
        self._scans.append(scan)

    def _add_range(
        self, key: bytes, range_end: bytes, needs_values: bool, is_whole: bool = False
    ) -> Scan | None:
        if is_single_key(key, range_end):
            self._add_key(key, needs_values)
            return None
        start, end = table_range(self.space, Table.CURRENT, key, range_end)
        scan = Scan(start, end, self._config.range_keys_max)
        if is_whole:
            scan.warm_left = sweep_keys_max(self._config)
        if needs_values:
            scan.needs_values, scan.bytes_left = True, self._config.scan_page_bytes_max
        if start < end:
            self._scans.append(scan)
        return scan

    def _add_lease(self, identity: int) -> None:
        lease = self._leases.find(identity)
        if lease is not None and lease.keys:
            start = table_prefix(self.space, Table.LEASE_KEY) + LEASE_ID.pack(identity)
            end = table_prefix(self.space, Table.LEASE_KEY) + LEASE_ID.pack(identity + 1)
            self._scans.append(Scan(start, end, min(lease.keys, self._config.range_keys_max)))


class Prefetch:
    """See ``RunningPrefetch``."""

    def __init__(self, source: Prefetcher, scans: list[Scan]) -> None:
        self.has_waited = False
        self._source = source
        self._scans = deque(scans)
        self._rows: dict[bytes, bytes | None] = {}
        self._ranges: dict[tuple[bytes, bytes], list[tuple[bytes, bytes]]] = {}
        """The current rows of each [start, end) that was read completely."""
        self._held_bytes = 0
        self._announced_bytes = 0
        """The size of the large values that were added, which is known before they are read."""
        self._unchecked: list[Wanted] = []
        self._missing: list[Wanted] = []
        self._reading: list[Wanted] = []
        self._read: DiskRead | None = None

    def add(self, row_key: bytes, needs_value: bool) -> None:
        """Add the current row `row_key`, unless the row cache can serve the request."""
        row = self._source.cache.find(row_key, NOT_CACHED)
        if row is None:
            return
        # To replace a large value from below level 6, a write reads how it is stored.
        if row is NOT_CACHED or (len(row) >= LARGE_VERSION_BYTES and not has_value_row(row)):
            self._unchecked.append((row_key, needs_value))
        elif needs_value:
            self._add_value(row_key, row, needs_value)

    def advance(self, time_slice: TimeSlice, reads: list[DiskRead]) -> bool:
        """Return whether the prefetch is complete. Add work for threads to `reads`."""
        if self._read is not None:
            rows = self._read.rows
            if rows is None:
                return False
            self._read = None
            for (row_key, needs_value), row in zip(self._reading, rows, strict=True):
                self._keep(row_key, row, needs_value)
        while self._scans and self._held_bytes < HELD_BYTES_MAX:
            if not self._scan(self._scans[0], time_slice):
                return False
            self._scans.popleft()
        while self._unchecked and self._held_bytes < HELD_BYTES_MAX:
            row_key, needs_value = self._unchecked.pop()
            is_cached, row = self._source.overlay.peek(row_key)
            if is_cached:
                self._keep(row_key, row, needs_value)
            else:
                self._missing.append((row_key, needs_value))
        missing = self._missing
        if len(missing) <= self._source.blocking_reads_max or self._held_bytes >= HELD_BYTES_MAX:
            return True
        self._reading, self._missing = missing[-ROUND_KEYS:], missing[:-ROUND_KEYS]
        self._read = DiskRead(self._source.group, [wanted[0] for wanted in self._reading])
        self.has_waited = True
        reads.append(self._read)
        return False

    def _scan(self, scan: Scan, time_slice: TimeSlice) -> bool:
        """Continue `scan`, and return whether it is complete."""
        prefix = self._source.current_prefix
        if scan.rows is None:
            if time_slice.is_over():
                return False
            self.attach()  # another request may have the same range
            scan.rows = self._source.overlay.scan(scan.start, scan.end, reverse=scan.reverse)
            self.detach()
        for row_key, row in scan.rows:
            if scan.rows_left <= 0 or scan.bytes_left <= 0:
                scan.warm_left -= key_weight(row)
            elif row_key.startswith(prefix):
                self._keep(row_key, row, scan.needs_values)
                scan.found.append((row_key, row))
                scan.bytes_left -= _size_of(row) if scan.needs_values else len(row)
            elif row_key[PREFIX_BYTES - 1] == Table.LEASE_KEY:
                self.add(prefix + row_key[PREFIX_BYTES + LEASE_ID.size :], False)
            elif row_key[PREFIX_BYTES - 1] == Table.HISTORY:
                self._add_past_value(row_key, row)
            scan.rows_left -= 1
            if (scan.rows_left <= 0 or scan.bytes_left <= 0) and scan.warm_left <= 0:
                break
            if time_slice.is_over():
                return False
        if scan.rows_left > 0 and scan.bytes_left > 0 and scan.start.startswith(prefix):
            self._ranges[scan.start, scan.end] = scan.found[::-1] if scan.reverse else scan.found
        return True

    def _keep(self, row_key: bytes, row: bytes | None, needs_value: bool) -> None:
        self._rows[row_key] = row
        if row is not None:
            self._held_bytes += len(row)
            if row_key.startswith(self._source.current_prefix):
                self._add_value(row_key, row, needs_value)

    def _add_value(self, row_key: bytes, row: bytes, needs_value: bool) -> None:
        # Every request reads the rest of a summary, but only some read the value of a reference.
        key = value_key(self._source.space, row_key, row)
        if key is not None and (needs_value or not is_reference(row)):
            self._announced_bytes += _size_of(row)
            if self._announced_bytes <= HELD_BYTES_MAX:
                self._unchecked.append((key, False))

    def _add_past_value(self, row_key: bytes, row: bytes) -> None:
        """Add the value row or the event row to which the history row `row` refers."""
        space, escaped = self._source.space, row_key[PREFIX_BYTES : -REVISION.size]
        if row[0] == HistoryKind.INLINE:
            self._add_value(self._source.current_prefix + escaped, row[1:], True)
        elif row[0] == HistoryKind.POINTER:
            revision = REVISION.unpack(row_key[-REVISION.size :])[0]
            start = table_prefix(space, Table.EVENT) + EVENT_KEY.pack(revision, 0)
            chunk: int = POINTER.unpack(row)[2]
            self._scans.append(Scan(start, table_end(space, Table.EVENT), chunk + 1))

    def is_waiting(self) -> bool:
        """Return whether ``advance`` must wait for a ``RowsRead`` event."""
        return self._read is not None and self._read.rows is None

    def attach(self) -> None:
        """Let the state machine use the rows until ``detach``."""
        self._source.overlay.prefetched = self._rows
        self._source.overlay.prefetched_ranges = self._ranges

    def detach(self) -> None:
        """Undo ``attach``."""
        self._source.overlay.prefetched = self._source.overlay.prefetched_ranges = None


def _size_of(row: bytes) -> int:
    """Return the size of a current row with its value. For a summary, return the minimum."""
    if is_reference(row):
        return value_bytes(row)
    return LARGE_VERSION_BYTES if len(row) == SUMMARY_BYTES else len(row)
