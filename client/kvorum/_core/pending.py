"""The calls of a client that have no end yet, and how each of them ends."""

from kvorum._core.call import CommandCall, Request, answer_lost
from kvorum._core.session import ClientSession
from kvorum._errors import Busy, DeadlineExceeded, KvorumError, Unavailable, UnknownOutcome

PENDING_CALLS_MAX = 65_536


class PendingCalls:
    """``calls`` are in the order of asking, so that what fails or is asked again together keeps it.

    What ends leaves it at once; queues and carriers drop it when they come across it.
    """

    __slots__ = ("calls",)

    def __init__(self) -> None:
        self.calls: dict[Request, None] = {}

    def check_room(self, calls: int = 1) -> None:
        """Raises Busy when so many more would be too many. Who looks before a call is made refuses
        a hundred thousand at little cost to those that are under way.
        """
        if len(self.calls) + calls > PENDING_CALLS_MAX:
            raise Busy(f"{PENDING_CALLS_MAX} calls are pending in this client; await some of them")

    def extend(self, since: float, now: float) -> None:
        """Gives all calls back the time in which none could be sent or answered. Else all would be
        overdue before the first of them was sent.
        """
        for call in self.calls:
            call.deadline += now - max(since, call.deadline - call.timeout)

    def give_up(self, call: Request) -> None:
        """Nobody waits for the call any more; a copy may be on its way all the same."""
        self.calls.pop(call, None)
        if isinstance(call, CommandCall) and call.session is not None:
            call.session.finish(call.sequence)

    def succeed(self, call: Request, value: object) -> None:
        """The call ends with its answer."""
        self.give_up(call)
        if not call.promise.done():
            call.promise.set_result(value)

    def fail(self, call: Request, error: KvorumError) -> None:
        """The call ends with an error. Who waits for the session that it should have opened fares
        no better, unless another attempt may succeed.
        """
        self.give_up(call)
        if call.promise.done():
            return
        call.promise.set_exception(error)
        route = call.route
        if call is route.opening:
            route.opening = None
            if not isinstance(error, (Unavailable, DeadlineExceeded, UnknownOutcome)):
                for waiting in list(route.commands):
                    if not waiting.encoded:
                        self.fail(waiting, error)

    def fail_all(self, error: KvorumError, reason: str = "the client was closed") -> None:
        """Nobody is asked any more: writes that may be applied end with UnknownOutcome."""
        for call in list(self.calls):
            if isinstance(call, CommandCall) and call.maybe_applied:
                self.fail(call, answer_lost(call, reason))
            else:
                self.fail(call, error)
        assert not self.calls, "a closed client has no calls"

    def expire(self, session: ClientSession) -> None:
        """The group has forgotten a session, or it is not ours any more. What was sent in it hears
        that by its own answer; the rest can do without.
        """
        session.expired = True
        for call in self.calls:
            if isinstance(call, CommandCall) and call.session is session and not call.maybe_applied:
                call.leave_session()
