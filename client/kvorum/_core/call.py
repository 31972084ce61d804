"""One request, from the call of a method to its answer.

A call is *queued* until a link carries it. Each link that has sent it and has not answered yet is
one of its *carriers*. An answer settles the call. After a refusal that says "this was never
appended to the log" it is as if it had never been sent. A broken stream makes a write *uncertain*
for good: only an answer to the same (session, sequence) can tell what happened, and without one the
caller gets UnknownOutcome.
"""

from __future__ import annotations

from copy import copy
from typing import TYPE_CHECKING, Any, Protocol, Self, TypeAlias

from kvorum._core.results import SESSION_OPEN, Decoder, OpenedSession
from kvorum._core.session import ClientSession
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


class Promise(Protocol):
    """Where an answer goes, an ``asyncio.Future`` for instance. ``done`` is true as soon as nobody
    waits, for whatever reason.
    """

    def done(self) -> bool: ...

    def set_result(self, result: Any, /) -> None: ...

    def set_exception(self, exception: KvorumError, /) -> None: ...


class Outcome:
    """A promise that remembers: for the dispatcher's own calls, and for tests."""

    __slots__ = ("_done", "error", "result")

    def __init__(self) -> None:
        self._done = False
        self.result: Any = None
        self.error: KvorumError | None = None

    def done(self) -> bool:
        """Whether the outcome is known."""
        return self._done

    def set_result(self, result: Any, /) -> None:
        """The answer."""
        assert not self._done, "an outcome is set once"
        self._done, self.result = True, result

    def set_exception(self, exception: KvorumError, /) -> None:
        """The failure."""
        assert not self._done, "an outcome is set once"
        self._done, self.error = True, exception


class Call:
    """What queries and commands have in common. ``deadline`` and ``sent_at`` are seconds."""

    __slots__ = (
        "arm",
        "attempts",
        "carriers",
        "deadline",
        "decode",
        "promise",
        "queued",
        "refusal",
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
        self.request = decoder.request or decoder.arm
        self.decode = decoder.decode
        self.waits_for_locks = decoder.waits_for_locks
        self.promise = promise
        self.deadline = deadline
        self.timeout = timeout
        self.carriers: tuple[Link, ...] = ()
        self.sent_at = 0.0
        self.queued = False
        self.attempts = 0
        self.refusal: wire.Error | None = None

    def drop_carrier(self, link: Link) -> None:
        """The link has answered, or broken: it carries the call no longer."""
        self.carriers = tuple(carrier for carrier in self.carriers if carrier is not link)

    def settled_copy(self) -> Self:
        """Stands for a copy whose answer nobody wants."""
        settled = copy(self)
        settled.promise = Outcome()
        settled.promise.set_result(None)
        return settled


class QueryCall(Call):
    """A question: repeatable without limit."""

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
        """The bytes that it takes in a frame."""
        return self.query.ByteSize()

    def start_over(self, error: wire.Error) -> None:
        """It has met a lock. What is locked later need not be waited for: who asks again says when
        it first came.
        """
        if not self.query.asked_at and error.log_time:
            query = wire.Query()
            query.CopyFrom(self.query)  # others may ask the same of another group
            query.asked_at = error.log_time
            self.query = query


class CommandCall(Call):
    """A write. ``encoded`` is empty until it is first sent; ``sequence`` 0 is no session.

    ``repeatable``: it may be sent again when a carrier is lost. With a session it may, because the
    group recognises the sequence and repeats its answer; without one at most once was asked for.

    One that is ``urgent`` goes first, on its way and at the node: it keeps leases alive.
    """

    __slots__ = ("batch", "encoded", "repeatable", "sequence", "session", "uncertain", "urgent")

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
        self.encoded = b""
        self.session: ClientSession | None = None
        self.sequence = 0
        self.repeatable = False
        self.uncertain = False
        self.urgent = False

    def size(self) -> int:
        """The bytes that it takes in a frame, but for what a session adds."""
        return len(self.encoded) or self.batch.ByteSize()

    @property
    def maybe_applied(self) -> bool:
        """Whether a copy is out, or was lost, so that nobody can say that nothing happened."""
        return self.uncertain or bool(self.carriers)

    def encode_with(self, session: ClientSession) -> None:
        """Takes the next sequence of a session, and makes the bytes, which a repetition sends
        again. Invariant: a call is numbered before it is sent.
        """
        assert not self.encoded, "a repetition keeps its number"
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
        """Makes the bytes of a command without a session."""
        assert self.sequence == 0, "the call belongs to a session"
        self.encoded = self.batch.SerializeToString()
        self.repeatable = repeatable

    def leave_session(self) -> None:
        """Nothing of the call was ever appended: it may start again under another session."""
        assert not self.maybe_applied, "a call that may be applied keeps its session"
        self.session = None
        self.sequence = 0
        self.encoded = b""

    def start_over(self, _: wire.Error) -> None:
        """It was refused and may be tried again: as another command, for a session repeats what it
        has answered. Copies that are still out can bring nothing but the same refusal.
        """
        if self.session is None:
            return
        for link in self.carriers:
            link.disown(self)
        self.session.finish(self.sequence)
        self.carriers, self.uncertain = (), False
        self.leave_session()


Request: TypeAlias = CommandCall | QueryCall
"""Every call is one of the two."""


def session_opening(waiting: CommandCall) -> CommandCall:
    """The command that opens the session which another one needs."""
    batch = wire.CommandBatch()
    batch.submissions.add().session_open.SetInParent()
    deadline, timeout = waiting.deadline, waiting.timeout
    call = CommandCall(waiting.route, batch, SESSION_OPEN, Outcome(), deadline, timeout)
    call.encode_alone(repeatable=True)  # opened twice, one of them is idle and expires
    return call


def opened_session(opening: CommandCall, principal: int) -> ClientSession:
    """The session that was opened, for the user of this number."""
    assert isinstance(opening.promise, Outcome), "a session is opened by the dispatcher itself"
    answer = opening.promise.result
    assert isinstance(answer, OpenedSession), "SessionOpen is answered with a session"
    return ClientSession(
        answer.session,
        idle_ms=answer.idle_ms,
        window=min(answer.window or SESSION_WINDOW_MAX, SESSION_WINDOW_MAX),
        now=opening.sent_at,
        principal=principal,
    )


def failure_at_deadline(call: Request, circumstances: str, reachable: bool) -> KvorumError:
    """What a caller is told when the time is over.

    ``circumstances`` is one line about the endpoints; ``reachable`` says whether one of them serves
    the group as far as we know.
    """
    name, seconds = call.request, f"{call.timeout:g} s"
    if isinstance(call, CommandCall) and call.maybe_applied:
        return UnknownOutcome(
            f"{name} was sent and not answered within {seconds}; it may or may not be applied "
            f"({circumstances})"
        )
    refusal = call.refusal
    if refusal is not None:
        error = from_wire(refusal)
        # Nobody who holds the group could be asked: that is no mistake of the caller.
        kind = Unavailable if isinstance(error, WrongGroup) else type(error)
        return kind(
            f"{name} was refused until its deadline of {seconds}: {error} ({circumstances})"
        )
    if call.carriers or reachable:
        return DeadlineExceeded(
            f"{name} was not answered within {seconds}; nothing was applied ({circumstances})"
        )
    return Unavailable(f"no endpoint could serve {name} within {seconds}: {circumstances}")


def answer_lost(call: Request, reason: str) -> KvorumError:
    """What a caller is told when a write was sent and its answer will never come."""
    return UnknownOutcome(
        f"{call.request} was sent and its answer is lost ({reason}); it may or may not be applied"
    )


def too_large(request: str, size: int) -> LimitExceeded:
    """What a caller is told whose request no node would take."""
    return LimitExceeded(
        f"{request} takes {size} bytes; a request holds at most {REQUEST_BYTES_MAX}"
    )
