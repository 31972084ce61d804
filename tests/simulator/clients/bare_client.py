"""A low-level simulated client that sends requests, retries them and records the responses.

``library_user.py`` uses the real client library. This client covers behavior that the library never
produces: it has no streams, so individual frames are lost, duplicated and reordered, and it sends
the same command to several nodes concurrently without waiting.

It follows the exactly-once session rules: one session, consecutive sequence numbers, the same
number for a retry, and only numbers that are less than ``session_window`` ahead of the oldest
unanswered one. The history records an unknown outcome for abandoned requests, for unanswered
requests without a session, and for unanswered requests of an expired session.

The client runs in callbacks of the simulator's scheduler. The client and the nodes exchange the
same ``ClientFrame`` and ``ServerFrame`` bytes as over gRPC. One frame carries all requests started
at the same instant.
"""

import random
from dataclasses import dataclass, field
from typing import Protocol

from kvorum_proto import command_pb2, kv_pb2
from kvorum_proto.wire.rules import TOO_FULL_FOR_RANGE
from kvorum_server.kv.sessions.request_ids import COMMANDS
from tests.simulator.checks.linearizability import NEVER, Call
from tests.simulator.checks.operations import Get, Operation, Outcome, Scan
from tests.simulator.checks.traits import revision_of
from tests.simulator.checks.translation import (
    UnexpectedResponse,
    number_of,
    outcome_of,
    query_of,
    request_of,
    submission_of,
)
from tests.simulator.clients.workload import Workload
from tests.simulator.options import Options
from tests.simulator.world.frames import ClientBytes, Frame
from tests.simulator.world.network import Network
from tests.simulator.world.scheduler import MILLISECOND, Scheduler
from tests.simulator.world.trace import Trace

KEY_GROUP = 1
WIRE_VERSION = 1
PAUSE_MIN, PAUSE_MAX = 10 * MILLISECOND, 500 * MILLISECOND

NEVER_APPENDED = frozenset(
    (
        command_pb2.NOT_LEADER,
        command_pb2.BUSY,
        command_pb2.UNAVAILABLE,
        command_pb2.WRONG_GROUP,
        command_pb2.DISK_FULL,
        command_pb2.TOO_STALE,
        command_pb2.UNAUTHENTICATED,  # on a stream that was opened before auth was enabled
    )
)
"""The error codes that guarantee that a request was not appended to the Raft log."""


class SimulatedClient(Protocol):
    """The client interface that the cluster and the nemesis use."""

    endpoint: int
    reads: float
    """The fraction of this client's operations that are reads.

    At 1.0, the client sends no writes, so it keeps reading even while writes are stalled.
    """
    budget: int
    """The number of operations that may still be started."""
    completed: int
    unknown: int
    faults_stopped: bool
    """Whether the faults have stopped, after which requests are never abandoned."""

    def start(self) -> None:
        """Start the workload."""
        ...

    @property
    def idle(self) -> bool:
        """Whether no operation is in flight or left to start."""
        ...

    def describe(self) -> str:
        """Describe the pending operations."""
        ...

    def receive(self, source: int, frame: ClientBytes) -> None:
        """Handle a frame from a node."""
        ...


@dataclass(frozen=True, slots=True)
class ClientContext:
    """The state shared by all clients of a run.

    `history` gets a ``Call`` for each finished operation. `nodes` maps addresses to endpoints.
    """

    options: Options
    scheduler: Scheduler
    network: Network[Frame]
    nodes: dict[str, int]
    workload: Workload
    history: list[Call]
    trace: Trace

    def record(self, call: Call) -> None:
        """Record a finished operation."""
        self.history.append(call)
        if call.outcome is not None:
            self.workload.observe_revision(revision_of(call.outcome) or 0)


@dataclass(slots=True)
class Request:
    """An operation in flight. Its `sequence` is 0 if it is sent outside the session."""

    number: int
    operation: Operation | None
    """None for a request that opens or closes the session."""
    submission: command_pb2.Submission | None
    """None for a read."""
    begin: int
    staleness: int | None = None
    attempts: int = 0
    pause: int = 0
    """The backoff that is added to the response timeout."""


def supports_request_id(request: Request) -> bool:
    """Return whether the command supports a request ID."""
    return request.submission is not None and request.submission.WhichOneof("command") in COMMANDS


@dataclass(slots=True)
class Client:
    """A client that sends individual frames without a stream."""

    endpoint: int
    context: ClientContext
    generator: random.Random
    reads: float = 0.0
    budget: int = 0
    completed: int = 0
    unknown: int = 0
    faults_stopped: bool = False
    target: int = 0
    session: int = 0
    opening: Request | None = None
    next_sequence: int = 1
    next_number: int = 1
    requests: dict[int, Request] = field(default_factory=dict)
    waiting: list[Request] = field(default_factory=list)
    """Requests that need a session which is not open yet."""
    outgoing: list[Request] = field(default_factory=list)

    def start(self) -> None:
        """Start the workload."""
        self.target = self._any_node()
        self._think()

    def _any_node(self) -> int:
        return self.generator.choice(list(self.context.nodes.values()))

    @property
    def idle(self) -> bool:
        """Whether no operation is in flight or left to start."""
        return self.budget == 0 and not self.requests and not self.waiting

    def describe(self) -> str:
        """Describe the pending operations."""
        return (
            f"{self.budget} operations to start, {self.waiting} waiting for a session, in flight: "
            f"{list(self.requests.values())}"
        )

    # --- Starting operations ---

    def _think(self) -> None:
        delay = int(self.generator.expovariate(1 / self.context.options.think_mean))
        self.context.scheduler.after(delay, self._work)

    def _work(self) -> None:
        burst = self.generator.randrange(1, self.context.options.in_flight + 1)
        for _ in range(burst):
            in_flight = len(self.requests) + len(self.waiting)
            if self.budget > 0 and in_flight < self.context.options.in_flight:
                self.budget -= 1
                self._begin(*self.context.workload.choose(self.reads))
        if not self.faults_stopped and not self.requests and self.session and self._chance(0.01):
            self._close_session()
        self._think()

    def _chance(self, probability: float) -> bool:
        return probability > 0 and self.generator.random() < probability

    def _begin(self, operation: Operation, staleness: int | None) -> None:
        now = self.context.scheduler.now
        if isinstance(operation, Get | Scan):
            self._send(self._register(Request(0, operation, None, now, staleness)))
            return
        request = Request(0, operation, submission_of(operation), now)
        if self._chance(self.context.options.without_session):
            self._send(self._register(request))
        elif supports_request_id(request) and self._chance(self.context.options.request_ids):
            assert request.submission is not None
            self._register(request)
            request.submission.request.CopyFrom(request_of(self.endpoint, request.number))
            self._send(request)
        else:
            self.waiting.append(request)
            self._send_waiting()

    def _register(self, request: Request) -> Request:
        request.number = self.next_number
        self.next_number += 1
        self.requests[request.number] = request
        return request

    # --- The session ---

    def _send_waiting(self) -> None:
        """Assign sequence numbers as far as the window allows, opening a session if needed."""
        if not self.waiting:
            return
        if not self.session:
            if self.opening is None:
                body = command_pb2.Submission(session_open=command_pb2.SessionOpen())
                self.opening = self._register(Request(0, None, body, self.context.scheduler.now))
                self._send(self.opening)
            return
        while self.waiting and self._window_has_space():
            request = self.waiting.pop(0)
            assert request.submission is not None
            request.submission.session = self.session
            request.submission.sequence = self.next_sequence
            self.next_sequence += 1
            self._send(self._register(request))

    def _window_has_space(self) -> bool:
        return (
            self.next_sequence
            < self._acknowledged_below() + self.context.options.config.session_window
        )

    def _acknowledged_below(self) -> int:
        unanswered = [
            request.submission.sequence
            for request in self.requests.values()
            if request.submission is not None and request.submission.session
        ]
        return min(unanswered, default=self.next_sequence)

    def _close_session(self) -> None:
        body = command_pb2.Submission(session_close=command_pb2.SessionClose(session=self.session))
        self._send(self._register(Request(0, None, body, self.context.scheduler.now)))
        self._forget_session()

    def _forget_session(self) -> None:
        self.session = 0
        self.next_sequence = 1

    def _session_expired(self, session: int) -> None:
        """Record unknown outcomes for the unanswered requests of an expired session."""
        if session != self.session:
            return
        idle_ms = self.context.options.config.session_idle_ms
        if idle_ms * MILLISECOND > 2 * self.context.scheduler.now:
            raise UnexpectedResponse(
                f"session {session} expired, but it cannot have been idle for {idle_ms} ms"
            )
        self.context.trace.note(f"c{self.endpoint}", f"session {session} expired")
        self._forget_session()
        for request in list(self.requests.values()):
            if request.submission is not None and request.submission.session == session:
                self._end(request, None)

    # --- Sending ---

    def _send(self, request: Request) -> None:
        if not self.outgoing:
            self.context.scheduler.after(0, self._flush)
        self.outgoing.append(request)
        request.attempts += 1
        attempt = request.attempts
        timeout = int(self.context.options.timeout * self.generator.uniform(0.7, 1.5))
        self.context.scheduler.after(
            timeout + request.pause, lambda: self._timed_out(request, attempt)
        )

    def _flush(self) -> None:
        requests = [request for request in self.outgoing if request.number in self.requests]
        self.outgoing = []
        if self.context.options.follower_reads:
            reads = [one for one in requests if one.submission is None and one.attempts == 1]
            requests = [one for one in requests if one not in reads]
            self._send_frame(self._any_node(), reads)
        self._send_frame(self.target, requests)

    def _send_frame(self, target: int, requests: list[Request]) -> None:
        # Every frame has a hello, because any of them may arrive first.
        frame = kv_pb2.ClientFrame(hello=kv_pb2.ClientHello(wire_version=WIRE_VERSION))
        repeatable = True
        proposal = kv_pb2.Proposal(group=KEY_GROUP)
        inquiry = kv_pb2.Inquiry(group=KEY_GROUP)
        batch = command_pb2.CommandBatch()
        for request in requests:
            if request.submission is None:
                inquiry.ids.append(request.number)
                inquiry.queries.append(self._query(request))
                continue
            if request.submission.session:
                request.submission.acknowledged_below = self._acknowledged_below()
            elif self._is_at_most_once(request):
                # A duplicate would be applied twice, and real streams never duplicate frames.
                repeatable = False
            proposal.ids.append(request.number)
            batch.submissions.append(request.submission)
        if batch.submissions:
            proposal.commands = batch.SerializeToString()
            frame.proposals.append(proposal)
        if inquiry.ids:
            frame.inquiries.append(inquiry)
        if requests:
            data = frame.SerializeToString()
            self.context.network.send(self.endpoint, target, data, repeatable=repeatable)

    def _query(self, request: Request) -> command_pb2.Query:
        assert isinstance(request.operation, Get | Scan)
        query = query_of(request.operation)
        query.any_replica = self.context.options.follower_reads
        if request.staleness is not None:
            query.consistency = command_pb2.Query.STALE
            query.staleness_ms_max = request.staleness // MILLISECOND
        return query

    def _timed_out(self, request: Request, attempt: int) -> None:
        if self.requests.get(request.number) is not request or request.attempts != attempt:
            return
        self.target = self._any_node()
        if self._is_at_most_once(request) or (
            not self.faults_stopped
            and self._chance(self.context.options.give_up)
            and request.operation
        ):
            self._end(request, None)
            return
        if self.faults_stopped:
            # Back off: each retry is a log entry, and fast retries would starve other clients.
            request.pause = min(2 * request.pause + PAUSE_MIN, PAUSE_MAX)
        self._send(request)

    def _is_at_most_once(self, request: Request) -> bool:
        submission = request.submission
        return (
            submission is not None
            and request.operation is not None
            and not number_of(submission)[0]
        )

    def _retry_later(self, request: Request) -> None:
        request.attempts += 1
        attempt = request.attempts
        delay = int(self.generator.uniform(1, 30) * MILLISECOND)

        def again() -> None:
            if self.requests.get(request.number) is not request or request.attempts != attempt:
                return
            if self._is_at_most_once(request):
                # Renumber the request so that a late duplicate of this rejection is ignored.
                del self.requests[request.number]
                self._register(request)
            self._send(request)

        self.context.scheduler.after(delay, again)

    # --- Receiving ---

    def receive(self, source: int, frame: ClientBytes) -> None:
        """Handle a ``ServerFrame``, dropping responses to requests that are not pending."""
        assert isinstance(frame, bytes), "this client must not receive stream frames"
        for replies in kv_pb2.ServerFrame.FromString(frame).replies:
            assert replies.group == KEY_GROUP, f"unexpected response from group {replies.group}"
            for number, result in zip(replies.ids, replies.results, strict=True):
                request = self.requests.get(number)
                if request is not None:
                    self._handle_response(request, source, result)
        self._send_waiting()

    def _handle_response(self, request: Request, source: int, result: command_pb2.Result) -> None:
        if result.WhichOneof("result") == "error":
            self._handle_rejection(request, source, result.error)
        elif request.operation is None:
            self._session_changed(request, result)
        else:
            request.operation, outcome = outcome_of(request.operation, result)
            self._end(request, outcome)

    def _session_changed(self, request: Request, result: command_pb2.Result) -> None:
        del self.requests[request.number]
        if request is self.opening:
            if result.WhichOneof("result") != "session_open":
                raise UnexpectedResponse(f"unexpected response to opening a session: {result}")
            self.opening = None
            self.session = result.session_open.session
            self.next_sequence = 1

    def _handle_rejection(self, request: Request, source: int, error: command_pb2.Error) -> None:
        submission = request.submission
        match error.code:
            case code if code in NEVER_APPENDED:
                if source == self.target:
                    hinted = self.context.nodes.get(error.leader, source)
                    self.target = self._any_node() if hinted == source else hinted
                self._retry_later(request)
            case command_pb2.UNCERTAIN:
                if self._is_at_most_once(request):
                    self._end(request, None)
                else:
                    self._retry_later(request)
            case command_pb2.SESSION_EXPIRED:
                if submission is None:
                    raise UnexpectedResponse(f"unexpected error for {request}: {error}")
                if submission.session:
                    self._session_expired(submission.session)
                else:
                    del self.requests[request.number]
            case command_pb2.STALE_SEQUENCE | command_pb2.WINDOW_EXCEEDED:
                raise UnexpectedResponse(
                    f"{request} followed the session rules but was rejected with {error}"
                )
            case _ if request.operation is None:
                self._retry_later(request)
            case command_pb2.LIMIT_EXCEEDED | command_pb2.REQUEST_IDS_FULL:
                # There is no space for the result. A duplicate may still be applied.
                self._end(request, None)
            case command_pb2.RANGE_TOO_LARGE if error.message.startswith(TOO_FULL_FOR_RANGE):
                self._end(request, None)
            case code:
                _, outcome = outcome_of(
                    request.operation, command_pb2.Result(error=command_pb2.Error(code=code))
                )
                self._end(request, outcome)

    def _end(self, request: Request, outcome: Outcome | None) -> None:
        del self.requests[request.number]
        assert request.operation is not None
        if outcome is None:
            self.unknown += 1
        else:
            self.completed += 1
        number = (0, 0) if request.submission is None else number_of(request.submission)
        self.context.record(
            Call(
                client=self.endpoint,
                begin=request.begin,
                end=NEVER if outcome is None else self.context.scheduler.now,
                operation=request.operation,
                outcome=outcome,
                session=number[0],
                sequence=number[1],
                staleness=request.staleness,
            )
        )
