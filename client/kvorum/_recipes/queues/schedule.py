"""Move delayed jobs into the line of their queue (see `queues.keys`) when they are due.

Consumers do this, so the cluster needs no scheduler. A take first checks for due jobs, unless its
client has just done so. While takes are waiting, one task of their client sleeps until the earliest
due time. A move is a conditional txn, so competing clients move a job only once.

Waiting clients take turns, so that the cost of a job does not grow with their number. A client
postpones each check according to the *position* of its first take, which is the number of consumers
ahead of that take. The first consumer therefore moves a job, and the next ones find nothing to move
unless the first has failed. Beyond the first `WATCHERS` positions, a client checks only rarely.

Due times are on the wall clock of the partition's leader, which all clients share. Unlike log time,
that clock is also valid in a restored cluster. A wrong clock only makes jobs early or late.
"""

import asyncio
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context

from kvorum._core.results import RANGE, TIME, TXN
from kvorum._errors import KvorumError, LimitExceeded
from kvorum._io.caller import Caller
from kvorum._kv.key_value import KeyValue
from kvorum._operations import Field, Txn, prefix_end, write_txn
from kvorum._recipes.mirror import until_put
from kvorum._recipes.queues.keys import DIGITS, WATCHERS, Keys
from kvorum._types import Duration, ScanResult
from kvorum_proto.command_pb2 import CommandBatch, Query

CHECK_SECONDS = 0.2
"""The minimum time between a client's checks, unless the client knows of a due job or has delayed
one itself. A delayed job can be late by this time.
"""
TURN_SECONDS = 0.2
"""The time that a consumer has to move a due job before the next consumer checks."""
STANDBY_SECONDS = 10.0
"""The time between the checks of a client that is not among the first `WATCHERS`. The consumers
ahead may all hang while their leases are still renewed.
"""
SLEEP_SECONDS_MAX = 30.0
"""The longest sleep until a due time, because the leader's clock may be corrected at any time."""
ERROR_PAUSE_SECONDS = 1.0
FIRST_READ_SHARE = 0.1
"""The fraction of the client's timeout for which a take waits for an optional request, such as the
check for due jobs.
"""
MOVES_MAX = 32
"""The most jobs that one txn moves. Each needs three operations, and the server option
`transaction_operations_max` allows 128 by default.
"""
SCHEDULES_MAX = 1024
"""At this number of schedules, a client drops those for which no take is waiting."""


class Schedule:
    """One client's view of the delayed jobs of one queue."""

    def __init__(self, caller: Caller, keys: Keys) -> None:
        self._caller = caller
        self._keys = keys
        self._check: asyncio.Task[None] | None = None
        self._started_at = -math.inf
        self._checked_at = -math.inf
        self._moves_max = MOVES_MAX
        self._positions: dict[object, int] = {}
        """The position of each waiting take, or `WATCHERS` while it is unknown."""
        self._turn: asyncio.Future[None] | None = None
        """Completing this future makes `_until_turn` recompute its delay."""
        self._task: asyncio.Task[None] | None = None
        self._revision = 0
        """The revision of the latest check; 0 if that check failed."""
        self._earliest: bytes | None = None
        """The key of the earliest job that was not due at the latest check."""
        self._due_at = math.inf
        """When that job is due, on the client's clock."""

    def invalidate(self) -> None:
        """Make the next take check for due jobs, because this client has delayed a job."""
        self._checked_at = -math.inf

    async def may_have_due_jobs(self, waiting_since: float) -> bool:
        """Return whether a take that has waited since `waiting_since` may be missing a due job."""
        if self._position():  # this client may have postponed a check
            await self.check()
        # Ignore later checks, or other takes could keep this one from timing out.
        is_checking = _is_running(self._check) and self._started_at <= waiting_since
        return is_checking or self._due_at <= self._now()

    def _position(self) -> int:
        return min(self._positions.values(), default=WATCHERS)

    def _now(self) -> float:
        return self._caller.environment.clock()

    def _seconds_until_check(self) -> float:
        return min(self._checked_at + CHECK_SECONDS, self._due_at) - self._now()

    async def check(self) -> None:
        """Move one batch of due jobs, unless a recent check has left none.

        A slow check continues in the background, so that it does not delay the jobs that are
        already in the line.
        """
        if check := self._current_check():
            patience = FIRST_READ_SHARE * self._caller.seconds(None)
            if (seconds := self._started_at + patience - self._now()) > 0:
                await asyncio.wait([check], timeout=seconds)

    def _current_check(self) -> asyncio.Task[None] | None:
        """Return the running check, after starting one if that is due."""
        if not _is_running(self._check):
            if self._seconds_until_check() > 0:
                return None
            self._started_at = self._now()
            self._check = asyncio.create_task(self._run_check(), context=Context())
        return self._check

    async def _run_check(self) -> None:
        try:
            await self._move_due_jobs()
        except KvorumError as error:
            self._revision = 0
            self._due_at = math.inf
            log = self._caller.environment.log
            log.info("could not check a queue for delayed jobs: %s", type(error).__name__)
        self._checked_at = self._now()

    async def _move_due_jobs(self) -> None:
        page = await self._read()
        scheduled = [item.key for item in page.items]
        due: list[bytes] = []
        earliest = None
        due_at = math.inf
        if scheduled:
            now_ms = await leader_time_ms(self._caller, self._keys, None)
            for key in scheduled:
                due_time = key.removeprefix(self._keys.later)[:DIGITS]
                remaining_ms = int(due_time, 16) - now_ms
                if remaining_ms > 0:
                    earliest = key
                    due_at = self._now() + remaining_ms / 1000
                    break
                due.append(key)
        if due:
            has_moved = await self._move(due)
            if has_moved and earliest is not None:
                # Let the jobs of a dense schedule accumulate, so that one txn moves several.
                due_at = max(due_at, self._now() + CHECK_SECONDS)
            else:
                # Another client was faster, or the next page may have more due jobs.
                due_at = self._now()
        self._revision = page.revision
        self._earliest = earliest
        self._due_at = due_at

    async def _read(self) -> ScanResult:
        caller = self._caller
        later = self._keys.later
        query = Query()
        query.range.key, query.range.range_end = later, prefix_end(later)
        query.range.limit = self._moves_max
        query.range.ignores_locks = True
        route = caller.route(await caller.table("scan", None), later)
        return await caller.query(route, query, RANGE, None)

    async def _move(self, due: list[bytes]) -> bool:
        """Move the jobs with the keys `due`. Return False if none was moved."""
        keys = self._keys
        exist = []
        moves = []
        for key in due:
            due_time, _, job = key.removeprefix(keys.later).partition(b"/")
            exist.append(Field("version", keys.later_key(job, due_time)) > 0)
            moves += keys.promote(job, due_time)
        batch = CommandBatch()
        write_txn(batch.submissions.add().txn, Txn(when=exist, then=moves))
        try:
            response = await self._caller.command_on(keys.job, batch, TXN, None)
        except LimitExceeded:
            if len(due) == 1:
                raise
            self._moves_max = len(due) // 2  # the cluster has a lower limit on txns
            return False
        return response.succeeded

    @contextmanager
    def watching(self) -> Iterator[Callable[[int], None]]:
        """Move jobs when they become due, for as long as the calling take waits.

        Yield the function with which the take reports its position.
        """
        take = object()

        def report_position(position: int) -> None:
            has_advanced = position < self._positions[take]
            self._positions[take] = position
            if has_advanced and self._turn is not None and not self._turn.done():
                self._turn.set_result(None)

        if not _is_running(self._task):
            # The task serves all takes, so it must not keep the context of one.
            self._task = asyncio.create_task(self._follow(), context=Context())
            self._turn = None  # it may belong to an earlier event loop
        self._positions[take] = WATCHERS
        try:
            yield report_position
        finally:
            del self._positions[take]
            if not self._positions:
                task, self._task = self._task, None
                if task is not None:
                    task.cancel()

    async def _follow(self) -> None:
        while True:
            # Most takes wait only briefly. They cancel this task during the sleep, before it has
            # opened a watch on the delayed jobs.
            await asyncio.sleep(self._seconds_until_check())
            await self._until_turn()
            if check := self._current_check():
                await asyncio.wait([check])
            try:
                if self._revision:
                    if self._position() < WATCHERS:
                        await self._until_next_job()
                    continue
            except KvorumError:  # for example, the user has too many watches
                pass
            await asyncio.sleep(ERROR_PAUSE_SECONDS)

    async def _until_turn(self) -> None:
        """Wait until the consumers ahead have had the time to move the due jobs."""
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        while position := self._position():
            seconds = position * TURN_SECONDS if position < WATCHERS else STANDBY_SECONDS
            turn = self._turn = loop.create_future()
            await asyncio.wait([turn], timeout=started_at + seconds - loop.time())
            if not turn.done():
                return

    async def _until_next_job(self) -> None:
        """Wait until the earliest job is due, or an earlier one is added."""
        later = self._keys.later
        seconds = None
        if self._due_at < math.inf:
            seconds = min(self._due_at - self._now(), SLEEP_SECONDS_MAX)
            if seconds <= CHECK_SECONDS:  # not worth a watch; `_follow` sleeps instead
                return
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                end = self._earliest or prefix_end(later)
                await until_put(KeyValue(self._caller), later, end, self._revision)


class Schedules:
    """The schedules of one client. `Queue` objects with the same name share a schedule."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self._by_prefix: dict[bytes, Schedule] = {}

    def of(self, keys: Keys) -> Schedule:
        schedules = self._by_prefix
        if keys.later not in schedules:
            if len(schedules) >= SCHEDULES_MAX:
                for idle in [prefix for prefix in schedules if not schedules[prefix]._positions]:
                    del schedules[idle]
            schedules[keys.later] = Schedule(self._caller, keys)
        return schedules[keys.later]


def _is_running(task: asyncio.Task[None] | None) -> bool:
    """Return whether `task` can still finish. A client may outlive the event loop of its tasks."""
    return task is not None and not task.done() and task.get_loop() is asyncio.get_running_loop()


async def leader_time_ms(caller: Caller, keys: Keys, timeout: Duration | None) -> int:
    query = Query()
    query.time.key = keys.later
    route = caller.route(await caller.table("put", timeout), keys.later)
    return (await caller.query(route, query, TIME, timeout)).now_us // 1000
