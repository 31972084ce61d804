"""The state of one client request (a "call"), from the method call to the response.

A call waits in a queue until it is sent on a connection. After retries, it may await a response on
several connections, which are called its carriers.

If a node's rejection guarantees that the request was never appended to the log, that attempt counts
as not sent. If a connection breaks while it carries a write, the write may have been applied, and a
later rejection does not prove otherwise. The client learns the outcome only from a result for the
same session id and sequence number. Without such a result, the caller gets `UnknownOutcome`.
"""

import math
from typing import TYPE_CHECKING, Any, Protocol

from kvorum._core.results import SESSION_OPEN, Decoder, OpenedSession
from kvorum._core.session import ClientSession, first_sequence
from kvorum._errors import (
    DeadlineExceeded,
    KvorumError,
    LimitExceeded,
    Unavailable,
    UnknownOutcome,
    WrongGroup,
    from_wire,
)
from kvorum._operations import REQUEST_BYTES_MAX
from kvorum_proto import command_pb2 as wire

if TYPE_CHECKING:
    from kvorum._core.link import Link
    from kvorum._core.route import Route

SESSION_WINDOW_MAX = 4096
"""The limit on the unacknowledged commands of a session, unless the node sets a lower one."""

WAITING_ARMS = ("await_job", "await_turn")
"""The queries that can wait in a leader."""


class Promise(Protocol):
    """The part of `asyncio.Future` that completes a call. `done` is also true if the caller has
    cancelled the call.
    """

    def done(self) -> bool: ...

    def set_result(self, result: Any, /) -> None: ...

    def set_exception(self, exception: KvorumError, /) -> None: ...


class Outcome:
    """A minimal future that needs no event loop, for internal requests and for tests."""

    __slots__ = ("_done", "error", "result")

    def __init__(self) -> None:
        self._done = False
        self.result: Any = None
        self.error: KvorumError | None = None

    def done(self) -> bool:
        return self._done

    def set_result(self, result: Any, /) -> None:
        assert not self._done, "an outcome is set once"
        self._done = True
        self.result = result

    def set_exception(self, exception: KvorumError, /) -> None:
        assert not self._done, "an outcome is set once"
        self._done = True
        self.error = exception


class Call:
    """The delivery state that reads and writes share. Times are in seconds."""

    __slots__ = (
        "arm",
        "attempts",
        "carriers",
        "deadline",
        "decode",
        "promise",
        "queued",
        "rejection",
        "request",
        "route",
        "sent_at",
        "timeout",
        "waits_for_locks",
    )

    def __init__(
        self,
        route: Route,
        decoder: Decoder[Any],
        promise: Promise,
        deadline: float,
        timeout: float,
    ) -> None:
        self.route = route
        self.arm = decoder.arm
        """The field of the `wire.Result` oneof that a successful response has."""
        self.request = decoder.request or decoder.arm
        """The name of the request in messages."""
        self.decode = decoder.decode
        self.waits_for_locks = decoder.waits_for_locks
        self.promise = promise
        self.deadline = deadline
        self.timeout = timeout
        self.carriers: tuple[Link, ...] = ()
        self.sent_at = 0.0
        """The time of the latest attempt, or 0 if the call is queued as a new one."""
        self.queued = False
        """Whether the call is in a queue of its route."""
        self.attempts = 0
        """The number of delayed retries so far, which determines the next delay."""
        self.rejection: wire.Error | None = None
        """The error to report at the deadline. It is cleared when the call is sent again."""

    def drop_carrier(self, link: Link) -> None:
        self.carriers = tuple(carrier for carrier in self.carriers if carrier is not link)

    def drop_promise(self) -> None:
        self.promise = Outcome()
        self.promise.set_result(None)


class QueryCall(Call):
    """A read request. It has no side effects, so it is always safe to retry."""

    __slots__ = ("query",)

    repeatable = True

    def __init__(
        self,
        route: Route,
        query: wire.Query,
        decoder: Decoder[Any],
        promise: Promise,
        deadline: float,
        timeout: float,
    ) -> None:
        super().__init__(route, decoder, promise, deadline, timeout)
        self.query = query

    def size(self) -> int:
        return self.query.ByteSize()

    def shorten_wait(self, now: float) -> None:
        """Deduct the time since the last attempt, or the call's start, from the query's wait."""
        waited_ms = int(1000 * (now - (self.sent_at or self.deadline - self.timeout)))
        query = getattr(self.query, self.arm)  # no other call shares a query that waits
        query.wait_ms -= min(query.wait_ms, max(0, waited_ms))

    def start_over(self, error: wire.Error) -> None:
        """Prepare to retry this read after `error` reported that a transaction locks its keys."""
        # Include the time of the first rejection in every retry, so that new transactions cannot
        # block the read forever. For a get, the node ignores locks that were acquired after that
        # time. For a range read, the node queues the retry ahead of new writers.
        if not self.query.asked_at and error.log_time:
            query = wire.Query()
            query.CopyFrom(self.query)  # other calls may share this message
            query.asked_at = error.log_time
            self.query = query


class CommandCall(Call):
    """A write, with the state that is needed to retry it.

    `encoded` is empty until `encode_with` or `encode_alone` is called, and `sequence` is 0 without
    a session. A `repeatable` write may be resent even if an earlier attempt may have been applied.
    An `urgent` one, such as a lease renewal, has priority in the client and the node.
    """

    __slots__ = (
        "batch",
        "deadline_max",
        "encoded",
        "is_cleanup",
        "is_withdrawn",
        "repeatable",
        "sequence",
        "session",
        "uncertain",
        "urgent",
        "waits_for_space",
    )

    def __init__(
        self,
        route: Route,
        batch: wire.CommandBatch,
        decoder: Decoder[Any],
        promise: Promise,
        deadline: float,
        timeout: float,
    ) -> None:
        super().__init__(route, decoder, promise, deadline, timeout)
        self.batch = batch
        self.deadline_max = 0.0
        """How far a node's backend may postpone `deadline` while the write waits for admission."""
        self.encoded = b""
        self.session: ClientSession | None = None
        self.sequence = 0
        self.repeatable = False
        self.uncertain = False
        """Whether an attempt that is no longer in flight may have been applied."""
        self.is_cleanup = False
        """Whether the write is still wanted after its deadline, and so is never withdrawn."""
        self.is_withdrawn = False
        """Whether the caller has given up, so that the write must not be sent again."""
        self.urgent = False
        self.waits_for_space = decoder.waits_for_space

    def size(self) -> int:
        """Return the encoded size. Before the first send, it omits the session and sequence."""
        return len(self.encoded) or self.batch.ByteSize()

    @property
    def maybe_applied(self) -> bool:
        """Whether the write was sent, and its response is pending or lost."""
        return self.uncertain or bool(self.carriers)

    def wanted_until(self) -> float:
        """Return the time from which a leader must no longer admit this write."""
        if self.is_cleanup:
            return math.inf
        if self.is_withdrawn:
            return 0.0
        return self.deadline if self.deadline > self.deadline_max else self.deadline_max

    def encode_with(self, session: ClientSession) -> None:
        """Encode this command with the id of `session` and the session's next sequence number.
        Retries resend the same bytes, so that the cluster can detect duplicates.
        """
        assert not self.encoded, "a retry keeps its sequence"
        assert not self.carriers, "a call cannot be sent before it has a number"
        submission = self.batch.submissions[0]
        self.session = session
        self.sequence = session.take()
        submission.session = session.identifier
        submission.sequence = self.sequence
        submission.acknowledged_below = session.acknowledged_below
        submission.principal = session.principal
        self.encoded = self.batch.SerializeToString()
        self.repeatable = True

    def encode_alone(self, *, repeatable: bool) -> None:
        """Serialize this write without a session."""
        assert self.sequence == 0, "the call belongs to a session"
        self.encoded = self.batch.SerializeToString()
        self.repeatable = repeatable

    def settled_copy(self) -> CommandCall:
        """Return a completed copy, which absorbs a late response while the original is resent."""
        decoder = Decoder(self.arm, self.decode, request=self.request)
        settled = CommandCall(
            self.route, self.batch, decoder, self.promise, self.deadline, self.timeout
        )
        settled.sent_at, settled.carriers = self.sent_at, self.carriers
        settled.drop_promise()
        return settled

    def leave_session(self) -> None:
        """Prepare for a retry in a new session, which cannot detect an earlier attempt."""
        assert not self.maybe_applied, "a call that may be applied keeps its session"
        self.session = None
        self.sequence = 0
        self.encoded = b""

    def start_over(self, _: wire.Error) -> None:
        """Discard the sequence number of this rejected write, and ignore its attempts in flight. A
        retry with the old number would get the stored rejection.
        """
        if self.session is None:
            return
        for link in self.carriers:
            link.disown(self)
        self.session.finish(self.sequence)
        self.carriers = ()
        self.uncertain = False
        self.leave_session()


type Request = CommandCall | QueryCall


def session_opening(waiting: CommandCall) -> CommandCall:
    """Return a call that opens a session for the write `waiting`."""
    batch = wire.CommandBatch()
    batch.submissions.add().session_open.SetInParent()
    call = CommandCall(
        waiting.route, batch, SESSION_OPEN, Outcome(), waiting.deadline, waiting.timeout
    )
    call.encode_alone(repeatable=True)  # a duplicate session stays idle and expires
    return call


def opened_session(opening: CommandCall, principal: int, log_time: int) -> ClientSession:
    """Return the session of the completed call `opening`, for the user with the id `principal`."""
    assert isinstance(opening.promise, Outcome), "a session is opened by the dispatcher itself"
    answer = opening.promise.result
    assert isinstance(answer, OpenedSession), "SessionOpen is answered with a session"
    return ClientSession(
        answer.session,
        idle_ms=answer.idle_ms,
        window=min(answer.window or SESSION_WINDOW_MAX, SESSION_WINDOW_MAX),
        now=opening.sent_at,
        principal=principal,
        first=first_sequence(log_time),
    )


def failure_at_deadline(call: Request, circumstances: str, reachable: bool) -> KvorumError:
    """Return the exception for `call`, which has timed out.

    In order of precedence: `UnknownOutcome` for a write that may have been applied, a node's
    rejection, `DeadlineExceeded` if the call is in flight or its group is `reachable`, and
    `Unavailable`. `circumstances` describes the endpoints in the message.
    """
    name = call.request
    seconds = f"{call.timeout:g} s"
    if isinstance(call, CommandCall) and call.maybe_applied:
        return UnknownOutcome(
            f"{name} was sent and not answered within {seconds}; it may or may not be applied "
            f"({circumstances})"
        )
    rejection = call.rejection
    if rejection is not None:
        error = from_wire(rejection)
        # `WrongGroup` is an `InvalidRequest`, but here it only means that no node with a replica of
        # the group was reachable.
        kind = Unavailable if isinstance(error, WrongGroup) else type(error)
        return kind(
            f"{name} was rejected until its deadline of {seconds}: {error} ({circumstances})"
        )
    if call.carriers or reachable:
        return DeadlineExceeded(
            f"{name} was not answered within {seconds}; nothing was applied ({circumstances})"
        )
    return Unavailable(f"no endpoint could serve {name} within {seconds}: {circumstances}")


def response_lost(call: Request, reason: str) -> KvorumError:
    return UnknownOutcome(
        f"{call.request} was sent but its response was lost ({reason}); "
        "it may or may not be applied"
    )


def too_large(request: str, size: int, limit: int = REQUEST_BYTES_MAX) -> LimitExceeded:
    error = LimitExceeded(f"{request} has {size} bytes; the request size limit is {limit}")
    error._rule = "request_bytes_max"
    return error
