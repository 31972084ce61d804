"""Record the reads of a transaction and buffer its writes. This module does no I/O.

A transaction reads one snapshot of each Raft group: the group's first response fixes the revision
for all later reads from that group.

Each read is recorded with its revision, so that the commit can detect conflicts. A scan is recorded
only up to the last key that the application has iterated over.

Writes are buffered until the commit, and later reads of the same transaction see them. Several
writes to one key are merged into one.
"""

from collections.abc import AsyncIterator, Iterable, Iterator
from dataclasses import dataclass, replace
from typing import TypeAlias

from kvorum._core.routing import RoutingTable
from kvorum._errors import NotAnInteger, OutOfBounds
from kvorum._kv.new_jobs import NewJob
from kvorum._operations import (
    DECIMAL,
    INT64_MAX,
    INT64_MIN,
    TO_THE_END,
    Delete,
    Increment,
    Put,
    as_bytes,
    as_int64,
    as_key,
    as_ttl_ms,
    write_operation,
)
from kvorum._types import Duration, Item
from kvorum_proto import command_pb2 as wire
from kvorum_proto.command_pb2 import TransactionPart
from kvorum_proto.wire.bounds import out_of_bounds


@dataclass(frozen=True, slots=True)
class KeepingPut(Put):
    """A put that keeps the key's lease or TTL. `ttl` applies only if it creates the key."""


@dataclass(frozen=True, slots=True)
class ExpiringIncrement(Increment):
    """An increment that sets `ttl` if it creates the key."""

    ttl: Duration | None = None


Write: TypeAlias = Put | Delete | Increment
"""A put, delete or increment operation that a transaction buffers until it commits. Keys and values
are already converted to bytes.
"""


def sum_of(value: bytes | None, increment: Increment) -> bytes:
    """Return the result of applying `increment` to the decimal integer `value` (None counts as 0).
    Like the cluster, raise `NotAnInteger` for an invalid value and `OutOfBounds` for an invalid
    sum.

    >>> sum_of(None, Increment("n", 2)), sum_of(b"40", Increment("n", 2))
    (b'2', b'42')
    """
    number = 0
    if value is not None:
        number = int(value) if DECIMAL.fullmatch(value) else INT64_MAX + 1
        if not INT64_MIN <= number <= INT64_MAX:
            raise NotAnInteger(
                "cannot increment the key: its value is not a signed 64-bit decimal integer"
            )
    number += increment.by
    minimum = INT64_MIN if increment.minimum is None else increment.minimum
    maximum = INT64_MAX if increment.maximum is None else increment.maximum
    if not minimum <= number <= maximum:
        key, old = as_key(increment.key), number - increment.by
        raise OutOfBounds(out_of_bounds(key, old, number, minimum, maximum))
    return b"%d" % number


def combined(earlier: Write | None, later: Write) -> Write:
    """Merge two successive writes to the same key into one write with the same effect. If `earlier`
    is None, return `later` unchanged.

    >>> combined(Put("n", b"1"), Increment("n", 2))
    Put(key='n', value=b'3', previous=False, lease=None, ttl=None)
    >>> combined(Increment("n", -5, minimum=0), Increment("n", 2, minimum=1))
    Increment(key='n', by=-3, minimum=2, maximum=None)
    """
    if earlier is None or not isinstance(later, (Increment, KeepingPut)):
        return later
    if isinstance(later, KeepingPut):
        if isinstance(earlier, Increment):
            return replace(later, ttl=_first_ttl(earlier))
        if isinstance(earlier, Put):
            return replace(earlier, value=later.value)
        return Put(later.key, later.value)
    if isinstance(earlier, Increment):
        by = as_int64(earlier.by + later.by, "by")
        # The bounds of the first sum, shifted by the second increment, also bound the second sum.
        minima = [later.minimum, _moved(earlier.minimum, later.by)]
        maxima = [later.maximum, _moved(earlier.maximum, later.by)]
        return replace(
            earlier,
            by=by,
            minimum=max((bound for bound in minima if bound is not None), default=None),
            maximum=min((bound for bound in maxima if bound is not None), default=None),
        )
    if isinstance(earlier, Put):
        return replace(earlier, value=sum_of(as_bytes(earlier.value, "value"), later))
    return Put(later.key, sum_of(None, later), ttl=_first_ttl(later))


def _first_ttl(write: Write) -> Duration | None:
    return write.ttl if isinstance(write, ExpiringIncrement) else None


def _moved(bound: int | None, by: int) -> int | None:
    return None if bound is None else as_int64(bound + by, "a bound of the sum")


def written_item(key: bytes, write: Write, present: Item | None) -> Item | None:
    """Return the item that `key` would have after `write`, a put, increment or delete that a
    transaction has not committed yet. Return None for a delete.

    `present` is the item before the write, or None if the key does not exist. The revisions and the
    version of the result are 0.
    """
    match write:
        case Put():
            return Item(key, as_bytes(write.value, "value"), 0, 0, 0)
        case Delete():
            return None
        case Increment():
            return Item(key, sum_of(None if present is None else present.value, write), 0, 0, 0)


class Scanned:
    """Records how far one scan in a transaction has read: the key range so far, and the number of
    keys found in each Raft group.

    The commit uses this record to detect conflicts.
    """

    __slots__ = ("counts", "range", "range_end", "reverse", "start")

    def __init__(
        self, start: bytes, range_end: bytes, groups: tuple[int, ...], *, reverse: bool
    ) -> None:
        self.start = start
        self.range_end = range_end
        self.reverse = reverse
        self.counts = dict.fromkeys(groups, 0)
        self.range: tuple[bytes, bytes] | None = None
        """The key range `(start, end)` that this scan has covered so far. None if the scan has
        neither returned a key nor finished.
        """

    def includes(self, key: bytes) -> bool:
        return self.start <= key and (self.range_end == TO_THE_END or key < self.range_end)

    def reach(self, key: bytes) -> None:
        """Record that a transaction's range scan has advanced up to and including `key`. The commit
        checks only the part read so far for conflicts.
        """
        self.range = (key, self.range_end) if self.reverse else (self.start, key + b"\x00")

    def finish(self) -> None:
        """Record that a transaction's range scan has reached its end, so that the commit checks the
        whole range for conflicts.
        """
        self.range = (self.start, self.range_end)


class Parts:
    """Records what one transaction has read, and buffers its writes until it commits."""

    __slots__ = ("_reads", "_revisions", "_scans", "expiring", "jobs", "writes")

    def __init__(self) -> None:
        self.writes: dict[bytes, Write] = {}
        """The buffered writes by key."""
        self.jobs: list[NewJob] = []
        self.expiring: set[bytes] = set()
        """The keys that were read with a lease or TTL, and have not been deleted since."""
        self._revisions: dict[int, int] = {}
        self._reads: dict[bytes, int] = {}
        self._scans: list[Scanned] = []

    @property
    def is_empty(self) -> bool:
        """Whether the transaction has no reads, scans or writes."""
        return not (self.has_writes or self.has_observed)

    @property
    def has_writes(self) -> bool:
        """Whether the commit changes anything."""
        return bool(self.writes or self.jobs)

    @property
    def has_observed(self) -> bool:
        """Whether any key or range was read."""
        return bool(self._reads or self._scans)

    @property
    def has_reads(self) -> bool:
        """Whether any single key was read; scans do not count."""
        return bool(self._reads)

    # --- Reading ---

    def revision_of(self, group: int) -> int:
        """Return the revision at which this transaction reads from the Raft group `group`, or 0
        before the first read.
        """
        return self._revisions.get(group, 0)

    def agree(self, group: int, revision: int) -> bool:
        """Check that all of this transaction's reads from one Raft group use the same revision.

        The first call for a `group` stores `revision` and returns True. Later calls return whether
        `revision` equals the stored one.

        Two concurrent first reads can return different revisions; the later one is then retried.
        """
        return self._revisions.setdefault(group, revision) == revision

    def remember(self, key: bytes, item: Item | None) -> Item | None:
        """Record a read of `key`, so that the commit can detect a conflict. `item` is the result of
        the read, or None if the key is absent.

        Return `item` with the transaction's buffered write to that key applied, if there is one.
        """
        self._reads[key] = 0 if item is None else item.mod_revision
        self._note_expiry(item)
        write = self.writes.get(key)
        return item if write is None else written_item(key, write, item)

    def _note_expiry(self, item: Item | None) -> None:
        # After a put or delete, the application reads its own write instead of `item`.
        if item and item.lease and not isinstance(self.writes.get(item.key), (Put, Delete)):
            self.expiring.add(item.key)

    async def scan(
        self,
        pages: AsyncIterator[Iterable[Item]],
        scanned: Scanned,
        table: RoutingTable,
        limit: int,
    ) -> AsyncIterator[Iterator[Item]]:
        """Yield the pages of a range scan, with this transaction's uncommitted writes applied. Only
        the writes that the transaction made before the iteration started are applied.

        `pages` supplies the items as read from the cluster. `limit` is the maximum number of items
        to yield; 0 means no limit.

        The commit checks an item for conflicts only if the caller has iterated over that item.
        """
        self._scans.append(scanned)
        writes = self.writes.copy()  # another thread may add one
        own = {key: write for key, write in writes.items() if scanned.includes(key)}
        unseen = sorted(own, reverse=not scanned.reverse)
        left = limit or -1

        def shown(found: Iterator[tuple[bytes, Item | None]]) -> Iterator[Item]:
            nonlocal left
            for key, item in found:
                scanned.reach(key)
                self._note_expiry(item)
                if item is not None:
                    scanned.counts[table.group_of(key)] += 1
                effective_item = written_item(key, own[key], item) if key in own else item
                if effective_item is not None:
                    left -= 1
                    yield effective_item
                    if left == 0:
                        return

        async for page in pages:
            yield shown(_merged(page, unseen, scanned))
            if left == 0:
                return
        if unseen:
            yield shown((key, None) for key in reversed(unseen))
        if left:
            scanned.finish()

    # --- Writing ---

    def write(self, key: bytes, write: Write) -> None:
        """Buffer a put, delete or increment of `key` until the transaction commits. Merge it with
        any earlier buffered write to the same key.
        """
        self.writes[key] = combined(self.writes.get(key), write)
        if isinstance(write, Delete):
            self.expiring.discard(key)

    # --- Committing ---

    def by_group(
        self, table: RoutingTable, appends: Iterable[wire.Put] = ()
    ) -> dict[int, TransactionPart]:
        """Return the transaction's reads and writes for each Raft group, ordered by group."""
        parts: dict[int, TransactionPart] = {}

        def part_of(group: int) -> TransactionPart:
            return parts.setdefault(group, TransactionPart())

        for key, revision in self._reads.items():
            part_of(table.group_of(key)).reads.add(key=key, mod_revision=revision)
        for scanned in self._scans:
            if scanned.range is None:
                continue
            start, range_end = scanned.range
            for group, count in scanned.counts.items():
                part_of(group).scans.add(
                    key=start,
                    range_end=range_end,
                    revision=self._revisions[group],
                    count=count,
                )
        for key, write in self.writes.items():
            operation = part_of(table.group_of(key)).writes.add()
            write_operation(operation, write)
            if isinstance(write, KeepingPut):
                operation.put.ignore_lease = True
            elif ttl := _first_ttl(write):
                operation.increment.ttl_ms = as_ttl_ms(ttl)
        for put in appends:
            part = part_of(table.group_of(put.key))
            part.writes.add(put=put)
            part.shares_appends |= put.shares_suffix  # both need the same feature level
        return dict(sorted(parts.items()))


def _merged(
    page: Iterable[Item], own: list[bytes], scanned: Scanned
) -> Iterator[tuple[bytes, Item | None]]:
    """Merge one page of a range scan with the keys that this transaction has written.

    Yield `(key, item)` pairs in scan order. `page` has the items read from the cluster. `own` has
    the keys of the uncommitted writes, in reverse scan order; each is removed from `own` when it is
    yielded. `item` is None for a key that is only in `own`.
    """
    for item in page:
        while own and own[-1] != item.key and (own[-1] > item.key) == scanned.reverse:
            yield own.pop(), None
        if own and own[-1] == item.key:
            own.pop()
        yield item.key, item
