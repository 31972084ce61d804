"""The order in which contending requests get their keys.

A request that meets a lock is rejected and retried by its client. Under sustained load every retry
would meet a newer lock, so the leader keeps a first-in, first-out queue with two kinds of entries:

* A *waiter* stands for a plain write, a range read or a read-only prepare that was rejected as
  LOCKED. It is identified by its footprint, and new locks on those keys yield to it.
* A *reservation* is requested by a transaction that has failed several times, or by a backup. It is
  identified by a ticket. New locks and all writes on its keys yield to it.

The queue is advisory and exists only in memory. Losing it affects fairness and never correctness,
because locks and validation alone decide what commits. Apply updates the queue but never reads it:
the leader records its decision in ``Submission.must_yield``. All times are log time in
milliseconds. Below feature level 5 there are no reservations, and only readers are waiters.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from kvorum_proto.command_pb2 import ErrorCode, Reserve, Submission
from kvorum_proto.wire.transaction_ids import RESERVATION_MS_MAX, ticket_of
from kvorum_server.config import MIB, Config
from kvorum_server.kv.footprint import (
    PLAIN_WRITES,
    WHOLE_GROUP,
    Footprint,
    footprint_of_part,
    footprint_of_write,
)
from kvorum_server.kv.locks import LockTable
from kvorum_server.kv.refusal import Refusal

WAIT_MS_MIN, WAIT_MS_MAX = 500, 3000
"""Bounds of the time for which a waiter has priority after its latest attempt. Within them it is
twice the longest interval between its attempts, which grows with the latency of its client."""

ENTRIES_MAX = 2048
KEY_BYTES_MAX = 4 * MIB
"""Capacity of the queue. A request that finds it full competes without priority."""

PRUNE_INTERVAL_MS = 100

Name = bytes | Footprint
"""The ticket of a reservation, or the footprint of a waiter."""


@dataclass(slots=True)
class QueueEntry:
    """A waiter or a reservation. It has priority up to the log time ``until``."""

    name: Name
    footprint: Footprint
    position: int
    seen_at: int
    until: int = 0
    barrier: int = 0
    """Of a reservation: the end of the log when it arrived. Commands up to there did not yield."""
    granted_at: int | None = None
    is_released: bool = False

    @property
    def is_reservation(self) -> bool:
        """Whether this is a reservation and not a waiter."""
        return isinstance(self.name, bytes)


class LockQueue:
    """The waiters and reservations of one group."""

    __slots__ = (
        "_by_key",
        "_entries",
        "_key_bytes",
        "_last_position",
        "_lock_ms",
        "_locks",
        "_patience_ms",
        "_prune_at",
        "_waiters",
        "_with_ranges",
    )

    def __init__(self, locks: LockTable, config: Config) -> None:
        self._locks = locks
        self._patience_ms = config.transaction_patience_ms
        self._entries: dict[Name, QueueEntry] = {}
        self._by_key: dict[bytes, dict[Name, QueueEntry]] = {}
        self._with_ranges: dict[Name, QueueEntry] = {}
        self._waiters = 0
        self._key_bytes = 0
        self._last_position = 0
        self._prune_at = 0
        self._lock_ms = 0
        """How long recently committed transactions have held their locks."""

    def __len__(self) -> int:
        return len(self._entries)

    # --- Waiters ---

    @property
    def has_waiters(self) -> bool:
        """Whether ``leave`` can have any effect."""
        return self._waiters > 0

    def wait(self, footprint: Footprint, log_time: int) -> None:
        """Give priority to a request that was rejected as LOCKED and will be retried."""
        if self._meets_abandoned_lock(footprint, log_time):
            return
        entry = self._entries.get(footprint) or self._add(footprint, footprint, log_time)
        if entry is not None:
            interval = log_time - entry.seen_at
            duration = max(WAIT_MS_MIN, entry.until - entry.seen_at, 2 * interval)
            entry.seen_at, entry.until = log_time, log_time + min(duration, WAIT_MS_MAX)

    def _meets_abandoned_lock(self, footprint: Footprint, log_time: int) -> bool:
        """Return whether a conflicting lock is so old that its client has probably crashed.

        Priority would not help the request, and it would block others until the lock times out.
        """
        old = self._locks.prepared_until(log_time - max(self._patience_ms, 2 * self._lock_ms))
        return any(footprint.conflicts_with(footprint_of_part(part)) for part in old)

    def leave(self, footprint: Footprint) -> None:
        """Remove the waiter with this footprint, if any: its request has passed the locks."""
        entry = self._entries.get(footprint)
        if entry is not None:
            self._remove(entry)

    def record_lock_duration(self, milliseconds: int) -> None:
        """Record for how long a committed transaction has held its locks."""
        self._lock_ms = max(milliseconds, self._lock_ms * 7 // 8)

    # --- Reservations ---

    def reserve(self, request: Reserve, log_time: int, applied: int, last_index: int) -> bool:
        """Create, renew or release a reservation, and return whether its holder may proceed.

        ``applied`` and ``last_index`` are log indexes of this replica. Raises Refusal if the queue
        is full or waiting in it is pointless.
        """
        ticket = request.ticket
        if not request.hold_ms:
            self.release(ticket)
            return True
        entry = self._entries.get(ticket)
        if entry is not None and entry.is_released:
            return True
        if entry is None or entry.until < log_time:
            if entry is not None:
                self._remove(entry)
            entry = self._add(ticket, footprint_of_part(request.part), log_time)
            if entry is None:
                raise Refusal(ErrorCode.LIMIT_EXCEEDED, "the lock queue of the group is full")
            entry.barrier = last_index
        is_ready = applied >= entry.barrier and self._is_ready(entry, log_time)
        if entry.granted_at is None and is_ready:
            entry.granted_at = log_time
        elif entry.granted_at is None and self._meets_abandoned_lock(entry.footprint, log_time):
            self._remove(entry)
            raise Refusal(ErrorCode.CONFLICT, "a stalled transaction has locked the keys")
        start = log_time if entry.granted_at is None else entry.granted_at
        entry.until = min(log_time + request.hold_ms, start + RESERVATION_MS_MAX)
        return is_ready

    def _is_ready(self, entry: QueueEntry, log_time: int) -> bool:
        if self._is_behind(entry.footprint, entry, log_time, takes_locks=True):
            return False
        (reads, writes), locks = entry.footprint, self._locks
        return (
            all(map(locks.may_read, reads.keys))
            and all(map(locks.may_write, writes.keys))
            and all(locks.may_read_range(start, end) for start, end in reads.ranges)
        )

    def release(self, ticket: bytes) -> None:
        """End the reservation with this ticket, if any."""
        entry = self._entries.get(ticket)
        if entry is not None and not entry.is_released:
            # The entry stays until it expires, so that a delayed request cannot create it again.
            self._unindex(entry)
            entry.is_released = True

    def is_reserved(self, ticket: bytes, log_time: int) -> bool:
        """Return whether the reservation with this ticket is in force."""
        entry = self._entries.get(ticket)
        return entry is not None and not entry.is_released and log_time <= entry.until

    # --- Yielding ---

    def must_yield(self, submission: Submission, log_time: int) -> bool:
        """Return whether a new command would overtake an earlier entry that it conflicts with."""
        arm = submission.WhichOneof("command")
        if arm == "prepare":
            footprint = footprint_of_part(submission.prepare.part)
            own = self._entries.get(ticket_of(submission.prepare.transaction.number))
            if own is None and not submission.prepare.part.writes:
                own = self._entries.get(footprint)
        elif arm == "decide":
            footprint = footprint_of_part(submission.decide.part)
            own = self._entries.get(ticket_of(submission.decide.transaction.number))
        elif arm in PLAIN_WRITES:
            footprint = footprint_of_write(submission)
            own = self._entries.get(footprint)
        else:
            return False
        return self._is_behind(footprint, own, log_time, takes_locks=arm == "prepare")

    def _is_behind(
        self, footprint: Footprint, own: QueueEntry | None, log_time: int, *, takes_locks: bool
    ) -> bool:
        # A backup holds locks in some groups while it waits in others. It therefore goes before
        # all other entries, or it could deadlock with the holder of a reservation.
        if footprint == WHOLE_GROUP:
            return False
        for entry in self._candidates(footprint):
            is_earlier = own is None or entry.position < own.position
            if entry.until < log_time or not (is_earlier or entry.footprint == WHOLE_GROUP):
                continue
            if takes_locks:
                if footprint.conflicts_with(entry.footprint):
                    return True
            # A command without locks delays no waiter. It can only invalidate a reserved read.
            elif entry.is_reservation and footprint.writes.overlaps(entry.footprint.reads):
                return True
        return False

    def _candidates(self, footprint: Footprint) -> Iterable[QueueEntry]:
        """Yield at least the unreleased entries that share a key with ``footprint``."""
        if footprint.reads.ranges or footprint.writes.ranges:
            yield from (entry for entry in self._entries.values() if not entry.is_released)
            return
        yield from self._with_ranges.values()
        for key in _keys_of(footprint):
            if key in self._by_key:
                yield from self._by_key[key].values()

    # --- Entries ---

    def prune(self, log_time: int) -> None:
        """Remove expired entries."""
        if log_time < self._prune_at:
            return
        self._prune_at = log_time + PRUNE_INTERVAL_MS
        for entry in list(self._entries.values()):
            # An expired waiter is kept for a while to measure the interval to its next attempt.
            if log_time > (entry.until if entry.is_reservation else entry.seen_at + WAIT_MS_MAX):
                self._remove(entry)

    def _add(self, name: Name, footprint: Footprint, log_time: int) -> QueueEntry | None:
        """Append an entry; return None if the queue is full."""
        self.prune(log_time)
        size = footprint.size_bytes()
        if len(self._entries) >= ENTRIES_MAX or self._key_bytes + size > KEY_BYTES_MAX:
            return None
        self._last_position += 1
        entry = self._entries[name] = QueueEntry(name, footprint, self._last_position, log_time)
        self._key_bytes += size
        self._waiters += not entry.is_reservation
        for key in _keys_of(footprint):
            self._by_key.setdefault(key, {})[name] = entry
        if footprint.reads.ranges or footprint.writes.ranges:
            self._with_ranges[name] = entry
        return entry

    def _remove(self, entry: QueueEntry) -> None:
        if not entry.is_released:
            self._unindex(entry)
        del self._entries[entry.name]
        self._key_bytes -= entry.footprint.size_bytes()
        self._waiters -= not entry.is_reservation

    def _unindex(self, entry: QueueEntry) -> None:
        self._with_ranges.pop(entry.name, None)
        for key in _keys_of(entry.footprint):
            entries = self._by_key[key]
            del entries[entry.name]
            if not entries:
                del self._by_key[key]


def _keys_of(footprint: Footprint) -> frozenset[bytes]:
    return footprint.reads.keys | footprint.writes.keys
