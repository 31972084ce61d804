"""The ``AwaitJob`` queries that wait in a leader.

The leader *offers* each free or due job to the longest waiter of its queue, by responding to that
query. An offer reserves nothing, so it needs no read index. If the job is still free after
``OFFER_MS``, it is offered to the next waiter of another connection, if there is one.

A queue is checked only when its first waiter arrives, one of its keys changes, a due time comes, an
offer expires, or a transaction ends after a lock has hidden a job.

When its wait or its queue ends, a waiter becomes an ordinary linearizable query, so that a deposed
leader cannot report an empty queue. All times are the node's monotonic milliseconds, except due
times.
"""

from collections import OrderedDict
from collections.abc import Callable
from heapq import heapify, heappop, heappush
from typing import Final, NamedTuple

from kvorum_proto.command_pb2 import AwaitJob, AwaitJobResult, Error, Query, Result
from kvorum_server.auth.authorizer import Authorizer
from kvorum_server.auth.tokens import Identity
from kvorum_server.events import Queried
from kvorum_server.kv.commands.queues.search import JobSearch
from kvorum_server.kv.machine import KvMachine
from kvorum_server.replica.base import ReplicaBase
from kvorum_server.replica.outbox import Outbox
from kvorum_server.replica.reads import RANGE_ROWS_MIN, ReadQueue
from kvorum_server.replica.rejections import RETRY_MS_MAX, busy_result, check_replica

OFFER_MS: Final = 200
WAIT_MS_MAX: Final = 60_000
"""A longer wait ends after this time."""
KEEP_ALIVE_MS: Final = 2000
"""The interval at which a client is notified that its queries are still waiting."""
TIMER_MS: Final = 500
"""A leader skips no ticks during this time before an offer, a due time or a wait ends."""
WAITERS_MAX: Final = 32_768
CONNECTION_WAITERS_MAX: Final = WAITERS_MAX // 4

HAS_JOB: Final = Result(await_job=AwaitJobResult(has_job=True)).SerializeToString()
NO_JOB: Final = Result(await_job=AwaitJobResult()).SerializeToString()


class Offer(NamedTuple):
    expiry: int
    connection: int


class AwaitedQueue:
    __slots__ = ("consumers", "due_ms", "joiners", "offers", "prefix")

    def __init__(self, prefix: bytes) -> None:
        self.prefix = prefix
        self.consumers: OrderedDict[Waiter, None] = OrderedDict()
        """The waiters for a job."""
        self.joiners: dict[Waiter, None] = {}
        """The waiters for the queue's end. A waiter may be in both."""
        self.offers: dict[bytes, Offer] = {}
        self.due_ms = 0
        """The next due time in Unix milliseconds, or 0."""


class Waiter:
    """Has no reference to its query, which would keep the client's whole frame in memory."""

    __slots__ = ("connection", "identity", "queue", "request", "until")

    def __init__(
        self,
        connection: int,
        request: int,
        identity: Identity | None,
        queue: AwaitedQueue,
        until: AwaitJob.Until,
    ) -> None:
        self.connection = connection
        self.request = request
        self.identity = identity
        self.queue = queue
        self.until = until

    def query(self) -> Query:
        return Query(await_job=AwaitJob(queue=self.queue.prefix, until=self.until))


class JobWaiters:
    def __init__(self, replica: ReplicaBase, reads: ReadQueue) -> None:
        self._replica = replica
        self._reads = reads
        self.queues: dict[bytes, AwaitedQueue] = {}
        """The queues that have waiters."""
        self._connections: dict[int, dict[Waiter, None]] = {}
        self._count = 0
        self._new: list[Waiter] = []
        """The waiters whose clients have not been notified yet that they wait."""
        self._keep_alives: OrderedDict[int, int] = OrderedDict()
        """When each connection is notified next, earliest first."""
        self._deadlines: list[tuple[int, int, Waiter]] = []
        """A heap of (end of the wait, serial number, waiter). It may have removed waiters."""
        self._serial = 0
        self._unchecked: OrderedDict[AwaitedQueue, None] = OrderedDict()
        self._timed: dict[AwaitedQueue, None] = {}
        """The queues that have an offer or a due time."""
        self._locked: dict[AwaitedQueue, None] = {}
        """The queues in which a lock has hidden a job."""
        self._lock_releases = 0
        self._has_near_timer = False

    def count(self, queue: bytes) -> int:
        found = self.queues.get(queue)
        return 0 if found is None else len(found.consumers)

    # --- Arrival and removal ---

    def add(
        self, connection: int, request: int, identity: Identity | None, query: AwaitJob
    ) -> bytes | None:
        """Let `query` wait, or return its encoded rejection."""
        partition = self._replica.partition
        assert partition is not None, "the catalog has no queues"
        prefix: bytes = query.queue
        error = partition.check_queue(prefix)
        if error is not None:
            return Result(error=error).SerializeToString()
        own = self._connections.get(connection, {})
        if self._count >= WAITERS_MAX or len(own) >= CONNECTION_WAITERS_MAX:
            return busy_result(RETRY_MS_MAX)
        queue = self.queues.get(prefix)
        if queue is None:
            queue = self.queues[prefix] = AwaitedQueue(prefix)
        if not queue.consumers or query.until != AwaitJob.JOB:
            self._unchecked[queue] = None
        now = self._replica.now
        if not own:
            self._connections[connection] = own
            self._keep_alives[connection] = now + KEEP_ALIVE_MS
        waiter = Waiter(connection, request, identity, queue, query.until)
        own[waiter] = None
        if query.until != AwaitJob.END:
            queue.consumers[waiter] = None
        if query.until != AwaitJob.JOB:
            queue.joiners[waiter] = None
        self._count += 1
        self._new.append(waiter)
        wait_ms: int = min(query.wait_ms, WAIT_MS_MAX)
        self._has_near_timer |= wait_ms < TIMER_MS
        self._serial += 1
        heappush(self._deadlines, (now + wait_ms, self._serial, waiter))
        return None

    def _remove(self, waiter: Waiter) -> None:
        queue = waiter.queue
        queue.consumers.pop(waiter, None)
        queue.joiners.pop(waiter, None)
        if not (queue.consumers or queue.joiners):
            del self.queues[queue.prefix]
            self._unchecked.pop(queue, None)
            self._timed.pop(queue, None)
            self._locked.pop(queue, None)
        own = self._connections[waiter.connection]
        del own[waiter]
        if not own:
            del self._connections[waiter.connection]
            del self._keep_alives[waiter.connection]
        self._count -= 1
        if len(self._deadlines) > 2 * self._count:
            self._deadlines = [entry for entry in self._deadlines if _is_waiting(entry[2])]
            heapify(self._deadlines)
        if not self._count:
            self._new.clear()
            partition = self._replica.partition
            if partition is not None:
                partition.queues.search.stop_tracking()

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
                self._respond(waiter, NO_JOB, outbox)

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
        return self._has_near_timer and self._count > 0

    def tick(self, outbox: Outbox) -> None:
        if not self._count or self._redirect(outbox):
            return
        now = self._replica.now
        while self._deadlines and self._deadlines[0][0] <= now:
            waiter = heappop(self._deadlines)[2]
            if _is_waiting(waiter):
                self._read(waiter, outbox)
        nearest_ms = self._deadlines[0][0] - now if self._deadlines else TIMER_MS
        for queue in self._timed:
            left_ms = min(queue.offers.values()).expiry - now if queue.offers else TIMER_MS
            if queue.due_ms:
                left_ms = min(left_ms, queue.due_ms - outbox.wall_us // 1000)
            if left_ms <= 0:
                self._unchecked[queue] = None
            nearest_ms = min(nearest_ms, left_ms)
        self._has_near_timer = nearest_ms < TIMER_MS
        self._send_keep_alives(now, outbox)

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

    # --- Offers ---

    @property
    def has_work(self) -> bool:
        return bool(self._unchecked) and not self._replica.machine.unfinished

    def serve(self, outbox: Outbox) -> None:
        """Offer the jobs of the queues that need a check, within ``outbox.budget``."""
        partition = self._replica.partition
        if partition is None or self._redirect(outbox):
            return
        self._collect_changes(partition)
        budget = outbox.budget
        while self.has_work and budget.rows > 0 and not budget.ranges_time.is_over():
            budget.rows -= RANGE_ROWS_MIN
            self._check(self._unchecked.popitem(last=False)[0], partition, outbox)
        new, self._new = self._new, []
        for waiter in new:
            if _is_waiting(waiter):
                self._replica.send_keep_alive(waiter.connection, outbox, [waiter.request])

    def _collect_changes(self, partition: KvMachine) -> None:
        changed = partition.queues.search.take_changed()
        for prefix in list(self.queues) if changed is None else changed:
            queue = self.queues.get(prefix)
            if queue is not None:
                self._unchecked[queue] = None
        releases = partition.queues.search.lock_releases
        if releases != self._lock_releases:
            self._lock_releases = releases
            self._unchecked.update(self._locked)
            self._locked.clear()

    def _check(self, queue: AwaitedQueue, partition: KvMachine, outbox: Outbox) -> None:
        search = partition.queues.search
        if queue.joiners:
            if search.has_ended(queue.prefix):
                for waiter in list(queue.joiners):
                    self._read(waiter, outbox)
            elif search.may_get_job(queue.prefix):
                self._locked[queue] = None
        if queue.consumers:
            self._offer_jobs(queue, search, outbox)
        if not queue.consumers:
            queue.offers = {}
            self._timed.pop(queue, None)

    def _offer_jobs(self, queue: AwaitedQueue, search: JobSearch, outbox: Outbox) -> None:
        now = self._replica.now
        wall_ms = outbox.wall_us // 1000
        found = search.available(queue.prefix, wall_ms, len(queue.offers) + len(queue.consumers))
        earlier = [queue.offers[job] for job in found.jobs if job in queue.offers]
        # The process behind an ignored offer may be frozen, and may have many other waiters.
        for connection in dict.fromkeys(one.connection for one in earlier if one.expiry <= now):
            for waiter in self._connections.get(connection, {}):
                if waiter in queue.consumers:
                    queue.consumers.move_to_end(waiter)
        offers: dict[bytes, Offer] = {}
        for job in found.jobs:
            offer = queue.offers.get(job)
            if offer is None or offer.expiry <= now:
                waiter = next(iter(queue.consumers))
                offer = Offer(now + OFFER_MS, waiter.connection)
                self._offer(waiter, outbox)
                if not queue.consumers:
                    return
            offers[job] = offer
        queue.offers, queue.due_ms = offers, found.next_due_ms
        if offers or queue.due_ms:
            self._timed[queue] = None
            self._has_near_timer |= bool(offers) or queue.due_ms - wall_ms < TIMER_MS
        else:
            self._timed.pop(queue, None)
        if found.has_locked:
            self._locked[queue] = None

    def _offer(self, waiter: Waiter, outbox: Outbox) -> None:
        # The wait is not latency, so the query counts as if it had just arrived.
        query, moment = waiter.query(), outbox.moment
        outbox.served.count_query(self._replica.group, query, moment, moment, refused=False)
        self._respond(waiter, HAS_JOB, outbox)


def _is_waiting(waiter: Waiter) -> bool:
    return waiter in waiter.queue.consumers or waiter in waiter.queue.joiners
