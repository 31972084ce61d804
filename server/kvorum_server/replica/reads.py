"""Queries on their way: from arrival over the read round to the answer.

All linearizable queries of a turn share one token of the core's read index (Ongaro's thesis, 6.4),
so that a round of heartbeats serves hundreds of them. A token comes back with the index that must
be applied before its queries may look at the state; until then they wait here.

On the leader a query that has met the lock of a transaction waits here as well: it looks again
after the next entry, which is sooner than its client could come again.
"""

from collections import OrderedDict, deque
from collections.abc import Iterator
from typing import TYPE_CHECKING, Generic, TypeVar

from kvorum_proto.command_pb2 import LOCKED, Query, Result
from kvorum_server.config import Config
from kvorum_server.replica.outbox import Outbox
from kvorum_server.replica.timing import ERROR
from kvorum_server.state_machine import RunningScan
from kvorum_server.types import GroupId

if TYPE_CHECKING:
    from kvorum_server.replica.replica import Replica

SCANS_OPEN_MAX = 8
"""Scans of one connection that are under way at once: each keeps old rows of the engine alive."""

LOCKED_MS_MAX = 300
"""So long a query waits here for transactions to end; then its client is told, and comes again."""

RANGE_ROWS_MIN = 64
"""What even a short range costs, in rows."""

Waiting = tuple[int, int, Query, float]
"""Connection, request id, query, and the moment at which it came."""


class PendingRead:
    """A query that may look at the state, and its scan once that is under way."""

    __slots__ = ("allowed_at", "arrived_at", "locked_since", "query", "scan")

    def __init__(self, query: Query, arrived_at: float, allowed_at: float) -> None:
        self.query = query
        self.scan: RunningScan | None = None
        self.arrived_at = arrived_at
        self.allowed_at = allowed_at
        self.locked_since: int | None = None
        """Log time at which it has met the first lock."""


Item = TypeVar("Item")


class RoundRobin(Generic[Item]):
    """What waits for each connection in order, taken from one connection after the other.

    Whoever asked for thousands of scans is served one after the other with everybody else, and a
    single get passes them all.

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
        """Whether there is anything to take."""
        return bool(self._ready)

    @property
    def is_in_use(self) -> bool:
        """Whether anything waits, or a connection is paused."""
        return bool(self._ready or self._paused)

    def put(self, connection: int, request: int, item: Item, *, first: bool = False) -> None:
        """Queues an item behind those of its connection, or before them."""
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
        """The next item of the connection whose turn it is, with connection and request id."""
        connection, queue = next(iter(self._ready.items()))
        request, item = queue.popleft()
        if queue:
            self._ready.move_to_end(connection)
        else:
            del self._ready[connection]
        return connection, request, item

    def pause(self, connection: int) -> None:
        """Nothing of this connection is taken until it is resumed."""
        self._paused.setdefault(connection, self._ready.pop(connection, deque()))

    def resume(self, connection: int) -> None:
        """The connection takes part again."""
        queue = self._paused.pop(connection, None)
        if queue:
            self._ready[connection] = queue

    def forget(self, connection: int) -> list[Item]:
        """The connection is gone; what waited for it."""
        queue = self._ready.pop(connection, None) or self._paused.get(connection) or ()
        self._paused.pop(connection, None)
        return [item for _, item in queue]

    def empty(self) -> Iterator[tuple[int, int, Item]]:
        """Takes out everything, paused or not; no connection is known any more."""
        ready, paused = self._ready, self._paused
        self._ready, self._paused = OrderedDict(), {}
        for queues in (ready, paused):
            for connection, queue in queues.items():
                for request, item in queue:
                    yield connection, request, item


class ReadQueue:
    """The queries of one replica."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._new: list[Waiting] = []
        self._sealed: dict[int, list[Waiting]] = {}
        self._allowed: deque[tuple[int, list[Waiting]]] = deque()
        self._stale: list[Waiting] = []
        self._points: RoundRobin[PendingRead] = RoundRobin()
        self._ranges: RoundRobin[PendingRead] = RoundRobin()
        self._open: dict[int, int] = {}
        """Scans under way, by connection."""
        self._locked: list[tuple[int, int, PendingRead]] = []
        """What has met locks, with connection and request id, in the order of arrival."""
        self._locked_at = 0
        """The last entry that was applied then."""
        self._last_token = 0
        self.waiting = 0

    # --- Before the state may be looked at ---

    def add(self, connection: int, request: int, query: Query, moment: float = 0.0) -> None:
        """A linearizable query: joins the next round."""
        self._new.append((connection, request, query, moment))
        self.waiting += 1

    def add_stale(self, connection: int, request: int, query: Query, moment: float = 0.0) -> None:
        """A query that the applied state of this replica may answer."""
        self._stale.append((connection, request, query, moment))
        self.waiting += 1

    @property
    def has_new(self) -> bool:
        """Whether queries arrived in this turn that need a round."""
        return bool(self._new)

    def seal(self) -> int:
        """Puts the new queries under one token of the consensus object."""
        self._last_token += 1
        self._sealed[self._last_token] = self._new
        self._new = []
        return self._last_token

    def allow(self, token: int, index: int) -> None:
        """The queries of a token may look at the state once ``index`` is applied."""
        self._allowed.append((index, self._sealed.pop(token, [])))

    def refuse(self, token: int) -> list[tuple[int, int]]:
        """Who asked under a token that will not be allowed: (connection, request id)."""
        refused = self._sealed.pop(token, [])
        self.waiting -= len(refused)
        return [(connection, request) for connection, request, _, _ in refused]

    # --- Looking ---

    def serve(self, replica: "Replica", outbox: Outbox) -> None:
        """Answers what may be answered now, as much as a turn may read.

        So many keys, so many rows, so many bytes (``TurnBudget``): no crowd of queries can hold up
        the node's heartbeats. What is left over goes on in the next turn, which follows at once.
        Long scans advance one slice a turn.
        """
        applied = replica.applied[0]
        ready: list[Waiting] = []
        while self._allowed and self._allowed[0][0] <= applied:
            ready += self._allowed.popleft()[1]
        if self._stale:
            ready += self._stale
            self._stale = []
        if applied != self._locked_at:
            self.look_again()
        if ready or self.has_work:
            answers = ReadResponses(outbox, replica.group)
            self._take_in(ready, replica, answers)
            self._answer_points(replica, answers)
            self._advance_ranges(replica, answers)
            self.waiting -= answers.count
            for connection, (ids, results) in answers.of.items():
                replica.answer(connection, ids, results, outbox)

    @property
    def has_work(self) -> bool:
        """Whether there is something to read, now or in the next turn."""
        return self._points.is_ready or self._ranges.is_ready

    def _take_in(
        self, queries: list[Waiting], replica: "Replica", answers: "ReadResponses"
    ) -> None:
        """Queues what may look at the state; single keys are answered at once if nobody waits."""
        budget, points = answers.budget, self._points
        nobody_waits = not points.is_in_use and len(queries) <= budget.points
        for connection, request, query, arrived_at in queries:
            reading = PendingRead(query, arrived_at, answers.moment)
            if not query.HasField("get"):
                self._ranges.put(connection, request, reading)
            elif nobody_waits and budget.reply_bytes > 0:
                self._answer_point(connection, request, reading, replica, answers)
            else:
                points.put(connection, request, reading)

    def _answer_points(self, replica: "Replica", answers: "ReadResponses") -> None:
        """Answers what takes one look, up to a limit."""
        budget = answers.budget
        while budget.points > 0 and budget.reply_bytes > 0 and self._points.is_ready:
            connection, request, reading = self._points.take()
            self._answer_point(connection, request, reading, replica, answers)

    def _answer_point(
        self,
        connection: int,
        request: int,
        reading: PendingRead,
        replica: "Replica",
        answers: "ReadResponses",
    ) -> None:
        answers.budget.points -= 1
        outcome = replica.machine.read(reading.query, replica.log_time)
        if isinstance(outcome, Result):
            if not self._waits(connection, request, reading, outcome, replica):
                answers.add(connection, request, reading, outcome)
        else:
            reading.scan = outcome
            self._open[connection] = self._open.get(connection, 0) + 1
            self._ranges.put(connection, request, reading)

    def _advance_ranges(self, replica: "Replica", answers: "ReadResponses") -> None:
        """Reads a slice of one range after the other, each once, up to so many rows in all."""
        budget = answers.budget
        unfinished: list[tuple[int, int, PendingRead]] = []
        while budget.rows > 0 and budget.reply_bytes > 0 and self._ranges.is_ready:
            connection, request, reading = self._ranges.take()
            scan = reading.scan
            if scan is None:
                budget.rows -= self._rows_at_first(reading.query)
                last_index, _ = replica.consensus.last
                outcome = replica.machine.read(reading.query, replica.log_time, last_index)
            else:
                budget.rows -= self._config.scan_slice_rows
                self._close(connection)
                outcome = scan.advance() or scan
            if isinstance(outcome, Result):
                if not self._waits(connection, request, reading, outcome, replica):
                    answers.add(connection, request, reading, outcome)
            else:
                reading.scan = outcome
                self._open[connection] = self._open.get(connection, 0) + 1
                unfinished.append((connection, request, reading))
        for connection, request, reading in unfinished:
            is_at_limit = self._open[connection] >= SCANS_OPEN_MAX
            self._ranges.put(connection, request, reading, first=is_at_limit)

    def _rows_at_first(self, query: Query) -> int:
        """About how many rows the first slice of a range reads."""
        slice_rows = self._config.scan_slice_rows
        if query.HasField("reserve"):
            return RANGE_ROWS_MIN
        asked = query.range
        if asked.count_only or asked.revision:
            return slice_rows
        page = self._config.scan_page_keys_max
        items = min(asked.limit, page) if asked.limit > 0 else page
        return min(slice_rows, max(RANGE_ROWS_MIN, items))

    def _close(self, connection: int) -> None:
        """One scan less is under way for a connection."""
        self._open[connection] -= 1
        if self._open[connection] == 0:
            del self._open[connection]

    # --- Waiting for transactions ---

    @property
    def meet_locks(self) -> bool:
        """Whether any query waits for a transaction to end."""
        return bool(self._locked)

    def look_again(self) -> None:
        """Those locks may be gone."""
        locked, self._locked = self._locked, []
        for connection, request, reading in locked:
            queue = self._points if reading.query.HasField("get") else self._ranges
            queue.put(connection, request, reading)

    def _waits(
        self,
        connection: int,
        request: int,
        reading: PendingRead,
        result: Result,
        replica: "Replica",
    ) -> bool:
        """Whether a query has met a lock and stays here.

        When it looks again it does so as its client would: what has been prepared since it came
        first does not concern it. A transaction wants to know what will be there after them.
        """
        query, log_time = reading.query, replica.log_time
        if result.error.code != LOCKED or query.consistency == Query.STALE:
            return False
        if reading.locked_since is None:
            reading.locked_since = log_time
        if not replica.is_leader or log_time - reading.locked_since > LOCKED_MS_MAX:
            return False
        if query.consistency == Query.LINEARIZABLE and not query.asked_at:
            query.asked_at = result.error.log_time
        self._locked.append((connection, request, reading))
        self._locked_at = replica.applied[0]
        replica.requests.flush_postponed()
        return True

    # --- Connections ---

    def pause(self, connection: int) -> None:
        """Too many replies wait for this client: nothing more is read for it.

        It or its network is slow. Its queries stay here, where they are small, until it has taken
        what was read for it.
        """
        self._points.pause(connection)
        self._ranges.pause(connection)

    def resume(self, connection: int) -> None:
        """The client has taken its replies."""
        self._points.resume(connection)
        self._ranges.resume(connection)

    def forget(self, connection: int) -> None:
        """The client is gone: its scans give their views back, its queries are not run."""
        for reading in self._ranges.forget(connection):
            self.waiting -= 1
            if reading.scan is not None:
                reading.scan.close()
        self._open.pop(connection, None)
        self.waiting -= len(self._points.forget(connection))
        locked = len(self._locked)
        self._locked = [one for one in self._locked if one[0] != connection]
        self.waiting -= locked - len(self._locked)
        for waiting in (
            self._new,
            self._stale,
            *self._sealed.values(),
            *(q for _, q in self._allowed),
        ):
            before = len(waiting)
            waiting[:] = [query for query in waiting if query[0] != connection]
            self.waiting -= before - len(waiting)
        assert self.waiting >= 0

    def close(self) -> list[tuple[int, int]]:
        """Nothing is read here any more: who waits for an answer, (connection, request id)."""
        waiting = [*self._new, *self._stale]
        for sealed in (*self._sealed.values(), *(queries for _, queries in self._allowed)):
            waiting += sealed
        asking = [(connection, request) for connection, request, _, _ in waiting]
        self.look_again()
        for connection, request, reading in (*self._points.empty(), *self._ranges.empty()):
            if reading.scan is not None:
                reading.scan.close()
            asking.append((connection, request))
        self._new, self._stale = [], []
        self._sealed.clear()
        self._allowed.clear()
        self._open.clear()
        self.waiting = 0
        return asking


class ReadResponses:
    """The answers of one turn, by connection; their bytes are taken from its budget."""

    __slots__ = ("_group", "_served", "budget", "count", "moment", "of")

    def __init__(self, outbox: Outbox, group: GroupId) -> None:
        self.of: dict[int, tuple[list[int], list[bytes]]] = {}
        self.count = 0
        self.budget = outbox.budget
        self.moment = outbox.moment
        self._served = outbox.served
        self._group = group

    def add(self, connection: int, request: int, reading: PendingRead, result: Result) -> None:
        """An answer to a request."""
        encoded = result.SerializeToString()
        if connection > 0:
            self._served.count_query(
                self._group,
                reading.query,
                reading.arrived_at,
                reading.allowed_at,
                refused=encoded.startswith(ERROR),
            )
        self.count += 1
        self.budget.reply_bytes -= len(encoded)
        answered = self.of.get(connection)
        if answered is None:
            answered = self.of[connection] = ([], [])
        answered[0].append(request)
        answered[1].append(encoded)
