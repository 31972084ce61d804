"""The queries that wait in a leader: for a job (``awaited_queue``) or a lock (``awaited_lock``).

A queue or lock is checked only when a waiter arrives, one of its keys changes, its timer expires,
or a transaction ends after its lock has affected the last check.

When its wait ends, a waiter becomes an ordinary linearizable query, so that a deposed leader cannot
keep it waiting. All times are the node's monotonic milliseconds.
"""

from collections import OrderedDict
from collections.abc import Callable
from heapq import heapify, heappop, heappush
from typing import Final

from kvorum_proto.command_pb2 import Error, Query, Result
from kvorum_server.auth.authorizer import Authorizer
from kvorum_server.auth.tokens import Identity
from kvorum_server.events import Queried
from kvorum_server.kv.machine import KvMachine
from kvorum_server.kv.versions.queue_index import stem_of
from kvorum_server.replica.awaited import Awaited, Waiter
from kvorum_server.replica.awaited_lock import HAS_TURN, AwaitedLock
from kvorum_server.replica.awaited_queue import AwaitedQueue
from kvorum_server.replica.base import ReplicaBase
from kvorum_server.replica.outbox import Outbox
from kvorum_server.replica.reads import RANGE_ROWS_MIN, ReadQueue
from kvorum_server.replica.rejections import RETRY_MS_MAX, busy_result, check_replica

WAIT_MS_MAX: Final = 60_000
"""A longer wait ends after this time."""
KEEP_ALIVE_MS: Final = 2000
"""The interval at which a client is notified that its queries are still waiting."""
TIMER_MS: Final = 500
"""A leader skips no ticks during this time before a timer expires or a wait ends."""
WAITERS_MAX: Final = 32_768
CONNECTION_WAITERS_MAX: Final = WAITERS_MAX // 4


class Waiters:
    def __init__(self, replica: ReplicaBase, reads: ReadQueue) -> None:
        self._replica = replica
        self._reads = reads
        self.awaited: dict[bytes, Awaited] = {}
        """The queues and locks that have waiters, by the stem of their keys."""
        self._connections: dict[int, dict[Waiter, None]] = {}
        self._count = 0
        self._keep_alives: OrderedDict[int, int] = OrderedDict()
        """When each connection is notified next, earliest first."""
        self._deadlines: list[tuple[int, int, Waiter]] = []
        """A heap of (end of the wait, serial number, waiter). It may have removed waiters."""
        self._notices: list[tuple[int, int, Waiter]] = []
        """The same for the time at which a client is first notified that its query waits."""
        self._serial = 0
        self._unchecked: OrderedDict[Awaited, None] = OrderedDict()
        self._timed: dict[Awaited, None] = {}
        self._locked: dict[Awaited, None] = {}
        self._lock_releases = 0
        self._has_near_timer = False

    def consumers(self, queue: bytes) -> int:
        found = self.awaited.get(queue)
        return len(found.consumers) if isinstance(found, AwaitedQueue) else 0

    # --- Arrival and removal ---

    def add(
        self, connection: int, request: int, identity: Identity | None, query: Query
    ) -> bytes | None:
        """Let `query` wait, or return its encoded result."""
        partition = self._replica.partition
        assert partition is not None, "the catalog has no waiters"
        is_for_job = query.HasField("await_job")
        error = partition.check_wait(query)
        if error is not None:
            return Result(error=error).SerializeToString()
        own = self._connections.get(connection, {})
        if self._count >= WAITERS_MAX or len(own) >= CONNECTION_WAITERS_MAX:
            # The other waiters may all be behind this one.
            is_first = not is_for_job and _has_turn(partition, query)
            return HAS_TURN if is_first else busy_result(RETRY_MS_MAX)
        if is_for_job:
            stem, wait_ms = query.await_job.queue, query.await_job.wait_ms
            bare = Query(await_job=query.await_job)
        else:
            stem, wait_ms = stem_of(query.await_turn.contender), query.await_turn.wait_ms
            bare = Query(await_turn=query.await_turn)
        awaited = self.awaited.get(stem)
        if awaited is None:
            awaited = self.awaited[stem] = AwaitedQueue(stem) if is_for_job else AwaitedLock(stem)
        self._serial += 1
        waiter = Waiter(connection, request, identity, bare, awaited, self._serial)
        awaited.size += 1
        if awaited.add(waiter, query):
            self._unchecked[awaited] = None
        self._track(waiter, min(wait_ms, WAIT_MS_MAX))
        return None

    def _track(self, waiter: Waiter, wait_ms: int) -> None:
        now = self._replica.now
        if waiter.connection not in self._connections:
            self._connections[waiter.connection] = {}
            self._keep_alives[waiter.connection] = now + KEEP_ALIVE_MS
        self._connections[waiter.connection][waiter] = None
        self._count += 1
        self._has_near_timer |= wait_ms < TIMER_MS
        heappush(self._deadlines, (now + wait_ms, waiter.serial, waiter))
        heappush(self._notices, (now + waiter.awaited.notice_ms, waiter.serial, waiter))

    def _remove(self, waiter: Waiter) -> None:
        waiter.is_waiting = False
        awaited = waiter.awaited
        awaited.remove(waiter)
        awaited.size -= 1
        if not awaited.size:
            del self.awaited[awaited.stem]
            self._unchecked.pop(awaited, None)
            self._timed.pop(awaited, None)
            self._locked.pop(awaited, None)
        own = self._connections[waiter.connection]
        del own[waiter]
        if not own:
            del self._connections[waiter.connection]
            del self._keep_alives[waiter.connection]
        self._count -= 1
        if len(self._deadlines) > 2 * self._count:
            self._deadlines = [entry for entry in self._deadlines if entry[2].is_waiting]
            heapify(self._deadlines)
        if not self._count:
            self._notices.clear()
            partition = self._replica.partition
            if partition is not None:
                partition.queue_index.changed = None

    def _respond(self, waiter: Waiter, result: bytes, outbox: Outbox) -> None:
        self._remove(waiter)
        self._replica.reply(waiter.connection, [waiter.request], [result], outbox)

    def _read(self, waiter: Waiter, outbox: Outbox) -> None:
        self._remove(waiter)
        self._reads.add(waiter.connection, waiter.request, waiter.query(), outbox.moment)

    def _all(self) -> list[Waiter]:
        return [waiter for own in self._connections.values() for waiter in own]

    def cancel(self, connection: int, ids: frozenset[int], outbox: Outbox) -> None:
        for waiter in list(self._connections.get(connection, {})):
            if waiter.request in ids:
                result = Result()
                getattr(result, waiter.query().WhichOneof("query") or "").SetInParent()
                self._respond(waiter, result.SerializeToString(), outbox)

    def forget(self, connection: int) -> None:
        for waiter in list(self._connections.get(connection, {})):
            self._remove(waiter)

    def reject_all(self, result: bytes, outbox: Outbox) -> None:
        for waiter in self._all():
            self._respond(waiter, result, outbox)

    def reauthorize(
        self,
        authorizer_of: Callable[[Queried, ReplicaBase], Authorizer | Error | None],
        outbox: Outbox,
    ) -> None:
        """Reject the waiters that the current accounts would not admit."""
        replica = self._replica
        for waiter in self._all():
            query = waiter.query()
            ids = (waiter.request,)
            queried = Queried(waiter.connection, replica.group, ids, (query,), waiter.identity)
            found = authorizer_of(queried, replica)
            error = found.query(query) if isinstance(found, Authorizer) else found
            if error is not None:
                self._respond(waiter, Result(error=error).SerializeToString(), outbox)

    # --- Timers ---

    @property
    def needs_ticks(self) -> bool:
        return self._count > 0 and (self._has_near_timer or bool(self._notices))

    def tick(self, outbox: Outbox) -> None:
        if not self._count or self._redirect(outbox):
            return
        now = self._replica.now
        while self._deadlines and self._deadlines[0][0] <= now:
            waiter = heappop(self._deadlines)[2]
            if waiter.is_waiting:
                self._read(waiter, outbox)
        nearest_ms = self._deadlines[0][0] - now if self._deadlines else TIMER_MS
        for awaited in self._timed:
            left_ms = awaited.time_left_ms(now, outbox.wall_us // 1000)
            if left_ms is not None:
                nearest_ms = min(nearest_ms, left_ms)
                if left_ms <= 0:
                    self._unchecked[awaited] = None
        self._has_near_timer = nearest_ms < TIMER_MS
        self._send_notices(now, outbox)
        self._send_keep_alives(now, outbox)

    def _send_notices(self, now: int, outbox: Outbox) -> None:
        while self._notices and self._notices[0][0] <= now:
            waiter = heappop(self._notices)[2]
            if waiter.is_waiting:
                self._replica.send_keep_alive(waiter.connection, outbox, [waiter.request])

    def _send_keep_alives(self, now: int, outbox: Outbox) -> None:
        while self._keep_alives:
            connection = next(iter(self._keep_alives))
            if self._keep_alives[connection] > now:
                return
            self._keep_alives[connection] = now + KEEP_ALIVE_MS
            self._keep_alives.move_to_end(connection)
            ids = [waiter.request for waiter in self._connections[connection]]
            self._replica.send_keep_alive(connection, outbox, ids)

    def _redirect(self, outbox: Outbox) -> bool:
        """Reject all waiters and return True, if they must go to another node."""
        rejection = check_replica(self._replica, needs_leader=True)
        if rejection is not None:
            self.reject_all(rejection, outbox)
        return rejection is not None

    # --- Checks ---

    @property
    def has_work(self) -> bool:
        return bool(self._unchecked) and not self._replica.machine.unfinished

    def serve(self, outbox: Outbox) -> None:
        """Check the queues and locks that need it, within ``outbox.budget``."""
        partition = self._replica.partition
        if partition is None or self._redirect(outbox):
            return
        self._collect_changes(partition)
        budget = outbox.budget
        while self.has_work and budget.rows > 0 and not budget.ranges_time.is_over():
            budget.rows -= RANGE_ROWS_MIN
            self._check(self._unchecked.popitem(last=False)[0], partition, outbox)
        self._send_notices(self._replica.now, outbox)

    def _collect_changes(self, partition: KvMachine) -> None:
        changed = partition.queue_index.take_changed()
        if changed is None:
            for unknown in self.awaited.values():
                unknown.note(b"", is_deleted=True)
                self._unchecked[unknown] = None
        else:
            for key, is_deleted in changed.items():
                awaited = self.awaited.get(stem_of(key))
                if awaited is not None and awaited.note(key, is_deleted):
                    self._unchecked[awaited] = None
        releases = partition.queues.search.lock_releases
        if releases != self._lock_releases:
            self._lock_releases = releases
            self._unchecked.update(self._locked)
            self._locked.clear()

    def _check(self, awaited: Awaited, partition: KvMachine, outbox: Outbox) -> None:
        now, wall_ms, moment = self._replica.now, outbox.wall_us // 1000, outbox.moment
        checked = awaited.check(partition, now, wall_ms)
        for waiter in checked.ready:
            # The wait is not latency, so the query counts as if it had just arrived.
            group = self._replica.group
            outbox.served.count_query(group, waiter.query(), moment, moment, refused=False)
            self._respond(waiter, awaited.ready_result, outbox)
        for waiter in checked.doubtful:
            self._read(waiter, outbox)
        left_ms = awaited.time_left_ms(now, wall_ms)
        if left_ms is None:
            self._timed.pop(awaited, None)
        else:
            self._timed[awaited] = None
            self._has_near_timer |= left_ms < TIMER_MS
        if checked.has_locked and awaited.size:
            self._locked[awaited] = None


def _has_turn(partition: KvMachine, query: Query) -> bool:
    result = Result()
    if not partition.unfinished:
        partition.turns.check(query.await_turn, result.await_turn)
    return bool(result.await_turn.has_turn)
