"""Schedule the next attempt of a transaction after a conflict.

The first retries wait for a random delay. Before later retries, the client reserves the
transaction's keys (see `ranges.reservation`).
"""

import asyncio
import math
from collections.abc import Generator, Mapping

from kvorum._cleanup import cleanup_manager
from kvorum._errors import Conflict, KvorumError, Locked
from kvorum._io.caller import Caller
from kvorum._io.commit_budget import CommitBudget
from kvorum._kv.jobs import Completion
from kvorum._kv.ranges.reservation import Reservation, hold_seconds_for, make_way
from kvorum_proto.command_pb2 import TransactionPart
from kvorum_proto.wire.transaction_ids import WRITE_DELAY_MS_MAX

RANDOM_RETRIES = 2
"""The number of retries before the first reservation, which costs extra round trips."""

RANDOM_RETRIES_OF_READS = 10
"""Replaces `RANDOM_RETRIES` for a transaction that has read keys outside `run_transaction`.

A reservation is its last resort: the transactions ahead in the queue will probably change the keys
that were read, and this transaction cannot read them again.
"""

MISMATCHES_MAX = 8
"""How often a reservation is reused after an attempt whose writes differ from the reserved ones."""

OVERRUNS_MAX = 2
"""The number of failed attempts that may outlast their reservation before reserving stops.

Such an overrun delays other writers for nothing. It happens, for example, if the application blocks
itself by writing a reserved key outside the transaction.
"""


class Retries:
    """Schedules the retries of one transaction. `close` releases its reservation."""

    def __init__(self, caller: Caller, timeout: float, *, may_reserve: bool = True) -> None:
        self.budget = CommitBudget(timeout)
        self.returned_jobs: list[Completion] = []
        """The jobs that were passed to `Transaction.finish` in attempts that then failed."""
        self._caller = caller
        self._may_reserve = may_reserve
        """False if a reservation is only a last resort; see `RANDOM_RETRIES_OF_READS`."""
        self._failures = 0
        self._overruns = 0
        self._mismatches = 0
        self._started_at = asyncio.get_running_loop().time()
        self._reservation: Reservation | None = None
        self._hold_seconds = 0.0
        self._longest_seconds = 0.0
        """The duration of the longest attempt. The last one may have repeated only the commit."""
        self._work_seconds = math.inf
        """The shortest time that an attempt has taken before its commit."""
        self._plain_scans: dict[int, TransactionPart] = {}
        """The last range that the function had to reserve for a read outside the transaction."""

    @cleanup_manager
    def running_function(self) -> Generator[None]:
        token = make_way.set(self._make_way)
        try:
            yield
        finally:
            make_way.reset(token)

    def _make_way(self, caller: Caller, parts: Mapping[int, TransactionPart]) -> None:
        """Release the reservation. The next one includes `parts`, so the read then needs none."""
        self.close()
        if caller is self._caller:
            self._plain_scans = dict(parts)

    @property
    def ticket(self) -> bytes:
        return b"" if self._reservation is None else self._reservation.ticket

    @property
    def may_reserve(self) -> bool:
        """Whether the transaction reserves its keys after at most `RANDOM_RETRIES` retries."""
        return self._may_reserve and self._overruns < OVERRUNS_MAX

    def record_rejection(self, sent_at: float) -> None:
        """Record that the commit which began at the event loop time `sent_at` has failed."""
        self.budget.record_failure(asyncio.get_running_loop().time() - sent_at)
        self._work_seconds = min(self._work_seconds, sent_at - self._started_at)

    async def wait(self, parts: Mapping[int, TransactionPart], error: KvorumError) -> bool:
        """Wait for a random delay or a reservation. Return whether there is time for a retry.

        `parts` has the reads and writes of the failed attempt. It is empty if the attempt failed
        before its commit.
        """
        loop = asyncio.get_running_loop()
        elapsed = loop.time() - self._started_at
        self._longest_seconds = max(self._longest_seconds, elapsed)
        self._failures += 1
        if self._may_reserve and isinstance(error, Locked) and error._has_yielded:
            # Other requests are in the leader's lock queue already, and more random attempts would
            # only delay them. Skip to the reservation.
            self._failures = max(self._failures, RANDOM_RETRIES + 1)
        if self._reservation is not None and elapsed > self._hold_seconds:
            self._overruns += 1
        # Only a new reservation delays plain writes again, which is useless for longer attempts.
        is_outdated = self._reservation is not None and self._reservation.admits_plain_writes
        can_fit = self._work_seconds < WRITE_DELAY_MS_MAX / 1000
        if is_outdated and can_fit and isinstance(error, Conflict):
            self.close()
        if not await self._reserve(parts):
            self.close()
            await self._caller.back_off(self._failures, self.budget.last_start - loop.time())
        self._started_at = loop.time()
        return not self.budget.is_exhausted

    async def _reserve(self, parts: Mapping[int, TransactionPart]) -> bool:
        # A retry without a reservation can succeed even while other clients keep reserving the
        # keys, because the leader admits previously rejected requests between two reservations.
        random_retries = RANDOM_RETRIES if self._may_reserve else RANDOM_RETRIES_OF_READS
        if not parts or self._failures <= random_retries or self._overruns >= OVERRUNS_MAX:
            return False
        parts = _merged(parts, self._plain_scans)
        if not self._can_reuse_reservation(parts):
            # Queue positions from different attempts could deadlock, so release all of them.
            self.close()
            self._reservation = Reservation(self._caller, parts)
            self._mismatches = 0
        assert self._reservation is not None
        self._hold_seconds = hold_seconds_for(2 * self._longest_seconds)  # the next may be slower
        return await self._reservation.acquire(self._hold_seconds, self._last_useful_turn())

    def _last_useful_turn(self) -> float:
        """Return the event loop time at which to stop waiting for a reservation.

        An attempt that starts later would miss its deadline and make the next one in the queue late
        too, so that no transaction would ever commit.
        """
        latest = self.budget.last_start - self._work_seconds
        spare = max(0.0, latest - asyncio.get_running_loop().time())
        return latest - min(self._work_seconds, spare) / 2  # the next attempt may be slower

    def _can_reuse_reservation(self, parts: Mapping[int, TransactionPart]) -> bool:
        if self._reservation is None:
            return False
        if self._reservation.is_for(parts):
            return True
        # The written keys may depend on the values read, such as "order/<counter>", and then differ
        # from the reserved ones. A competing transaction can lock such a key, but only until
        # another group rejects that transaction because of the reservation. Keep the reservation
        # for a few attempts, because a new one would start at the end of the queue.
        self._mismatches += 1
        return self._mismatches <= MISMATCHES_MAX and self._reservation.protects_reads_of(parts)

    def close(self) -> None:
        if self._reservation is not None:
            self._reservation.release()
            self._reservation = None


def _merged(*all_parts: Mapping[int, TransactionPart]) -> dict[int, TransactionPart]:
    merged: dict[int, TransactionPart] = {}
    for parts in all_parts:
        for group, part in parts.items():
            merged.setdefault(group, TransactionPart()).MergeFrom(part)
    return merged
