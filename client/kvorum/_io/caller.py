"""Send requests to the cluster and wait for the responses. The client's methods build on this.

Cancelling a task stops the retries of its request, and withdraws a write that still waits for
admission. The cluster may have stored the result of a cancelled write. A later write of the session
acknowledges the result, which is then discarded.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NoReturn, cast

from kvorum._core.call import CommandCall, QueryCall, Request
from kvorum._core.dispatch import Dispatcher
from kvorum._core.results import DECIDED, REVISION, VALIDATED, Decoder
from kvorum._core.route import LOG_TIME_SECONDS, Route
from kvorum._core.routing import RoutingTable
from kvorum._core.subscriptions import Reader
from kvorum._core.watch_registry import FEEDS_PER_STREAM
from kvorum._errors import (
    ClientClosed,
    DeadlineExceeded,
    KvorumError,
    Unavailable,
    UnknownOutcome,
)
from kvorum._io.connections import Connections
from kvorum._io.countdown import Countdown
from kvorum._io.environment import Environment
from kvorum._io.pump import HEAD_START_CALLS
from kvorum._io.tasks import ignore_error
from kvorum._io.tracing import SpanTarget
from kvorum._operations import as_timeout
from kvorum._options import Balancing
from kvorum._types import Duration
from kvorum_proto.command_pb2 import CommandBatch, Query, Submission
from kvorum_proto.kv_pb2 import WatchCreate
from kvorum_proto.net.endpoints import Endpoint
from kvorum_proto.runtime.backoff import backoff

STEP_CALLS_MAX = 16_384
"""The maximum number of requests that a bulk method such as `put_many` sends concurrently. It
equals the default limit of a node on requests in flight, `pending_commands_max`.
"""

BACK_OFF_SECONDS_MIN, BACK_OFF_SECONDS_MAX = 0.002, 0.512
"""How often the delay after a conflict can double. The first delay is short, so that an occasional
conflict is cheap. The longest is half a second, which spreads out many clients.
"""

DECISION_SECONDS = 3600.0
"""How long a transaction's decision is retried. Log time pauses in an outage, so without the
decision the keys would stay locked for the whole commit timeout after the recovery.
"""
PENDING_DECISIONS_MAX = 1000
"""Beyond this many pending decisions, a new one gets the client's usual timeout. A long outage
could otherwise exhaust the client's limit of pending calls.
"""

INTERRUPTIONS = (ClientClosed, DeadlineExceeded, Unavailable)
"""The errors that end a request for a reason other than its content."""

type Pending[T] = tuple[Request, asyncio.Future[T]]


class Caller:
    """The request path of one client. `timeout` applies to calls that have none of their own.

    The `start_` methods queue a request, and the `finish` methods wait for responses. A queued
    request is sent by the end of the event loop iteration, unless it has to wait for a connection,
    a session or free capacity.
    """

    name_prefix = b""
    """The namespace's prefix for the names of recipes, or empty."""
    follower_reads = False
    """Whether linearizable reads of keys are sent to any replica."""
    span_target: SpanTarget | None = None
    """None if tracing is disabled."""
    running_jobs = 0
    """The number of queue jobs whose `with` block is running."""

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
        self.endpoints = tuple(endpoints)
        self.timeout = timeout
        self.environment = environment
        self._host = environment.host
        self.contention = Counter[bytes]()
        """How often the bounded increments of a key in transactions have met a lock."""
        self.dispatcher = Dispatcher(
            endpoints,
            jitter=environment.randomness.random,
            cluster_id=cluster_id,
            sessions=sessions,
            balancing=balancing,
            log=environment.log,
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

    def seconds(self, timeout: Duration | None) -> float:
        return self.timeout if timeout is None else as_timeout(timeout)

    async def table(self, purpose: str, timeout: Duration | None) -> RoutingTable:
        """Return the routing table, first connecting to a node if necessary. `purpose` names the
        request in error messages.
        """
        table = self.dispatcher.table
        if table is None:
            contact: Decoder[None] = Decoder(purpose, lambda result: None)
            await self.query(self.dispatcher.contact, Query(), contact, timeout)
            table = self.dispatcher.table
            assert table is not None, "the first hello provides the table"
        return table

    async def connect(
        self, purpose: str, timeout: Duration | None
    ) -> tuple[RoutingTable, Duration | None]:
        """Like `table`, but also return the part of `timeout` that remains for the request."""
        table = self.dispatcher.table
        if table is not None:
            return table, timeout
        with self.countdown(timeout) as countdown:
            table = await self.table(purpose, timeout)
            return table, countdown.remaining

    def countdown(self, timeout: Duration | None) -> Countdown:
        return Countdown(self.connections.pump().step_counter, self.seconds(timeout))

    async def revisions(
        self,
        groups: Sequence[int],
        key: bytes,
        range_end: bytes,
        timeout: Duration | None,
        staleness_ms_max: int | None = None,
    ) -> dict[int, int]:
        """Return the current revision of each of `groups`, including every acknowledged write to
        the range. This reads the range, because a read waits until the transactions that have
        locked its keys are applied.

        With `staleness_ms_max`, any replica within that bound may respond instead.
        """
        query = Query()
        query.range.key, query.range.range_end = key, range_end
        query.range.limit = 1
        query.range.keys_only = True
        if staleness_ms_max is not None:
            query.consistency = Query.STALE
            query.staleness_ms_max = staleness_ms_max
        is_stale = staleness_ms_max is not None
        routes = [self.dispatcher.route(group, any_replica=is_stale) for group in groups]
        calls = [self.start_query(route, query, REVISION, timeout) for route in routes]
        return dict(zip(groups, await self.finish_all(calls), strict=True))

    async def log_time(self, group: int, timeout: Duration | None) -> int:
        """Estimate the current log time of `group`, querying its leader if necessary."""
        route = self.dispatcher.route(group)
        loop = self.connections.pump().loop
        # A late response may have waited in the socket while the event loop was stopped. A deadline
        # that is derived from its log time could then be in the past.
        is_outdated = route.log_time_delay > min(self.seconds(timeout), LOG_TIME_SECONDS) / 4
        while is_outdated or (log_time := route.log_time_at(loop.time())) is None:
            query = Query()
            # An empty validation does nothing, but its response reports the log time.
            query.validate.SetInParent()
            await self.query(route, query, VALIDATED, timeout)
            is_outdated = False
        return log_time

    def route(self, table: RoutingTable, key: bytes, *, stale: bool = False) -> Route:
        return self.dispatcher.route(table.group_of(key), any_replica=stale)

    def start_command[T](
        self, route: Route, batch: CommandBatch, decoder: Decoder[T], timeout: Duration | None
    ) -> Pending[T]:
        """Queue a command whose retries need deduplication."""
        return self._start(route, batch, decoder, timeout, idempotent=False)

    def start_idempotent[T](
        self, route: Route, batch: CommandBatch, decoder: Decoder[T], timeout: Duration | None
    ) -> Pending[T]:
        """Queue a command that is safe to apply twice, so its retries need no deduplication."""
        return self._start(route, batch, decoder, timeout, idempotent=True)

    def start_urgent[T](
        self, route: Route, batch: CommandBatch, decoder: Decoder[T], timeout: Duration | None
    ) -> Pending[T]:
        """Queue an idempotent command, such as a lease renewal, ahead of the other commands."""
        return self._start(route, batch, decoder, timeout, idempotent=True, urgent=True)

    def _start[T](
        self,
        route: Route,
        batch: CommandBatch,
        decoder: Decoder[T],
        timeout: Duration | None,
        *,
        idempotent: bool,
        urgent: bool = False,
    ) -> Pending[T]:
        pump = self.connections.pump()
        timeout = self.seconds(timeout)
        future: asyncio.Future[T] = pump.loop.create_future()
        call = CommandCall(route, batch, decoder, future, pump.loop.time() + timeout, timeout)
        call.urgent = urgent
        if self._host is not None:
            batch.submissions[0].origin = self._host.origin()
        # Other commands are encoded when they are first sent, with the session of that time.
        if idempotent:
            call.encode_alone(repeatable=True)
        pump.flush_soon()
        self.dispatcher.submit(call)
        if len(route.commands) == HEAD_START_CALLS:
            pump.give_head_start()
        return call, future

    def start_query[T](
        self, route: Route, query: Query, decoder: Decoder[T], timeout: Duration | None
    ) -> Pending[T]:
        pump = self.connections.pump()
        timeout = self.seconds(timeout)
        future: asyncio.Future[T] = pump.loop.create_future()
        if self.follower_reads and _suits_follower(query):
            route = self.dispatcher.route(route.group, any_replica=True)
            query = _merged(Query(any_replica=True), query)
        call = QueryCall(route, query, decoder, future, pump.loop.time() + timeout, timeout)
        if self._host is not None:
            call.query = _merged(Query(origin=self._host.origin()), query)
            if self._host.serve_read(call):
                return call, future
        pump.flush_soon()
        self.dispatcher.submit(call)
        if len(route.queries) == HEAD_START_CALLS:
            pump.give_head_start()
        return call, future

    def submit(self, call: Request) -> None:
        """Queue a `call` that already has its future."""
        self.connections.pump().flush_soon()
        self.dispatcher.submit(call)

    def begin_watch(self, creates: Sequence[WatchCreate], now: float) -> Reader:
        return self.connections.watches.begin(creates, now)

    def send_and_forget[T](
        self, route: Route, command: Submission, decoder: Decoder[T], timeout: float | None = None
    ) -> asyncio.Future[T] | None:
        """Send an idempotent command that outlives the calling task, and return its future, or None
        if the client is closed or overloaded. Closing the client waits briefly for the response.

        Errors are ignored, so use this only for cleanup that the cluster would eventually do
        itself.
        """
        batch = CommandBatch(submissions=[command])
        try:
            call, future = self.start_idempotent(route, batch, decoder, timeout)
        except KvorumError:
            return None
        # If a busy leader's queue is longer than the timeout, no retry would ever reach its front.
        assert isinstance(call, CommandCall)
        call.is_cleanup = True
        self._keep_in_background(future)
        return future

    def send_decision(self, primary: int, decision: Submission | None) -> None:
        """Send a transaction's last message, if it has one, in the background."""
        if decision is None:
            return
        pending = self.connections.decisions
        has_room = len(pending) < PENDING_DECISIONS_MAX
        timeout = DECISION_SECONDS if has_room else None
        future = self.send_and_forget(self.dispatcher.route(primary), decision, DECIDED, timeout)
        if future is not None and has_room:
            pending[future] = lambda: self.send_decision(primary, decision)
            future.add_done_callback(pending.pop)

    def query_and_forget[T](self, route: Route, query: Query, decoder: Decoder[T]) -> None:
        """Send `query` in the background, and ignore its result and any error."""
        with contextlib.suppress(KvorumError):  # the client is closed or has too many pending calls
            self._keep_in_background(self.start_query(route, query, decoder, None)[1])

    def _keep_in_background(self, future: asyncio.Future[Any]) -> None:
        self.connections.background_calls.add(future)
        future.add_done_callback(self._background_call_done)

    def _background_call_done(self, future: asyncio.Future[Any]) -> None:
        self.connections.background_calls.discard(future)
        ignore_error(future)

    def give_up(self, call: Request) -> None:
        """Stop retrying `call`, and withdraw it if it is a write."""
        self.dispatcher.give_up(call)
        self.connections.send_withdrawals()

    def withdraw(self, call: CommandCall) -> None:
        """Withdraw the write `call`, but keep waiting for the node's response."""
        self.dispatcher.pending.withdraw(call)
        self.connections.send_withdrawals()

    async def finish[T](self, pending: Pending[T]) -> T:
        """Wait for one request and return its result. If the waiting task is cancelled, stop
        retrying the request.
        """
        call, future = pending
        try:
            return await future
        except asyncio.CancelledError:
            self.give_up(call)
            raise

    async def outcomes[T](self, calls: Sequence[Pending[T]]) -> list[T | BaseException]:
        """Wait for all requests in `calls`, and return the result or the error of each."""
        if len(calls) == 1:  # `asyncio.wait` would add an iteration of the event loop
            try:
                result = await self.finish(calls[0])
            except KvorumError as error:
                return [error]
            return [result]
        try:
            if calls:
                await asyncio.wait([future for _, future in calls])
        finally:
            for call, future in calls:
                if future.cancel():
                    self.give_up(call)
        return [future.exception() or future.result() for _, future in calls]

    async def finish_all[T](self, calls: Sequence[Pending[T]]) -> list[T]:
        """Wait for all `calls`, and return their results in order, or raise their `first_error`.

        If a write succeeded, raise as `raise_partial` does.
        """
        outcomes = await self.outcomes(calls)
        if calls and isinstance(call := calls[0][0], CommandCall):
            return results_of(call.request, outcomes, has_written=False)
        return results_of_queries(outcomes)

    async def finish_each[K, T](
        self, start: Callable[[K], Pending[T]], subjects: Sequence[K]
    ) -> list[T]:
        """Start a query for each of `subjects`, in `steps`, and return the results in order.
        If a step fails, raise its first error, and start no further step.
        """
        results: list[T] = []
        for step in steps(subjects):
            self.dispatcher.pending.check_capacity(len(step))
            results += await self.finish_all([start(subject) for subject in step])
        return results

    def check_step(self, calls: int, *, has_written: bool) -> None:
        """Raise if a bulk method cannot start its next `calls` requests."""
        if has_written and (closed := self.connections.unusable):
            raise partly_applied("only some of the request's commands were applied", closed)
        self.dispatcher.pending.check_capacity(calls)

    async def back_off(self, conflicts: int, seconds_max: float) -> None:
        """Sleep for a random time whose bound doubles with each conflict, at most `seconds_max`."""
        longest = backoff(conflicts - 1, BACK_OFF_SECONDS_MIN, BACK_OFF_SECONDS_MAX)
        await asyncio.sleep(min(self.environment.randomness.random() * longest, seconds_max))

    async def command[T](
        self, route: Route, batch: CommandBatch, decoder: Decoder[T], timeout: Duration | None
    ) -> T:
        return await self.finish(self.start_command(route, batch, decoder, timeout))

    async def query[T](
        self, route: Route, query: Query, decoder: Decoder[T], timeout: Duration | None
    ) -> T:
        return await self.finish(self.start_query(route, query, decoder, timeout))

    async def command_on[T](
        self, key: bytes, batch: CommandBatch, decoder: Decoder[T], timeout: Duration | None
    ) -> T:
        table = self.dispatcher.table
        if table is None:
            table, timeout = await self.connect(decoder.arm, timeout)
        route = self.dispatcher.route(table.group_of(key))
        return await self.finish(self.start_command(route, batch, decoder, timeout))


def steps[K](subjects: Sequence[K]) -> Iterator[list[K]]:
    """Divide the `subjects` of a bulk call into steps of at most `STEP_CALLS_MAX`."""
    for first in range(0, len(subjects), STEP_CALLS_MAX):
        yield list(subjects[first : first + STEP_CALLS_MAX])


def results_of[T](request: str, outcomes: list[T | BaseException], *, has_written: bool) -> list[T]:
    """Return the `outcomes` of writes if all are results, or raise their `first_error`.

    If a write succeeded, here or earlier (`has_written`), raise as `raise_partial` does.
    """
    errors = [outcome for outcome in outcomes if isinstance(outcome, BaseException)]
    if not errors:
        return cast("list[T]", outcomes)
    if has_written or len(errors) < len(outcomes):
        raise_partial(request, first_error(errors))
    raise first_error(errors)


def results_of_queries[T](outcomes: list[T | BaseException]) -> list[T]:
    """Return the `outcomes` of queries if all are results, or raise the first error."""
    for outcome in outcomes:
        if isinstance(outcome, BaseException):
            raise outcome
    return cast("list[T]", outcomes)


def first_error(errors: Sequence[BaseException]) -> BaseException:
    """Return the first `UnknownOutcome` in `errors`, or else the first error.

    `UnknownOutcome` has priority, because the caller must learn that a write may have been applied.
    """
    return next((error for error in errors if isinstance(error, UnknownOutcome)), errors[0])


def raise_partial(request: str, error: BaseException) -> NoReturn:
    """Raise `error` for a `request` of which other commands succeeded. The errors in
    `INTERRUPTIONS` become `UnknownOutcome`, because they would claim that nothing was written.
    """
    mark_partial(error)
    # Subclasses such as Busy and DiskFull keep their type, because their remedy differs.
    if type(error) in INTERRUPTIONS:
        raise partly_applied(
            f"the {request} request was split into several commands and only some of them "
            "were confirmed; repeat the request if applying it twice is harmless",
            error,
        ) from error
    raise error


def mark_partial(error: BaseException) -> None:
    """Correct the message of `error`, which has ended a call after some of its writes."""
    if isinstance(error, KvorumError) and error.args:
        message = str(error.args[0]).replace("nothing was written", "the call was partly applied")
        error.args = (message, *error.args[1:])


def partly_applied(problem: str, error: BaseException) -> UnknownOutcome:
    """Return the error for a request of which some commands succeeded, and others got `error`."""
    return UnknownOutcome(f"{problem}; the rest failed: {error}")


def _merged(additions: Query, shared: Query) -> Query:
    """Return `additions` with the fields of `shared`, which other calls may use too."""
    additions.MergeFrom(shared)
    return additions


def _suits_follower(query: Query) -> bool:
    is_of_keys = query.WhichOneof("query") in ("get", "range", "txn")
    return is_of_keys and query.consistency == Query.LINEARIZABLE
