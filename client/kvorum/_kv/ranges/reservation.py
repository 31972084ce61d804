"""Reserve keys for a transaction or a read that keeps conflicting, so that it can complete.

A leader keeps reservations in memory. While a reservation is in force, the leader rejects later
transactions on the reserved keys as LOCKED. It also rejects other writes to those keys, for up to
two seconds.

The commit still validates the reads, so a transaction stays serializable even if its reservation
expires or is lost in a leader change.
"""

import asyncio
import math
from collections.abc import Callable, Mapping
from contextvars import ContextVar

from kvorum._core.results import VALIDATED
from kvorum._errors import KvorumError, Locked
from kvorum._io.caller import Caller
from kvorum._operations import INT64_MAX
from kvorum_proto.command_pb2 import Operation, Query, TransactionPart
from kvorum_proto.wire.queue_keys import ordered_by_put
from kvorum_proto.wire.transaction_ids import RESERVATION_MS_MAX, TICKET_BYTES, WRITE_DELAY_MS_MAX
from kvorum_proto.wire.txns import is_unbounded_increment

HOLD_SECONDS_MIN = 0.5
HOLD_SECONDS_MAX = RESERVATION_MS_MAX / 1000

make_way: ContextVar[Callable[[Caller, Mapping[int, TransactionPart]], None] | None] = ContextVar(
    "kvorum reservation", default=None
)
"""In the function of a transaction: call this before reserving other keys. The new reservation
could otherwise wait for that of the transaction.
"""


class Reservation:
    """A reservation of the keys in `parts`. Each group grants the oldest reservation first.

    The caller must call `release` when the transaction has ended, or other transactions wait until
    the reservation expires.
    """

    def __init__(self, caller: Caller, parts: Mapping[int, TransactionPart]) -> None:
        self._caller = caller
        self._parts = _keys_only(parts)
        self._requested: set[int] = set()
        self._granted: set[int] = set()
        self._created_at = asyncio.get_running_loop().time()
        self._renewed_at = self._created_at
        self._acquired_at = math.inf
        self.ticket = caller.environment.randomness.randbytes(TICKET_BYTES)
        """Nodes let a transaction use the reserved keys if its id includes these bytes."""

    @property
    def admits_plain_writes(self) -> bool:
        """Whether the reservation is too old to delay plain writes, even if it is renewed."""
        age = asyncio.get_running_loop().time() - self._acquired_at
        return age >= WRITE_DELAY_MS_MAX / 1000

    def is_for(self, parts: Mapping[int, TransactionPart]) -> bool:
        return self._parts == _keys_only(parts)

    def protects_reads_of(self, parts: Mapping[int, TransactionPart]) -> bool:
        reads = _reads_of(_keys_only(parts))
        return bool(reads) and reads == _reads_of(self._parts)

    async def acquire(self, hold_seconds: float, deadline: float) -> bool:
        """Wait until every group has reserved the keys for `hold_seconds`.

        Return False if a request fails, or the event loop's time reaches `deadline`.
        """
        if not self._parts:
            return False
        *earlier, last = self._parts
        # All clients queue in ascending order of groups, so reservations cannot deadlock. Other
        # commands are held up only when this client is first in all of its queues.
        for group in earlier:
            if not await self._wait(group, hold_seconds, deadline, activate=False):
                return False
        if not await self._wait(last, hold_seconds, deadline, activate=True):
            return False
        self._acquired_at = min(self._acquired_at, asyncio.get_running_loop().time())
        waits = (self._wait(group, hold_seconds, deadline, activate=True) for group in earlier)
        return all(await asyncio.gather(*waits))

    async def _wait(
        self, group: int, hold_seconds: float, deadline: float, *, activate: bool
    ) -> bool:
        """Wait to be first in the queue of `group`, and return whether that succeeded.

        With `activate`, the leader then also rejects other commands on the keys as LOCKED.
        """
        loop = asyncio.get_running_loop()
        route = self._caller.dispatcher.route(group)
        query = self._query(group, hold_seconds, activate=activate)
        if self._granted:
            # Clients leave a queue one at a time. If each started at the end of the next queue, the
            # wait would grow with the product of the queues' lengths.
            query.reserve.waited_ms = int((loop.time() - self._created_at) * 1000)
        while loop.time() < deadline:
            # Renew the reservations in the other groups, so that they do not expire while waiting.
            if loop.time() - self._renewed_at > hold_seconds / 4:
                self._renewed_at = loop.time()
                self._send(sorted(self._granted - {group}), hold_seconds)
            self._requested.add(group)
            try:
                await self._caller.query(route, query, VALIDATED, deadline - loop.time())
            except Locked:
                # The reservation stays in the queue. The leader has delayed its response, so the
                # retry needs no pause.
                continue
            except KvorumError:
                return False
            self._granted.add(group)
            return True
        return False

    def announce(self, hold_seconds: float) -> None:
        """Request the reservation in all groups, without waiting for the responses."""
        self._requested.update(self._parts)
        self._send(list(self._parts), hold_seconds, activate=True)

    def release(self) -> None:
        """Release the reservation, without waiting for the responses."""
        self._send(sorted(self._requested), hold_seconds=0.0)
        self._requested.clear()

    def _send(self, groups: list[int], hold_seconds: float, *, activate: bool = False) -> None:
        for group in groups:
            route = self._caller.dispatcher.route(group)
            query = self._query(group, hold_seconds, activate=activate)
            self._caller.query_and_forget(route, query, VALIDATED)

    def _query(self, group: int, hold_seconds: float, *, activate: bool) -> Query:
        query = Query(consistency=Query.OPTIMISTIC)
        query.reserve.ticket = self.ticket
        query.reserve.activate = activate
        if hold_seconds:  # a request without a hold time releases the reservation
            query.reserve.is_renewal = group in self._granted
            query.reserve.hold_ms = int(hold_seconds * 1000)
            query.reserve.part.CopyFrom(self._parts[group])
        return query


def hold_seconds_for(expected_seconds: float) -> float:
    """Return how long to reserve the keys of a transaction that may take `expected_seconds`.

    >>> [hold_seconds_for(seconds) for seconds in (0.01, 2.0, 60.0)]
    [0.5, 2.0, 10.0]
    """
    return min(max(expected_seconds, HOLD_SECONDS_MIN), HOLD_SECONDS_MAX)


def _reads_of(parts: Mapping[int, TransactionPart]) -> list[object]:
    return [read for part in parts.values() for read in (*part.reads, *part.scans)]


def _keys_only(parts: Mapping[int, TransactionPart]) -> dict[int, TransactionPart]:
    """Return a copy of `parts` without values and revisions, ordered by group."""
    stripped = {}
    for group, part in sorted(parts.items()):
        keys = TransactionPart(everything=part.everything)
        for key in sorted(read.key for read in part.reads):
            keys.reads.add(key=key)
        for scan in part.scans:
            # The fence of a lock accepts any revision. Reserving it would block new contenders.
            if scan.revision != INT64_MAX:
                keys.scans.add(key=scan.key, range_end=scan.range_end)
        # Shared appends to a queue do not conflict, and a reservation would block all the others.
        writes = [one for one in part.writes if not (part.shares_appends and one.put.sequential)]
        for write in sorted(writes, key=_key_of):
            if is_unbounded_increment(write):
                keys.writes.add().increment.key = _key_of(write)
            else:
                keys.writes.add().delete.key = _key_of(write)  # any exclusive write would do
        for name in sorted({name for one in part.writes for name in ordered_by_put(one.put)}):
            keys.writes.add().delete.key = name
        if keys.ByteSize():
            stripped[group] = keys
    return stripped


def _key_of(write: Operation) -> bytes:
    key: bytes = getattr(write, write.WhichOneof("operation") or "").key
    return key
