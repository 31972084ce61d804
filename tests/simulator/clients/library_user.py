"""The default workload of a simulated process that uses the real client library.

The workload makes single calls, pages through scans and loops over large deletes. It also cancels
calls at any point, sets short deadlines, and replaces the client with a new one.

Calls and their outcomes are recorded in a *history*, which is later checked against the Raft log.
The recording relies on the library's error contract. A call that raises UnknownOutcome is recorded
as unknown. Any other error that does not come from the state machine means *not applied*, so the
call is omitted. If the log contains that call anyway, the checker reports a write that matches no
client call.
"""

import asyncio
import random
from collections.abc import Awaitable
from dataclasses import dataclass, field

from kvorum import (
    AsyncClient,
    Compacted,
    FutureRevision,
    KvorumError,
    LeaseExists,
    LeaseNotFound,
    NotAnInteger,
    OutOfBounds,
    ScanResult,
    UnknownOutcome,
)
from kvorum._core import scan as _scan
from kvorum._core.call import CommandCall
from kvorum._core.results import RANGE, Decoder
from kvorum_proto import command_pb2
from kvorum_proto.command_pb2 import CommandBatch, Query, Result
from tests.simulator.checks.linearizability import NEVER, Call
from tests.simulator.checks.operations import DeleteRange, Get, Operation, Outcome, Rejected, Scan
from tests.simulator.checks.translation import (
    UnexpectedResponse,
    operation_of_query,
    outcome_of,
    query_of,
    submission_of,
)
from tests.simulator.clients.bare_client import KEY_GROUP, ClientContext
from tests.simulator.clients.process import Process
from tests.simulator.world.scheduler import MILLISECOND

LONG_TIMEOUT_SECONDS = 30.0
CANCEL_DELAY_MEAN_SECONDS = 0.02

REJECTIONS: dict[type[KvorumError], int] = {
    Compacted: command_pb2.COMPACTED,
    FutureRevision: command_pb2.FUTURE_REVISION,
    LeaseExists: command_pb2.LEASE_EXISTS,
    LeaseNotFound: command_pb2.LEASE_NOT_FOUND,
    NotAnInteger: command_pb2.NOT_AN_INTEGER,
    OutOfBounds: command_pb2.OUT_OF_BOUNDS,
}
"""Errors returned by the state machine, which are recorded in the history."""


def _identity(result: Result) -> Result:
    return result


@dataclass(slots=True)
class LibraryUser:
    """The program of one process and its random behavior settings."""

    context: ClientContext
    generator: random.Random
    kv: AsyncClient = field(init=False)
    _cancel_chance: float = 0.0
    _timeout_seconds: float = 0.0
    _close_chance: float = 0.0
    _without_sessions: bool = False

    def __post_init__(self) -> None:
        choice = self.generator.choice
        self._cancel_chance = choice((0.0, 0.0, 0.05, 0.3))
        self._timeout_seconds = choice((0.1, 0.5, 3.0))
        self._close_chance = choice((0.0, 0.0, 0.02))
        self._without_sessions = self._chance(self.context.options.without_session * 2)

    def _chance(self, probability: float) -> bool:
        return probability > 0 and self.generator.random() < probability

    async def run(self, process: Process) -> None:
        """Run the workload with successive clients until the run is over."""
        while not process.over:
            async with process.client(sessions=not self._without_sessions) as self.kv:
                await self._work(process)
            process.note("closed")

    async def _work(self, process: Process) -> None:
        in_flight = self.context.options.in_flight
        while await process.wait_for_next_step():
            available = min(in_flight - process.acts, 1 + process.budget)
            if available <= 0:
                process.budget += 1
                continue
            count = self.generator.randint(1, available)
            process.budget -= count - 1
            for _ in range(count):
                act = process.begin(
                    self._act(process, *self.context.workload.choose(process.reads))
                )
                if not process.faults_stopped and self._chance(self._cancel_chance):
                    wait = self.generator.expovariate(1 / CANCEL_DELAY_MEAN_SECONDS)
                    process.loop.call_later(wait, act.cancel)
            if not process.faults_stopped and self._chance(self._close_chance):
                return

    async def _act(self, process: Process, operation: Operation, staleness: int | None) -> None:
        match operation:
            case Scan():
                await self._scan(process, operation, staleness)
            case Get():
                await self._get_many(process, operation, staleness)
            case DeleteRange():
                await self._delete_range(process, operation)
            case _:
                await self._command(process, operation)

    # --- Operations ---

    async def _delete_range(self, process: Process, operation: DeleteRange) -> None:
        """Delete a range in steps, like ``AsyncClient.delete_range``."""
        start = operation.start
        while start:
            step = DeleteRange(start, operation.end, operation.limit)
            start = (await self._command(process, step)).delete_range.next_key

    async def _get_many(self, process: Process, get: Get, staleness: int | None) -> None:
        """Read one key, or several keys with concurrent independent reads."""
        keys = [get.key]
        if self._chance(0.2):
            keys += [b"key%d" % number for number in range(self.context.options.keys)]
        reads = [
            self._query(process, query_of(Get(key, get.revision)), staleness, reverse=False)
            for key in keys
        ]
        for response in await asyncio.gather(*reads, return_exceptions=True):
            if isinstance(response, BaseException):
                raise response

    async def _scan(self, process: Process, scan: Scan, staleness: int | None) -> None:
        """Read all pages and merge them like ``AsyncClient.scan``."""
        query = query_of(scan)
        query.range.limit = self.generator.choice((1, 3, 1000))
        query.range.reverse = self._chance(0.3)

        async def read_page(group: int, page: Query) -> ScanResult:
            reverse = page.range.reverse
            return RANGE.decode(await self._query(process, page, staleness, reverse=reverse))

        keys = [item.key async for item in _scan.items(read_page, (KEY_GROUP,), query, 0)]
        if keys != sorted(set(keys), reverse=query.range.reverse):
            raise UnexpectedResponse(f"unexpected keys in the response to {scan}: {keys}")

    # --- Calls ---

    def _timeout(self, process: Process, *, must_succeed: bool = True) -> float:
        usual = self._timeout_seconds * self.generator.uniform(0.3, 2)
        return LONG_TIMEOUT_SECONDS if process.faults_stopped and must_succeed else usual

    async def _command(self, process: Process, operation: Operation) -> Result:
        batch = CommandBatch(submissions=[submission_of(operation)])
        decoder = Decoder(batch.submissions[0].WhichOneof("command") or "", _identity)
        caller = self.kv._caller
        route = caller.dispatcher.route(KEY_GROUP)
        call, future = caller.start_command(route, batch, decoder, self._timeout(process))
        assert isinstance(call, CommandCall)
        now = process.now
        try:
            return await self._await_outcome(
                process, operation, now, caller.finish((call, future)), call
            )
        except asyncio.CancelledError:
            was_answered = future.done() and not future.cancelled() and not future.exception()
            if call.maybe_applied or was_answered:
                self._record(process, now, operation, None, call)
            raise

    async def _query(
        self, process: Process, query: Query, staleness: int | None, *, reverse: bool
    ) -> Result:
        if staleness is not None:
            query.consistency = Query.STALE
            query.staleness_ms_max = staleness // MILLISECOND
        decoder = Decoder(query.WhichOneof("query") or "", _identity)
        caller = self.kv._caller
        route = caller.dispatcher.route(KEY_GROUP, any_replica=staleness is not None)
        # A stale read cannot distinguish a future revision from a lagging replica, so it waits for
        # the revision until its deadline.
        revision = query.get.revision or query.range.revision
        may_wait = staleness is not None and revision > self.context.workload.newest_revision
        timeout = self._timeout(process, must_succeed=not may_wait)
        response = caller.query(route, query, decoder, timeout)
        operation = operation_of_query(query)
        return await self._await_outcome(
            process, operation, process.now, response, None, staleness, reverse=reverse
        )

    async def _await_outcome(
        self,
        process: Process,
        operation: Operation,
        begin: int,
        response: Awaitable[Result],
        call: CommandCall | None,
        staleness: int | None = None,
        *,
        reverse: bool = False,
    ) -> Result:
        """Await `response` and record its outcome."""
        try:
            result = await response
        except tuple(REJECTIONS) as rejection:
            outcome = Rejected(REJECTIONS[type(rejection)])
            self._record(process, begin, operation, outcome, call, staleness)
            raise
        except UnknownOutcome:
            self._record(process, begin, operation, None, call)
            raise
        executed, received = outcome_of(operation, result, reverse=reverse)
        self._record(process, begin, executed, received, call, staleness)
        return result

    def _record(
        self,
        process: Process,
        begin: int,
        operation: Operation,
        outcome: Outcome | None,
        call: CommandCall | None,
        staleness: int | None = None,
    ) -> None:
        process.unknown += outcome is None
        self.context.record(
            Call(
                client=process.endpoint,
                begin=begin,
                end=NEVER if outcome is None else process.now,
                operation=operation,
                outcome=outcome,
                session=call.session.identifier if call and call.session else 0,
                sequence=call.sequence if call else 0,
                staleness=staleness,
            )
        )
