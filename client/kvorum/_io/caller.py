"""From a message to its answer: what all methods of a client share.

Waiting for a call can be cancelled anywhere: it is given up then, and its session forgets it with
the next command.
"""

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from typing import Any, NoReturn, TypeAlias, TypeVar

from kvorum._core.balancing import Balancing
from kvorum._core.call import CommandCall, QueryCall, Request
from kvorum._core.dispatch import Dispatcher
from kvorum._core.results import REVISION, VALIDATED, Decoder
from kvorum._core.route import Route
from kvorum._core.routing import RoutingTable
from kvorum._core.subscriptions import Reader
from kvorum._core.watch_registry import FEEDS_PER_STREAM
from kvorum._errors import DeadlineExceeded, KvorumError, Unavailable, UnknownOutcome
from kvorum._io.connections import Connections
from kvorum._io.environment import Environment
from kvorum._io.pump import HEAD_START_CALLS
from kvorum._operations import as_timeout
from kvorum_proto.command_pb2 import CommandBatch, Query, Submission
from kvorum_proto.kv_pb2 import WatchCreate
from kvorum_proto.net.endpoints import Endpoint

STEP_CALLS_MAX = 16_384
"""Of a method that makes many calls: how many it has under way. A node takes no more at once."""

BACK_OFF_SECONDS = 0.002
BACK_OFF_DOUBLINGS_MAX = 8
"""The first pauses are shorter than an attempt: who has lost a few times by chance should not sleep
while the winners go on. The last ones, half a second, thin out a crowd at one key."""

K = TypeVar("K")
T = TypeVar("T")
Pending: TypeAlias = tuple[Request, asyncio.Future[T]]
"""A call on its way, and where its answer will be."""


class Caller:
    """Makes calls. ``timeout`` is the deadline in seconds of those that bring none."""

    name_prefix = b""
    """What the names of all recipes begin with: the namespace of the client, if it has one."""

    def __init__(
        self,
        endpoints: Sequence[Endpoint],
        *,
        timeout: float,
        cluster_id: bytes,
        sessions: bool,
        balancing: Balancing,
        environment: Environment,
    ) -> None:
        self.timeout = timeout
        self.environment = environment
        self.dispatcher = Dispatcher(
            endpoints,
            jitter=environment.randomness.random,
            cluster_id=cluster_id,
            sessions=sessions,
            balancing=balancing,
        )
        self.connections = Connections(
            self.dispatcher,
            environment,
            feeds_per_stream=FEEDS_PER_STREAM if balancing == "sticky" else 1,
        )

    def __reduce__(self) -> NoReturn:
        # Every client and every object that a client creates refers to a Caller.
        raise TypeError(
            "cannot pickle or deep-copy a kvorum client or an object that uses one, such as a lock "
            "or a lease; pass the endpoints and create a client in each process"
        )

    def seconds(self, timeout: float | None) -> float:
        """How long a call may take: what its caller says, else what the client does."""
        return self.timeout if timeout is None else as_timeout(timeout)

    async def table(self, purpose: str, timeout: float | None) -> RoutingTable:
        """The partition table; the first callers wait for the first hello of any node."""
        table = self.dispatcher.table
        if table is None:
            contact: Decoder[None] = Decoder(purpose, lambda result: None)
            await self.query(self.dispatcher.contact, Query(), contact, timeout)
            table = self.dispatcher.table
            assert table is not None, "contact means a table"
        return table

    async def revisions(
        self, groups: Sequence[int], key: bytes, range_end: bytes, timeout: float | None
    ) -> dict[int, int]:
        """The revision of each group, with everything in it that was acknowledged before and has
        changed the range.

        The range itself is asked for: a transaction that is committed, and that a group has not
        heard of yet, still has its keys locked there.
        """
        query = Query()
        query.range.key, query.range.range_end = key, range_end
        query.range.limit, query.range.keys_only = 1, True
        calls = [
            self.start_query(self.dispatcher.route(group), query, REVISION, timeout)
            for group in groups
        ]
        return dict(zip(groups, await self.finish_all(calls), strict=True))

    async def log_time(self, group: int, timeout: float | None) -> int:
        """About what the log time of a group is, milliseconds; asks its leader if it has not said
        it lately.
        """
        route, loop = self.dispatcher.route(group), self.connections.pump().loop
        while (log_time := route.log_time_at(loop.time())) is None:
            query = Query()
            query.validate.SetInParent()
            await self.query(route, query, VALIDATED, timeout)
        return log_time

    def route(self, table: RoutingTable, key: bytes, *, stale: bool = False) -> Route:
        """The route to the group of a key."""
        return self.dispatcher.route(table.group_of(key), any_replica=stale)

    def start_command(
        self, route: Route, batch: CommandBatch, decoder: Decoder[T], timeout: float | None
    ) -> Pending[T]:
        """Queues a command; it leaves by the end of this loop pass."""
        return self._start(route, batch, decoder, timeout, idempotent=False)

    def start_idempotent(
        self, route: Route, batch: CommandBatch, decoder: Decoder[T], timeout: float | None
    ) -> Pending[T]:
        """Queues a command that may be applied twice: it needs no session to be sent again."""
        return self._start(route, batch, decoder, timeout, idempotent=True)

    def start_urgent(
        self, route: Route, batch: CommandBatch, decoder: Decoder[T], timeout: float | None
    ) -> Pending[T]:
        """Queues an idempotent command ahead of all others: one that keeps leases alive."""
        return self._start(route, batch, decoder, timeout, idempotent=True, urgent=True)

    def _start(
        self,
        route: Route,
        batch: CommandBatch,
        decoder: Decoder[T],
        timeout: float | None,
        *,
        idempotent: bool,
        urgent: bool = False,
    ) -> Pending[T]:
        pump, timeout = self.connections.pump(), self.seconds(timeout)
        future: asyncio.Future[T] = pump.loop.create_future()
        call = CommandCall(route, batch, decoder, future, pump.loop.time() + timeout, timeout)
        call.urgent = urgent
        if idempotent:
            call.encode_alone(repeatable=True)
        pump.flush_soon()
        self.dispatcher.submit(call)
        if len(route.commands) == HEAD_START_CALLS:
            pump.give_head_start()
        return call, future

    def start_query(
        self, route: Route, query: Query, decoder: Decoder[T], timeout: float | None
    ) -> Pending[T]:
        """Queues a query; it leaves by the end of this loop pass."""
        pump, timeout = self.connections.pump(), self.seconds(timeout)
        future: asyncio.Future[T] = pump.loop.create_future()
        call = QueryCall(route, query, decoder, future, pump.loop.time() + timeout, timeout)
        pump.flush_soon()
        self.dispatcher.submit(call)
        if len(route.queries) == HEAD_START_CALLS:
            pump.give_head_start()
        return call, future

    def begin_watch(self, creates: Sequence[WatchCreate], now: float) -> Reader:
        """Begins a watch: one message for each of its groups."""
        return self.connections.watches.begin(creates, now)

    def send_and_forget(
        self, route: Route, command: Submission, decoder: Decoder[T]
    ) -> "asyncio.Future[T] | None":
        """Sends an idempotent command for which nobody has to wait; None: nothing can be sent.

        It outlives whoever has asked for it, and closing the client leaves it a moment. Whatever
        comes of it, the cluster cleans up by itself sooner or later, so errors are ignored.
        """
        batch = CommandBatch(submissions=[command])
        try:
            _, future = self.start_idempotent(route, batch, decoder, None)
        except KvorumError:  # a closed or overfull client
            return None
        self._keep_in_background(future)
        return future

    def query_and_forget(self, route: Route, query: Query, decoder: Decoder[T]) -> None:
        """Send a query like ``send_and_forget``, ignoring its result."""
        with contextlib.suppress(KvorumError):  # a closed or overfull client
            self._keep_in_background(self.start_query(route, query, decoder, None)[1])

    def _keep_in_background(self, future: "asyncio.Future[Any]") -> None:
        self.connections.background_calls.add(future)
        future.add_done_callback(self._heard)

    def _heard(self, future: "asyncio.Future[Any]") -> None:
        self.connections.background_calls.discard(future)
        ignore_error(future)

    async def finish(self, pending: Pending[T]) -> T:
        """Waits for one call."""
        call, future = pending
        try:
            return await future
        except asyncio.CancelledError:
            self.dispatcher.give_up(call)
            raise

    async def outcomes(self, calls: Sequence[Pending[T]]) -> list[T | BaseException]:
        """Wait for all calls and return the result or the error of each."""
        try:
            if calls:
                await asyncio.wait([future for _, future in calls])
        finally:
            for call, future in calls:
                if future.cancel():
                    self.dispatcher.give_up(call)
        return [future.exception() or future.result() for _, future in calls]

    async def finish_all(
        self, calls: Sequence[Pending[T]], *, has_written: bool = False
    ) -> list[T]:
        """Wait for all calls and return their results, or raise the first error.

        An outage is reported as UnknownOutcome if another command succeeded, or if an earlier step
        of the same method did (`has_written`).
        """
        outcomes = await self.outcomes(calls)
        errors = [outcome for outcome in outcomes if isinstance(outcome, BaseException)]
        if not errors:
            return [future.result() for _, future in calls]
        error, (call, _) = first_error(errors), calls[0]
        is_partial = isinstance(call, CommandCall) and (has_written or len(errors) < len(calls))
        # Subclasses such as Busy and DiskFull keep their type, because it selects the remedy.
        if is_partial and type(error) in (Unavailable, DeadlineExceeded):
            raise partly_applied(call.request, error) from error
        raise error

    async def finish_each(self, start: Callable[[K], Pending[T]], subjects: Sequence[K]) -> list[T]:
        """Starts a call for each subject and waits for all, STEP_CALLS_MAX at a time.

        Like ``finish_all``; after a step in which something failed there is no other.
        """
        results: list[T] = []
        for first in range(0, len(subjects), STEP_CALLS_MAX):
            step = subjects[first : first + STEP_CALLS_MAX]
            self.dispatcher.pending.check_room(len(step))
            calls = [start(subject) for subject in step]
            results += await self.finish_all(calls, has_written=first > 0)
        return results

    async def back_off(self, conflicts: int, seconds_max: float) -> None:
        """Lets those go first who were faster: a random while that doubles on average each time."""
        longest = BACK_OFF_SECONDS * 2 ** min(conflicts - 1, BACK_OFF_DOUBLINGS_MAX)
        await asyncio.sleep(min(self.environment.randomness.random() * longest, seconds_max))

    async def command(
        self, route: Route, batch: CommandBatch, decoder: Decoder[T], timeout: float | None
    ) -> T:
        """One command to a route, and its answer."""
        return await self.finish(self.start_command(route, batch, decoder, timeout))

    async def query(
        self, route: Route, query: Query, decoder: Decoder[T], timeout: float | None
    ) -> T:
        """One query to a route, and its answer."""
        return await self.finish(self.start_query(route, query, decoder, timeout))

    async def command_on(
        self, key: bytes, batch: CommandBatch, decoder: Decoder[T], timeout: float | None
    ) -> T:
        """One command to the group of a key, and its answer."""
        table = self.dispatcher.table
        if table is None:
            table = await self.table(decoder.arm, timeout)
        route = self.dispatcher.route(table.group_of(key))
        return await self.finish(self.start_command(route, batch, decoder, timeout))


def first_error(errors: Sequence[BaseException]) -> BaseException:
    """Return the first UnknownOutcome, which no definite error may hide, or the first error."""
    return next((error for error in errors if isinstance(error, UnknownOutcome)), errors[0])


def partly_applied(request: str, error: BaseException) -> UnknownOutcome:
    """Return the error for a request of which one command succeeded and another one failed."""
    return UnknownOutcome(f"{request} was applied only in part; the rest failed: {error}")


def ignore_error(future: "asyncio.Future[Any]") -> None:
    """Nobody waits for it: its error, if it has one, need not be reported as forgotten."""
    if not future.cancelled():
        future.exception()
