"""The unary gRPC calls of one simulated process, and their history.

The history relies on the documented contract: a failure with a ``kvorum-error`` other than
UNKNOWN_OUTCOME means that the call had no effect, so the call is omitted. If the log contains it
anyway, the checker reports a write that matches no client call. Any other failure is an unknown
outcome.
"""

import asyncio
import itertools

from google.protobuf.message import Message

from kvorum_proto.command_pb2 import ErrorCode
from tests.simulator.checks.checkers import require
from tests.simulator.checks.linearizability import NEVER, Call
from tests.simulator.checks.operations import Get, Operation, Outcome, Rejected
from tests.simulator.checks.translation import outcome_of
from tests.simulator.clients.grpc_channel import NOT_SENT, CallFailed, Channel
from tests.simulator.clients.grpc_requests import request_for, result_of
from tests.simulator.clients.process import Process

REJECTIONS = ("COMPACTED", "FUTURE_REVISION", "NOT_AN_INTEGER", "OUT_OF_BOUNDS")
"""The error codes that the state machine returns when it evaluates a request.

The history records such an error as the call's definite outcome.
"""
UNKNOWN = ("", "UNKNOWN_OUTCOME")
NO_EFFECT = (
    NOT_SENT,
    "BUSY",
    "DEADLINE_EXCEEDED",
    "DISK_FULL",
    "REQUEST_IDS_FULL",
    "STOPPING",
    "TOO_STALE",
    "UNAVAILABLE",
    "WRONG_GROUP",
)
"""The error codes that mean that a valid request was not executed.

The history omits a call that got only these errors.
"""

ATTEMPTS_WITH_ID = 3
WAIT_SECONDS_MAX = 6.0
"""The longest time that the client waits for a response.

It exceeds the node's default timeout of five seconds, so that the node normally times out first.
"""
CANCEL_DELAY_MEAN_SECONDS = 0.02

History = dict[object, Call]
"""The calls of one partition. A write is listed as unknown until its result arrives."""


class GrpcUser:
    """Makes and records the gRPC calls of one simulated process.

    Each instance randomly chooses its timeouts and how often it cancels calls, reconnects and uses
    request IDs.
    """

    def __init__(self, process: Process) -> None:
        self.process = process
        self._generator = generator = process.generator
        self._cancel_chance = generator.choice((0.0, 0.05, 0.3))
        self._request_ids = generator.choice((0.0, 0.3, 0.8))
        self._reconnect_chance = generator.choice((0.0, 0.02, 0.2))
        self._timeouts = generator.choice(((0.05, 0.3), (0.3, 2.0), (2.0, None)))
        self._numbers = itertools.count(1)
        self._channel: Channel | None = None

    def _chance(self, probability: float) -> bool:
        return self._generator.random() < probability

    async def connect(self) -> Channel:
        """Return the current connection, or a new one to a random node."""
        if self._channel is None or not self._channel.accepts_calls:
            self._channel = Channel(self.process)
        channel = self._channel
        await channel.ready.wait()
        return channel

    def disconnect(self) -> None:
        """Use another connection for future calls."""
        if self._channel is not None:
            self._channel.retire()

    async def perform(
        self, history: History, operation: Operation, staleness: int | None = None
    ) -> Outcome | None:
        """Perform `operation` and record it. Return None if it failed.

        A write with a request id is retried after a failure, and sometimes after a success.
        """
        process, number = self.process, next(self._numbers)
        is_write = not isinstance(operation, Get)
        has_id = is_write and self._chance(self._request_ids)
        request_id = f"{process.endpoint:08}{number:08}" if has_id else ""  # see ``number_of``
        method, request = request_for(operation, staleness, request_id)
        key, begin = (process.endpoint, number), process.now
        outcome: Outcome | None = None
        if is_write:
            history[key] = Call(process.endpoint, begin, NEVER, operation, None)
        may_be_applied = False
        for _ in range(ATTEMPTS_WITH_ID if has_id else 1):
            try:
                executed, received = await self._attempt(operation, method, request)
            except CallFailed as failure:
                process.note(f"{method} {number} failed with {failure}")
                require(failure.code in UNKNOWN + NO_EFFECT, f"{operation} failed with {failure}")
                may_be_applied |= failure.code in UNKNOWN
                continue
            if outcome is None:
                history[key] = Call(
                    process.endpoint, begin, process.now, executed, received, staleness=staleness
                )
                outcome = received
            elif executed == history[key].operation:
                # The reads of a txn may be truncated differently, so compare only equal operations.
                require(received == outcome, f"{operation} returned {outcome}, then {received}")
            if self._chance(0.8):
                break
        if outcome is None and is_write:
            process.unknown += may_be_applied
            if not may_be_applied:
                del history[key]
        return outcome

    async def _attempt(
        self, operation: Operation, method: str, request: Message
    ) -> tuple[Operation, Outcome]:
        """Make one call. Return the operation that ran and its outcome, or raise CallFailed."""
        timeout = None if self.process.faults_stopped else self._generator.choice(self._timeouts)
        wait = timeout or WAIT_SECONDS_MAX
        if not self.process.faults_stopped and self._chance(self._cancel_chance):
            wait = self._generator.expovariate(1 / CANCEL_DELAY_MEAN_SECONDS)
        elif self._chance(0.3):
            wait = WAIT_SECONDS_MAX  # leave it to the node to enforce the deadline
        if self._chance(self._reconnect_chance):
            self.disconnect()
        try:
            async with asyncio.timeout(wait):
                with (await self.connect()).call(method, request, timeout) as call:
                    response = await call.read()
                    require(await call.read() is None, f"{method} has several responses")
        except TimeoutError:
            if self.process.faults_stopped:
                self.disconnect()
            raise CallFailed("", "cancelled by the client") from None
        except CallFailed as failure:
            if failure.code in REJECTIONS:
                return operation, Rejected(ErrorCode.Value(failure.code))
            if self.process.faults_stopped or self._chance(0.5):
                self.disconnect()
            raise
        assert response is not None, f"{method} ended with OK but has no response"
        return outcome_of(operation, result_of(method, response))
