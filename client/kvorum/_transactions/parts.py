"""Record the reads of a transaction and buffer its writes. This module does no I/O.

A transaction reads one snapshot of each group: the group's first response fixes the revision for
all later reads from that group.

Each read is recorded with its revision, so that the commit can detect conflicts.

Writes are buffered until the commit, and later reads of the same transaction see them.
"""

from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple

from kvorum._core.routing import RoutingTable
from kvorum._errors import NotAnInteger, OutOfBounds
from kvorum._interrupts import ResumableMap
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
from kvorum_proto.command_pb2 import JobOptions, TransactionPart
from kvorum_proto.wire.bounds import out_of_bounds
from kvorum_proto.wire.queue_keys import job_put


class NewJob(NamedTuple):
    queue: bytes
    """The key prefix."""
    value: bytes
    options: JobOptions


@dataclass(frozen=True, slots=True)
class KeepingPut(Put):
    """A put that keeps the key's lease or TTL.

    `ttl` comes from an earlier increment of the key, and applies only if the put creates the key.
    """


@dataclass(frozen=True, slots=True)
class ExpiringIncrement(Increment):
    """An increment that sets `ttl` if it creates the key."""

    ttl: Duration | None = None


@dataclass(frozen=True, slots=True)
class FinishJob(Delete):
    """A delete of a job's claim, with which the node deletes the job."""


type Write = Put | Delete | Increment
"""A buffered write, whose key and value are already bytes."""


def sum_of(value: bytes | None, increment: Increment) -> bytes:
    """Apply `increment` to `value`, with the same errors as in the cluster. None counts as 0.

    >>> sum_of(None, Increment("n", 2)), sum_of(b"40", Increment("n", 2))
    (b'2', b'42')
    """
    number = 0
    if value is not None:
        if not (DECIMAL.fullmatch(value) and INT64_MIN <= int(value) <= INT64_MAX):
            raise NotAnInteger(
                "cannot increment the key: its value is not a signed 64-bit decimal integer"
            )
        number = int(value)
    number += increment.by
    minimum = INT64_MIN if increment.minimum is None else increment.minimum
    maximum = INT64_MAX if increment.maximum is None else increment.maximum
    if not minimum <= number <= maximum:
        key = as_key(increment.key)
        old = number - increment.by
        raise OutOfBounds(out_of_bounds(key, old, number, minimum, maximum))
    return b"%d" % number


def combined(earlier: Write | None, later: Write) -> Write:
    """Merge two successive writes to one key into one write with the same effect.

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
        return Put(later.key, later.value)  # after a delete, there is no TTL to keep
    if isinstance(earlier, Increment):
        by = as_int64(earlier.by + later.by, "by")
        # The bounds of the first sum, shifted by the second increment, also bound the second sum.
        minima = [later.minimum, _moved(earlier.minimum, later.by)]
        maxima = [later.maximum, _moved(earlier.maximum, later.by)]
        minimum = max((max(low, INT64_MIN) for low in minima if low is not None), default=None)
        maximum = min((min(high, INT64_MAX) for high in maxima if high is not None), default=None)
        if minimum is not None and maximum is not None and minimum > maximum:
            raise OutOfBounds(
                f"cannot increment {later.key!r} by {earlier.by} and then by {later.by}: one of "
                "the sums would exceed its bounds"
            )
        return replace(earlier, by=by, minimum=minimum, maximum=maximum)
    if isinstance(earlier, Put):
        return replace(earlier, value=sum_of(as_bytes(earlier.value, "value"), later))
    return Put(later.key, sum_of(None, later), ttl=_first_ttl(later))


def _first_ttl(write: Write) -> Duration | None:
    return write.ttl if isinstance(write, ExpiringIncrement) else None


def _sets_expiry(write: Write) -> bool:
    return isinstance(write, Put) and (write.lease is not None or write.ttl is not None)


def _moved(bound: int | None, by: int) -> int | None:
    return None if bound is None else bound + by


def written_item(key: bytes, write: Write, present: Item | None) -> Item | None:
    """Return the item after `write` is applied to `present`, with 0 for revisions and version."""
    match write:
        case Put():
            return Item(key, as_bytes(write.value, "value"), 0, 0, 0)
        case Delete():
            return None
        case Increment():
            return Item(key, sum_of(None if present is None else present.value, write), 0, 0, 0)


class Scanned:
    """The range that one scan has read so far."""

    __slots__ = ("fetched", "groups", "is_finished", "range_end", "reached", "reverse", "start")

    def __init__(
        self, start: bytes, range_end: bytes, groups: tuple[int, ...], *, reverse: bool
    ) -> None:
        self.start = start
        self.range_end = range_end
        self.reverse = reverse
        self.groups = groups
        self.fetched: list[bytes] = []
        """The stored keys, including those beyond `range`."""
        self.reached: list[bytes] = []
        """The consumed keys. Threads that share the scan can add them out of order."""
        self.is_finished = False

    def includes(self, key: bytes) -> bool:
        return self.start <= key and (self.range_end == TO_THE_END or key < self.range_end)

    def range(self) -> tuple[bytes, bytes] | None:
        """Return the `(key, range_end)` for the commit to validate, or None if nothing was read."""
        if self.is_finished:
            return self.start, self.range_end
        if not self.reached:
            return None
        if self.reverse:
            return min(self.reached), self.range_end
        return self.start, max(self.reached) + b"\x00"


class Parts:
    __slots__ = ("_reads", "_revisions", "_scans", "expiring", "jobs", "writes")

    def __init__(self) -> None:
        self.writes: dict[bytes, Write] = {}
        self.jobs: list[NewJob] = []
        self.expiring: set[bytes] = set()
        """The keys that were read and may have a lease or TTL, which no later write has removed."""
        self._revisions: dict[int, int] = {}
        self._reads: dict[bytes, int] = {}
        """The `mod_revision` of each key that was read; 0 if the key was absent."""
        self._scans: list[Scanned] = []

    @property
    def is_empty(self) -> bool:
        return not (self.has_writes or self.has_observed)

    @property
    def has_writes(self) -> bool:
        return bool(self.writes or self.jobs)

    @property
    def has_observed(self) -> bool:
        return bool(self._reads or self._scans)

    @property
    def has_reads(self) -> bool:
        """Whether any single key was read; scans do not count."""
        return bool(self._reads)

    # --- Reading ---

    def revision_of(self, group: int) -> int:
        """Return the revision of the snapshot of `group`, or 0 before its first read."""
        return self._revisions.get(group, 0)

    def agree(self, group: int, revision: int) -> bool:
        """Fix the snapshot of `group` at `revision` if it has none. Return whether the two match.

        Two concurrent first reads can return different revisions; the later read is then retried.
        """
        return self._revisions.setdefault(group, revision) == revision

    def remember(self, key: bytes, item: Item | None) -> Item | None:
        """Record that `key` was read as `item`. Return `item` with any buffered write applied."""
        self._reads[key] = 0 if item is None else item.mod_revision
        self._note_expiry(key, item)
        write = self.writes.get(key)
        return item if write is None else written_item(key, write, item)

    def own_item(self, key: bytes, write: Put | Delete) -> Item | None:
        """Return the item that a read of `key` gets after the buffered `write`."""
        may_keep_expiry = isinstance(write, KeepingPut) and key not in self._reads
        if may_keep_expiry or _sets_expiry(write):
            self.expiring.add(key)
        return written_item(key, write, None)

    def _note_expiry(self, key: bytes, item: Item | None) -> None:
        write = self.writes.get(key)
        if isinstance(write, (Put, Delete)):
            return  # the application reads its own write instead of `item`
        if item.lease if item else write and _first_ttl(write):
            self.expiring.add(key)

    async def scan(
        self,
        pages: AsyncIterator[Iterable[Item]],
        scanned: Scanned,
        limit: int,
    ) -> AsyncIterator[Iterator[Item]]:
        """Yield `pages`, merged with the writes that were buffered before the iteration started.

        A `limit` of 0 means no limit. The pages are lazy, so that the commit validates only the
        items that the application has iterated over.
        """
        self._scans.append(scanned)
        writes = self.writes.copy()  # another thread may add one
        own = {key: write for key, write in writes.items() if scanned.includes(key)}
        unseen = sorted(own, reverse=not scanned.reverse)
        left = limit or -1  # without a limit, this never reaches 0

        def consume(entry: tuple[bytes, Item | None]) -> Item:
            key, item = entry
            scanned.reached.append(key)
            self._note_expiry(key, item)
            write = own.get(key)
            if isinstance(write, Put):
                effective_item = self.own_item(key, write)
            else:
                effective_item = item if write is None else written_item(key, write, item)
            assert effective_item is not None, "deleted keys are not shown"
            return effective_item

        def shown(found: Iterator[tuple[bytes, Item | None]]) -> Iterator[Item]:
            nonlocal left
            entries = []
            for key, item in found:
                if item is not None:
                    scanned.fetched.append(key)
                if not isinstance(own.get(key), Delete):
                    entries.append((key, item))
                    left -= 1
                    if left == 0:
                        break
            return ResumableMap(consume, entries)

        async for page in pages:
            yield shown(_merged(page, unseen, scanned))
            if left == 0:
                return
        if unseen:
            yield shown((key, None) for key in reversed(unseen))
        if left:
            scanned.is_finished = True

    # --- Writing ---

    def write(self, key: bytes, write: Write) -> None:
        self.writes[key] = combined(self.writes.get(key), write)
        if key in self.expiring and not (
            isinstance(write, (Increment, KeepingPut)) or _sets_expiry(write)
        ):
            self.expiring.discard(key)

    # --- Committing ---

    def by_group(self, table: RoutingTable) -> dict[int, TransactionPart]:
        """Return the transaction's reads and writes for each group, ordered by group."""
        parts: defaultdict[int, TransactionPart] = defaultdict(TransactionPart)
        for key, revision in self._reads.items():
            parts[table.group_of(key)].reads.add(key=key, mod_revision=revision)
        for scanned in self._scans:
            if (consumed := scanned.range()) is None:
                continue
            start, range_end = consumed
            counts = dict.fromkeys(scanned.groups, 0)
            for key in scanned.fetched:
                if start <= key and (range_end == TO_THE_END or key < range_end):
                    counts[table.group_of(key)] += 1
            for group, count in counts.items():
                parts[group].scans.add(
                    key=start,
                    range_end=range_end,
                    revision=self._revisions[group],
                    count=count,
                )
        for key, write in self.writes.items():
            operation = parts[table.group_of(key)].writes.add()
            write_operation(operation, write)
            if isinstance(write, KeepingPut):
                operation.put.ignore_lease = True
            elif isinstance(write, FinishJob):
                operation.delete.finishes_job = True
            elif ttl := _first_ttl(write):
                operation.increment.ttl_ms = as_ttl_ms(ttl)
        for queue, value, options in self.jobs:
            part = parts[table.group_of(queue)]
            part.writes.add(put=job_put(queue, value, options))
            part.shares_appends = True
        return dict(sorted(parts.items()))


def _merged(
    page: Iterable[Item], own: list[bytes], scanned: Scanned
) -> Iterator[tuple[bytes, Item | None]]:
    """Merge `page` with the keys of buffered writes, and yield `(key, item)` in scan order.

    `own` has those keys in reverse scan order, and loses each key that is yielded. `item` is None
    for a key that is only in `own`.
    """
    for item in page:
        # First yield the written keys that precede `item` in the direction of the scan.
        while own and own[-1] != item.key and (own[-1] > item.key) == scanned.reverse:
            yield own.pop(), None
        if own and own[-1] == item.key:
            own.pop()
        yield item.key, item
