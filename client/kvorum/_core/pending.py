"""Track a client's unfinished calls, and complete them with results or errors."""

from kvorum._core.call import WAITING_ARMS, CommandCall, Request, response_lost
from kvorum._core.session import ClientSession
from kvorum._errors import Busy, DeadlineExceeded, KvorumError, Unavailable, UnknownOutcome

PENDING_CALLS_MAX = 65_536


class PendingCalls:
    """A client's unfinished requests, in the order in which they were started.

    Requests that fail or are retried together are processed in that order. A completed request is
    removed from this collection immediately. Routes and links may still refer to the request, and
    discard it later.
    """

    __slots__ = ("calls", "withdrawn")

    def __init__(self) -> None:
        self.calls: dict[Request, None] = {}
        self.withdrawn: list[Request] = []
        """The writes and waiting queries whose withdrawal is not sent yet."""

    def check_capacity(self, calls: int = 1) -> None:
        """Raise `Busy` if `calls` more would exceed the limit. Checking before a request is built
        keeps mass rejections cheap.
        """
        if len(self.calls) + calls > PENDING_CALLS_MAX:
            raise Busy(f"{PENDING_CALLS_MAX} calls are pending in this client; await some of them")

    def extend(self, since: float, now: float) -> None:
        """Postpone each deadline by the time for which a blocked event loop delayed its call."""
        for call in self.calls:
            # `deadline - timeout` is the start of the call, which may be later than `since`.
            call.deadline += now - max(since, call.deadline - call.timeout)

    def give_up(self, call: Request) -> None:
        """Stop tracking `call`, because the application no longer waits for its result. A write
        that was sent is withdrawn, but may still be applied.
        """
        self.calls.pop(call, None)
        if isinstance(call, CommandCall):
            self.withdraw(call)
            if call.session is not None:
                call.session.finish(call.sequence)
        elif any(link.waiting for link in call.carriers) and call.arm in WAITING_ARMS:
            self.withdrawn.append(call)

    def withdraw(self, call: CommandCall) -> None:
        """Stop sending `call`, and request that its nodes drop it if it waits for admission."""
        if call.carriers and not (call.is_withdrawn or call.is_cleanup):
            self.withdrawn.append(call)
        call.is_withdrawn = True

    def succeed(self, call: Request, value: object) -> None:
        self.give_up(call)
        if not call.promise.done():
            call.promise.set_result(value)

    def fail(self, call: Request, error: KvorumError) -> None:
        """Complete `call` with `error`. A permanent failure to open a session also fails the writes
        that wait for that session.
        """
        self.give_up(call)
        if call.promise.done():
            return
        call.promise.set_exception(error)
        # A queue or a connection can keep the call until an outage ends. The promise holds the
        # error, whose traceback would keep the caller's variables alive, including the client.
        call.drop_promise()
        route = call.route
        if call is route.opening:
            route.opening = None
            if not isinstance(error, (Unavailable, DeadlineExceeded, UnknownOutcome)):
                for waiting in list(route.commands):
                    if not waiting.encoded:
                        self.fail(waiting, error)

    def fail_all(self, error: KvorumError, reason: str = "the client was closed") -> None:
        """Fail all pending requests with `error`.

        A write that may already have been applied fails with `UnknownOutcome` instead.
        """
        for call in list(self.calls):
            if isinstance(call, CommandCall) and call.maybe_applied:
                self.fail(call, response_lost(call, reason))
            else:
                self.fail(call, error)
        assert not self.calls, "a closed client has no calls"

    def expire(self, session: ClientSession) -> None:
        """Mark `session` as expired, and prepare its pending writes for a new session."""
        session.expired = True
        # A new session would not detect a duplicate of a write that may have been applied. The
        # dispatcher fails such a write with `UnknownOutcome` when the cluster rejects its retry.
        for call in self.calls:
            if isinstance(call, CommandCall) and call.session is session and not call.maybe_applied:
                call.leave_session()
