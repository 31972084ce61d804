"""The two kinds of entries in the lock queue. ``lock_queue`` explains their priorities.

Each entry has a ``name`` and a ``footprint``, and expires at ``until``. Entries with a lower
``rank`` get their keys first. No command waits for an entry whose rank is 0.
"""

from enum import Enum, auto
from typing import Final

from kvorum_server.kv.transactions.footprint import Footprint

WAIT_MS_MIN: Final = 500
WAIT_MS_MAX: Final = 3000
"""The bounds on the time after its last attempt for which a waiter keeps its priority."""

RETRY_MS_MAX: Final = 300
"""The longest expected time between the attempts of a plain write."""

TURN_ATTEMPTS_MAX: Final = 8
"""The retries for which a waiter that had to yield keeps its priority. The limit prevents a request
that keeps failing from blocking the others forever.
"""

Name = bytes | Footprint
"""A reservation's ticket or a waiter's footprint. Equal footprints share one entry."""


class WaiterPhase(Enum):
    BLOCKED = auto()
    """The last attempt had to wait."""
    PASSED = auto()
    """A later attempt did not have to wait, and another command is expected to follow it."""
    RETRYING = auto()
    """That attempt failed on outdated reads, which its client is now repeating."""


class Waiter:
    def __init__(self, footprint: Footprint, log_time: int) -> None:
        self.name: Final = footprint
        self.footprint: Final = footprint
        self.until = 0
        self.rank = 0
        self.phase = WaiterPhase.BLOCKED
        self.seen_at = log_time
        """The time of the last attempt."""
        self.passed_at = 0
        """When the waiter last left the phase BLOCKED."""
        self.attempts_left = TURN_ATTEMPTS_MAX
        self.blocks_locks = False
        """Whether a lock has blocked the request, so that all new conflicting locks must wait."""
        self.has_yielded = False
        """Whether another entry of the queue has blocked the request."""
        self.blocked_ms = 0
        """The longest time since the ``turn_at`` of a reservation that blocked an attempt."""
        self.is_ending = False
        """Whether one of the writes that share the waiter has completed, in any phase."""
        self.may_be_stale = False
        """Whether a reservation was going to write a key that the request has read."""
        self.transaction = b""
        """The id of the transaction that the waiter last tried to prepare, or empty. The commit of
        that transaction removes this entry.
        """

    def start_turn(self, log_time: int, *, is_retrying: bool) -> None:
        assert self.phase is WaiterPhase.BLOCKED, "the turn has already started"
        self.phase = WaiterPhase.RETRYING if is_retrying else WaiterPhase.PASSED
        self.passed_at = log_time

    def lose_priority(self) -> None:
        self.rank = 0

    def extend(self, log_time: int, intervals: int = 2) -> None:
        """Postpone the expiry after an attempt at `log_time`.

        The new timeout is `intervals` times the time since the previous attempt. It is never
        shorter than the previous timeout, and stays between ``WAIT_MS_MIN`` and ``WAIT_MS_MAX``.
        """
        assert not self.is_ending, "an ending waiter must not be extended"
        duration = max(
            WAIT_MS_MIN, self.until - self.seen_at, intervals * (log_time - self.seen_at)
        )
        self.seen_at = log_time
        self.until = log_time + min(duration, WAIT_MS_MAX)

    def end_after_retries(self) -> None:
        """Expire once all rejected requests that share this waiter should have been retried."""
        # Their pauses grow with the time for which they were blocked. Only the reservation's turn
        # counts, or this delay would lengthen the next one and throttle fast transactions.
        self.until = min(self.until, self.seen_at + min(self.blocked_ms, RETRY_MS_MAX))
        self.is_ending = True


class ReservationPhase(Enum):
    QUEUED = auto()
    """An older reservation conflicts with this one."""
    FIRST = auto()
    """The reservation precedes all conflicting reservations, but delays no command."""
    ACTIVE = auto()
    """Conflicting commands must wait."""
    RELEASED = auto()
    """The reservation was cancelled, or its transaction has committed."""


class Reservation:
    def __init__(self, ticket: bytes, footprint: Footprint, queued_at: int, position: int) -> None:
        self.name: Final = ticket
        self.footprint: Final = footprint
        self.until = 0
        self.rank = 0
        self.phase = ReservationPhase.QUEUED
        self.queued_at: Final = queued_at
        """When the client joined the queue of its first group."""
        self.position: Final = position
        """The order in which the reservations were added to this group."""
        self.first_rank = 0
        """Decides which entries the reservation waits for while it is FIRST. 0 while QUEUED."""
        self.activated_at = 0
        self.turn_at = 0
        """When ``barrier`` was set."""
        self.barrier: int | None = None
        """The last log index when this entry reached the front of the queue, or None while it is
        not there. The log must be applied up to this index before an active reservation proceeds.
        """

    @property
    def is_released(self) -> bool:
        return self.phase is ReservationPhase.RELEASED

    def become_first(self, rank: int) -> None:
        assert self.phase is ReservationPhase.QUEUED, "the reservation is already first"
        self.phase = ReservationPhase.FIRST
        self.first_rank = rank

    def activate(self, rank: int, log_time: int) -> None:
        assert self.phase is ReservationPhase.FIRST, "only the first reservation can be activated"
        self.phase = ReservationPhase.ACTIVE
        self.rank = rank
        self.activated_at = log_time
        # Writes did not have to wait until now, so the barrier must be set again.
        self.barrier = None

    def lose_priority(self) -> None:
        assert not self.is_released, "a release is permanent"
        self.phase = ReservationPhase.QUEUED
        self.rank = self.first_rank = 0

    def precedes(self, other: Reservation) -> bool:
        """Return whether this reservation gets its keys before `other`."""
        # The client of a reservation that is first may already wait in a later group.
        if other.first_rank:
            return 0 < self.first_rank < other.first_rank
        if self.first_rank:
            return True
        return (self.queued_at, self.position) < (other.queued_at, other.position)


QueueEntry = Waiter | Reservation
