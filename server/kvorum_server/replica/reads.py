"""Queues and runs the queries of one replica.

A linearizable query uses Raft's ReadIndex protocol (Ongaro's thesis, 6.4):

1. Queries that arrive together form a batch. The batch's id is called its *token*.
2. The leader runs one read round for the whole batch. A follower requests the round from its
   leader.
3. The consensus algorithm reports the log index that the batch must see.
4. The queries run once the replica has applied its log up to that index.

On the leader, a query that is blocked by a transaction's lock stays queued for about
``LOCKED_MS_MAX`` at most, unless it is a stale read. The leader retries the query after applying
entries and at each tick, which is faster than a retry by the client. A follower redirects such a
query to the leader. An overdue key blocks a query in the same way, with BUSY instead of LOCKED,
until the key is deleted (``kv/commands/overdue.py``).
"""

from collections import OrderedDict, deque
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final

from kvorum_proto.command_pb2 import BUSY, LOCKED, HistoryResult, Query, Result, Txn
from kvorum_server.config.options import Config
from kvorum_server.replica.base import ReplicaBase
from kvorum_server.replica.outbox import Outbox
from kvorum_server.replica.read_ahead import ReadAhead
from kvorum_server.replica.timing import ERROR
from kvorum_server.state_machine import RunningScan
from kvorum_server.storage.time_slice import SHORT_SLICE_SECONDS, SLICE_SECONDS
from kvorum_server.types import GroupId

SCANS_OPEN_MAX: Final = 8
"""Maximum concurrent scans per connection. Each scan pins old rows in the engine."""

LOCKED_MS_MAX: Final = 300

KEEP_ALIVE_SECONDS: Final = 0.1
"""The interval between empty replies to a client that waits for a long scan.

Without them, the client would resend the query to other nodes and finally close the connection.
"""

RANGE_ROWS_MIN: Final = 64
"""The minimum cost of a range query in ``TurnBudget.rows``."""

PREFETCH_POINTS: Final = 128
"""The number of single-key reads that share a prefetch."""

Waiting = tuple[int, int, Query, float]
"""A query that may not run yet: (connection, request id, query, arrival time in seconds)."""


class PendingRead:
    """A query that is ready to run, with its range scan if one has started."""

    __slots__ = (
        "allowed_at",
        "arrived_at",
        "kept_alive_at",
        "locked_since",
        "query",
        "scan",
        "stepped_until",
    )

    def __init__(self, query: Query, arrived_at: float, allowed_at: float) -> None:
        self.query = query
        self.scan: RunningScan | None = None
        self.arrived_at = arrived_at
        self.allowed_at = allowed_at
        """When the query became ready to run, in monotonic seconds."""
        self.kept_alive_at = self.stepped_until = allowed_at
        """When the last empty reply was sent, and the planned end of the scan's last step."""
        self.locked_since: int | None = None
        """The log time at which a lock first blocked the query."""

    def next_step(self, moment: float) -> float:
        """Return the seconds for the scan's step that starts at `moment`."""
        # A step lasts half as long as the node's other work since the previous step, within limits,
        # so that a busy node does not starve the scan.
        seconds = min(SLICE_SECONDS, max(SHORT_SLICE_SECONDS, (moment - self.stepped_until) / 2))
        self.stepped_until = moment + seconds
        return seconds


class RoundRobin[Item]:
    """One FIFO queue of items per client connection. The queues take turns to supply the next item.

    A client that queues thousands of scans therefore cannot starve other clients.

    >>> rotation = RoundRobin[str]()
    >>> for connection, item in ((1, "a"), (1, "b"), (1, "c"), (2, "d")):
    ...     rotation.put(connection, 0, item)
    >>> [rotation.take()[2] for _ in range(4)], rotation.is_ready
    (['a', 'd', 'b', 'c'], False)
    """

    __slots__ = ("_paused", "_ready")

    def __init__(self) -> None:
        self._ready: OrderedDict[int, deque[tuple[int, Item]]] = OrderedDict()
        self._paused: dict[int, deque[tuple[int, Item]]] = {}

    @property
    def is_ready(self) -> bool:
        """Whether a connection that is not paused has an item."""
        return bool(self._ready)

    @property
    def is_in_use(self) -> bool:
        return bool(self._ready or self._paused)

    def put(self, connection: int, request: int, item: Item, *, first: bool = False) -> None:
        queue = self._paused.get(connection)
        if queue is None:
            queue = self._ready.get(connection)
        if queue is None:
            queue = self._ready[connection] = deque()
        if first:
            queue.appendleft((request, item))
        else:
            queue.append((request, item))

    def take(self) -> tuple[int, int, Item]:
        """Remove and return the (connection, request id, item) that is next in the rotation."""
        connection, queue = next(iter(self._ready.items()))
        request, item = queue.popleft()
        if queue:
            self._ready.move_to_end(connection)
        else:
            del self._ready[connection]
        return connection, request, item

    def first(self) -> Item:
        return next(iter(self._ready.values()))[0][1]

    def upcoming(self, count: int) -> list[Item]:
        """Return the items that the next `count` calls of ``take`` would return."""
        items: list[Item] = []
        queues = deque([iter(queue) for queue in islice(self._ready.values(), count)])
        while queues and len(items) < count:
            queue = queues.popleft()
            found = next(queue, None)
            if found is not None:
                items.append(found[1])
                queues.append(queue)
        return items

    def pause(self, connection: int) -> None:
        self._paused.setdefault(connection, self._ready.pop(connection, deque()))

    def resume(self, connection: int) -> None:
        queue = self._paused.pop(connection, None)
        if queue:
            self._ready[connection] = queue

    def forget(self, connection: int) -> list[Item]:
        queue = self._ready.pop(connection, None) or self._paused.get(connection) or ()
        self._paused.pop(connection, None)
        return [item for _, item in queue]

    def remove(self, connection: int, ids: frozenset[int]) -> list[tuple[int, Item]]:
        """Remove and return the items of `connection` with the request ids `ids`."""
        queue = self._ready.pop(connection, None) or self._paused.get(connection) or deque()
        items = list(queue)
        queue.clear()
        for request, item in items:
            if request not in ids:
                self.put(connection, request, item)
        return [(request, item) for request, item in items if request in ids]

    def empty(self) -> Iterator[tuple[int, int, Item]]:
        """Remove and yield all items, including paused ones. This also ends all pauses."""
        ready, paused = self._ready, self._paused
        self._ready, self._paused = OrderedDict(), {}
        for queues in (ready, paused):
            for connection, queue in queues.items():
                for request, item in queue:
                    yield connection, request, item


class ReadQueue:
    """The pending queries of one replica. `on_blocked` is called when a lock or an overdue key
    makes a query wait.
    """

    def __init__(
        self, replica: ReplicaBase, config: Config, *, on_blocked: Callable[[], None]
    ) -> None:
        self._replica = replica
        self._on_blocked = on_blocked
        self._config = config
        self._new: list[Waiting] = []
        self._sealed: dict[int, list[Waiting]] = {}
        """The batches that wait for their read index, by token."""
        self._allowed: deque[tuple[int, int, list[Waiting]]] = deque()
        """(read index, tick at which it was obtained, queries) of each batch."""
        self._stale: list[Waiting] = []
        """The queries that need no read index."""
        self._points: RoundRobin[PendingRead] = RoundRobin()
        """The single-key reads that are ready to run. All other queries are in ``_ranges``."""
        self._ranges: RoundRobin[PendingRead] = RoundRobin()
        self._points_ahead = ReadAhead(replica)
        self._ranges_ahead = ReadAhead(replica)
        self._points_are_slow = False
        """Whether single-key reads have used up a time slice, so that the rest are prefetched."""
        self._open: dict[int, int] = {}
        """The number of scans in progress, by connection."""
        self._locked: list[tuple[int, int, PendingRead]] = []
        """(connection, request id, read) of the blocked queries, in arrival order."""
        self._locked_at = 0
        """The applied index when a query was last blocked. A later index causes a retry."""
        self._last_token = 0
        self.waiting = 0
        """The number of unanswered queries, in all stages."""

    def set_limits(self, config: Config) -> None:
        self._config = config

    # --- Waiting for the read index ---

    def add(self, connection: int, request: int, query: Query, moment: float = 0.0) -> None:
        """Queue a linearizable query for the next batch."""
        self._new.append((connection, request, query, moment))
        self.waiting += 1

    def add_stale(self, connection: int, request: int, query: Query, moment: float = 0.0) -> None:
        self._stale.append((connection, request, query, moment))
        self.waiting += 1

    @property
    def has_new(self) -> bool:
        """Whether any linearizable query is not in a batch yet."""
        return bool(self._new)

    def seal(self) -> int:
        """Combine the new linearizable queries into a batch, and return its token."""
        self._last_token += 1
        self._sealed[self._last_token] = self._new
        self._new = []
        return self._last_token

    def allow(self, token: int, index: int) -> None:
        """Let the batch `token` run once the log is applied up to `index`."""
        self._allowed.append((index, self._replica.consensus.ticks, self._sealed.pop(token, [])))

    def take_overdue(self) -> list[tuple[int, int]]:
        """Remove the queries whose read index this follower has not reached within an election
        timeout. Return the (connection, request id) of each. A leader keeps its queries.
        """
        overdue: list[Waiting] = []
        oldest = self._replica.consensus.ticks - self._config.election_ticks_min
        while self._allowed and self._allowed[0][1] <= oldest and not self._replica.is_leader:
            overdue += self._allowed.popleft()[2]
        self.waiting -= len(overdue)
        return [(connection, request) for connection, request, _, _ in overdue]

    def reject(self, token: int) -> list[tuple[int, int]]:
        """Remove the batch `token`, and return the (connection, request id) of each query."""
        rejected = self._sealed.pop(token, [])
        self.waiting -= len(rejected)
        return [(connection, request) for connection, request, _, _ in rejected]

    # --- Running queries ---

    def serve(self, outbox: Outbox) -> None:
        """Run the ready queries within ``outbox.budget``, so that they cannot delay heartbeats. The
        rest continue in the next turn, which follows immediately.
        """
        replica = self._replica
        if replica.machine.unfinished:
            return  # during a sweep, a query would see a partly applied delete
        applied = replica.applied[0]
        ready: list[Waiting] = []
        while self._allowed and self._allowed[0][0] <= applied:
            ready += self._allowed.popleft()[2]
        # Stale reads wait for the replay after a restart, so that they do not go back in time.
        if self._stale and not replica.is_replaying:
            ready += self._stale
            self._stale = []
        if applied != self._locked_at:
            self.retry_blocked()
        if ready or self.has_work:
            responses = ReadResponses(outbox, replica.group)
            self._enqueue(ready, responses)
            self._run_point_reads(responses)
            self._advance_ranges(responses)
            self.waiting -= responses.count
            for connection, (ids, results) in responses.of.items():
                replica.reply(connection, ids, results, outbox)
            for connection in responses.kept_alive:
                replica.send_keep_alive(connection, outbox)

    @property
    def has_work(self) -> bool:
        """Whether any query can run now, without waiting for a sweep or for the disk."""
        if not self.waiting or self._replica.machine.unfinished:
            return False
        if self._points.is_ready and not self._points_ahead.is_waiting():
            return True
        return self._ranges.is_ready and not self._ranges_ahead.is_waiting()

    def _enqueue(self, queries: list[Waiting], responses: ReadResponses) -> None:
        """Queue `queries` for execution. Every entry that they must see must be applied."""
        budget = responses.budget
        points = self._points
        # Single-key reads skip their queue and run immediately if that queue is empty and the
        # budget allows them.
        may_skip_queue = not points.is_in_use and len(queries) <= budget.points
        for connection, request, query, arrived_at in queries:
            read = PendingRead(query, arrived_at, responses.moment)
            if not query.HasField("get"):
                self._ranges.put(connection, request, read)
            elif may_skip_queue and budget.reply_bytes > 0 and not budget.points_time.is_over():
                self._run_point_read(connection, request, read, responses)
            else:
                points.put(connection, request, read)

    def _run_point_reads(self, responses: ReadResponses) -> None:
        budget = responses.budget
        points = self._points
        ahead = self._points_ahead
        while budget.points > 0 and budget.reply_bytes > 0 and points.is_ready:
            if budget.points_time.is_over():
                self._points_are_slow = True
                break
            needs_prefetch = self._points_are_slow or ahead.has_waited
            if needs_prefetch and not ahead.queries_left:
                self._points_are_slow = False
                ahead.start([read.query for read in points.upcoming(PREFETCH_POINTS)])
            if not ahead.advance(budget.points_time, responses.outbox.reads):
                break
            connection, request, read = points.take()
            self._run_point_read(connection, request, read, responses)
        if not points.is_ready:
            ahead.clear()

    def _run_point_read(
        self,
        connection: int,
        request: int,
        read: PendingRead,
        responses: ReadResponses,
    ) -> None:
        responses.budget.points -= 1
        outcome = self._points_ahead.read(read.query, last_index=0)
        assert isinstance(outcome, Result), "a get runs in one step"
        self._finish(connection, request, read, outcome, responses)

    def _advance_ranges(self, responses: ReadResponses) -> None:
        """Run one step of each query in ``_ranges``, within the turn's budget."""
        replica = self._replica
        budget = responses.budget
        ahead = self._ranges_ahead
        unfinished: list[tuple[int, int, PendingRead]] = []
        while budget.rows > 0 and budget.reply_bytes > 0 and self._ranges.is_ready:
            if budget.ranges_time.is_over():
                break
            query = self._ranges.first().query
            # Unlike a range, these queries run in one piece, so their rows are prefetched.
            needs_prefetch = query.HasField("txn") or query.HasField("validate")
            if needs_prefetch and not ahead.queries_left:
                ahead.start([query])
            if not ahead.advance(budget.ranges_time, responses.outbox.reads):
                break
            connection, request, read = self._ranges.take()
            scan = read.scan
            if scan is None:
                budget.rows -= self._first_slice_rows(read.query)
                last_index, _ = replica.consensus.last
                if read.query.HasField("time"):
                    read.query.time.now_us = responses.outbox.wall_us
                elif read.query.HasField("await_job"):
                    read.query.await_job.now_us = responses.outbox.wall_us
                outcome = ahead.read(read.query, last_index)
            else:
                budget.rows -= self._config.scan_slice_rows
                self._count_closed_scan(connection)  # counted again below if it stays unfinished
                outcome = scan.advance(read.next_step(responses.moment)) or scan
            if isinstance(outcome, Result):
                if outcome.HasField("changes"):
                    outcome.changes.now_us = responses.outbox.wall_us
                if outcome.HasField("history"):
                    _name_authors(outcome.history, responses.outbox.name_of)
                self._finish(connection, request, read, outcome, responses)
                if query.HasField("reserve") and not query.reserve.hold_ms:
                    # A reader releases its reservation without a log entry, so no other event
                    # would retry the next reservations before a tick.
                    self.retry_blocked()
            else:
                read.scan = outcome
                self._open[connection] = self._open.get(connection, 0) + 1
                unfinished.append((connection, request, read))
        for connection, request, read in unfinished:
            responses.keep_alive(connection, read)
            # At the limit, the scan returns to the front of its queue, so that the connection
            # cannot open another one.
            is_at_limit = self._open[connection] >= SCANS_OPEN_MAX
            self._ranges.put(connection, request, read, first=is_at_limit)

    def _finish(
        self,
        connection: int,
        request: int,
        read: PendingRead,
        result: Result,
        responses: ReadResponses,
    ) -> None:
        """Respond with `result`, unless the query can wait for a lock or an expiry."""
        is_blocked = result.HasField("error") and result.error.code in (LOCKED, BUSY)
        if is_blocked and read.query.consistency != Query.STALE:
            if read.query.any_replica and not self._replica.is_leader:
                result = self._replica.not_leader()
            elif self._hold(connection, request, read, result):
                return
        responses.add(connection, request, read, result)

    def _first_slice_rows(self, query: Query) -> int:
        """Estimate the rows that `query` reads in its first step."""
        slice_rows = self._config.scan_slice_rows
        if query.HasField("reserve"):
            return RANGE_ROWS_MIN
        if query.HasField("txn"):
            return slice_rows if _may_scan(query.txn) else RANGE_ROWS_MIN
        wanted = query.range
        if wanted.count_only or wanted.revision:
            return slice_rows
        page = self._config.scan_page_keys_max
        items = min(wanted.limit, page) if wanted.limit > 0 else page
        return min(slice_rows, max(RANGE_ROWS_MIN, items))

    def _count_closed_scan(self, connection: int) -> None:
        self._open[connection] -= 1
        if self._open[connection] == 0:
            del self._open[connection]

    # --- Waiting for transactions ---

    @property
    def has_blocked(self) -> bool:
        return bool(self._locked)

    def retry_blocked(self) -> None:
        """Requeue the blocked queries, whose locks may have been released."""
        locked, self._locked = self._locked, []
        for connection, request, read in locked:
            queue = self._points if read.query.HasField("get") else self._ranges
            queue.put(connection, request, read)

    def _hold(
        self,
        connection: int,
        request: int,
        read: PendingRead,
        result: Result,
    ) -> bool:
        """Postpone a query that is blocked. Return False if its `result` is final."""
        replica = self._replica
        query = read.query
        log_time = replica.log_time
        if read.locked_since is None:
            read.locked_since = log_time
        if not replica.is_leader or log_time - read.locked_since > LOCKED_MS_MAX:
            return False
        # Record the time of the first attempt, as a client does when it retries. The retry then
        # ignores newer locks (single key) or has priority over new writers (range). A read in an
        # optimistic transaction must wait for newer locks too, because it needs the values that
        # their owners write.
        if query.consistency == Query.LINEARIZABLE and not query.asked_at:
            query.asked_at = result.error.log_time
        self._locked.append((connection, request, read))
        self._locked_at = replica.applied[0]
        self._on_blocked()
        return True

    # --- Connections ---

    def pause(self, connection: int) -> None:
        """Stop running the queries of a client that has too many unsent replies."""
        # A queued query uses less memory than its result would.
        self._points.pause(connection)
        self._ranges.pause(connection)

    def resume(self, connection: int) -> None:
        self._points.resume(connection)
        self._ranges.resume(connection)

    def cancel(self, connection: int, ids: frozenset[int]) -> list[int]:
        """Drop the running and queued range queries among `ids`, and return their ids."""
        removed = self._ranges.remove(connection, ids)
        for _, read in removed:
            if read.scan is not None:
                read.scan.close()
                self._count_closed_scan(connection)
        if not self._ranges.is_ready:
            self._ranges_ahead.clear()
        self.waiting -= len(removed)
        return [request for request, _ in removed]

    def forget(self, connection: int) -> None:
        """Drop the queries of a disconnected client and close its scans."""
        for read in self._ranges.forget(connection):
            self.waiting -= 1
            if read.scan is not None:
                read.scan.close()
        self._open.pop(connection, None)
        self.waiting -= len(self._points.forget(connection))
        if not self._points.is_ready:
            self._points_ahead.clear()
        if not self._ranges.is_ready:
            self._ranges_ahead.clear()
        locked = len(self._locked)
        self._locked = [blocked for blocked in self._locked if blocked[0] != connection]
        self.waiting -= locked - len(self._locked)
        for waiting in (
            self._new,
            self._stale,
            *self._sealed.values(),
            *(queries for _, _, queries in self._allowed),
        ):
            before = len(waiting)
            waiting[:] = [query for query in waiting if query[0] != connection]
            self.waiting -= before - len(waiting)
        assert self.waiting >= 0

    def close(self) -> list[tuple[int, int]]:
        """Drop all queries and return the (connection, request id) of each."""
        waiting = [*self._new, *self._stale]
        for sealed in (*self._sealed.values(), *(queries for _, _, queries in self._allowed)):
            waiting += sealed
        requests = [(connection, request) for connection, request, _, _ in waiting]
        self.retry_blocked()  # moves the blocked queries into the queues that are emptied below
        for connection, request, read in (*self._points.empty(), *self._ranges.empty()):
            if read.scan is not None:
                read.scan.close()
            requests.append((connection, request))
        self._new, self._stale = [], []
        self._sealed.clear()
        self._allowed.clear()
        self._open.clear()
        self._points_ahead.clear()
        self._ranges_ahead.clear()
        self.waiting = 0
        return requests


def _name_authors(page: HistoryResult, name_of: Callable[[int], str]) -> None:
    names = {user: name_of(user) for user in {change.author.user for change in page.changes}}
    for change in page.changes:
        if change.author.user:
            change.author.name = names[change.author.user]


def _may_scan(txn: Txn) -> bool:
    return any(compare.range_end for compare in txn.compares) or any(
        operation.range.range_end or operation.HasField("txn")
        for operation in txn.success[:] + txn.failure[:]
    )


class ReadResponses:
    """The query results of one turn. Their size counts against ``budget``.

    Only clients, which have positive connection ids, get empty replies and count in the metrics.
    """

    __slots__ = ("_group", "_served", "budget", "count", "kept_alive", "moment", "of", "outbox")

    def __init__(self, outbox: Outbox, group: GroupId) -> None:
        self.of: dict[int, tuple[list[int], list[bytes]]] = {}
        """The request ids and their encoded results, by connection."""
        self.count = 0
        self.kept_alive: list[int] = []
        """The connections that get an empty reply (see ``KEEP_ALIVE_SECONDS``)."""
        self.outbox = outbox
        self.budget = outbox.budget
        self.moment = outbox.moment
        self._served = outbox.served
        self._group = group

    def keep_alive(self, connection: int, read: PendingRead) -> None:
        """Schedule an empty reply for the unfinished `read`, if one is due."""
        if connection > 0 and self.moment - read.kept_alive_at >= KEEP_ALIVE_SECONDS:
            read.kept_alive_at = self.moment
            self.kept_alive.append(connection)

    def add(self, connection: int, request: int, read: PendingRead, result: Result) -> None:
        encoded = result.SerializeToString()
        if connection > 0:
            self._served.count_query(
                self._group,
                read.query,
                read.arrived_at,
                read.allowed_at,
                refused=encoded.startswith(ERROR),
            )
        self.count += 1
        self.budget.reply_bytes -= len(encoded)
        collected = self.of.get(connection)
        if collected is None:
            collected = self.of[connection] = ([], [])
        collected[0].append(request)
        collected[1].append(encoded)
