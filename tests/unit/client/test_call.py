"""Tests for the state of a client request: its sequence number, the connections on which it is in
flight, and the error that it raises at its deadline.
"""

import pytest

from kvorum._core.call import CommandCall, Outcome, QueryCall, failure_at_deadline
from kvorum._core.link import Link, LinkState, retry_delay
from kvorum._core.results import DECIDED, GET, PREPARED, PUT, VALIDATED, Decoder
from kvorum._core.route import Route
from kvorum._core.session import ClientSession
from kvorum._errors import Busy, DeadlineExceeded, KvorumError, Unavailable, UnknownOutcome
from kvorum_proto import command_pb2 as wire


def put() -> CommandCall:
    """Return an unsent put."""
    batch = wire.CommandBatch()
    batch.submissions.add().put.key = b"k"
    return CommandCall(Route(1, any_replica=False), batch, PUT, Outcome(), 5.0, 5.0)


def get() -> QueryCall:
    """Return an unsent get."""
    return QueryCall(Route(1, any_replica=False), wire.Query(), GET, Outcome(), 5.0, 5.0)


def test_command_sequence_number_cannot_change() -> None:
    call, session = put(), ClientSession(7, idle_ms=1000, window=10, now=0.0)
    call.encode_with(session)
    submission = wire.CommandBatch.FromString(call.encoded).submissions[0]
    assert (submission.session, submission.sequence, submission.put.key) == (7, 1, b"k")
    with pytest.raises(AssertionError, match="keeps its sequence"):
        call.encode_with(session)


def test_command_in_flight_cannot_leave_session() -> None:
    call = put()
    call.encode_with(ClientSession(7, idle_ms=1000, window=10, now=0.0))
    call.carriers = (Link("n1:1"),)
    with pytest.raises(AssertionError, match="keeps its session"):
        call.leave_session()
    call.carriers = ()
    call.leave_session()
    assert (call.session, call.sequence, call.encoded) == (None, 0, b"")


@pytest.mark.parametrize(
    ("carried", "uncertain", "reachable", "expected"),
    [
        (True, False, True, UnknownOutcome),
        (False, True, False, UnknownOutcome),
        (False, False, True, DeadlineExceeded),
        (False, False, False, Unavailable),
    ],
)
def test_write_deadline_error_depends_on_delivery_state(
    carried: bool, uncertain: bool, reachable: bool, expected: type[KvorumError]
) -> None:
    call = put()
    call.uncertain = uncertain
    call.carriers = (Link("n1:1"),) if carried else ()
    assert type(failure_at_deadline(call, "n1:1 connected", reachable)) is expected


def test_read_at_deadline_never_has_unknown_outcome() -> None:
    call = get()
    call.carriers = (Link("n1:1"),)
    assert type(failure_at_deadline(call, "n1:1 connected", True)) is DeadlineExceeded


def test_last_rejection_determines_deadline_error() -> None:
    call = get()
    call.rejection = wire.Error(code=wire.BUSY, message="too much to do")
    error = failure_at_deadline(call, "n1:1 connected", True)
    assert type(error) is Busy
    assert "too much to do" in str(error)


@pytest.mark.parametrize("decoder", [VALIDATED, PREPARED, DECIDED])
def test_deadline_error_of_a_commit_step_names_the_transaction(decoder: Decoder) -> None:
    call = QueryCall(Route(1, any_replica=False), wire.Query(), decoder, Outcome(), 5.0, 5.0)
    call.rejection = wire.Error(code=wire.DISK_FULL, message="storage quota exceeded")
    error = failure_at_deadline(call, "n1:1 connected", True)
    assert str(error).startswith("transaction was rejected until its deadline")


def test_reconnect_backoff_doubles_up_to_one_second() -> None:
    assert [retry_delay(attempts, 1.0) for attempts in range(9)] == [
        *(0.01, 0.02, 0.04, 0.08, 0.16, 0.32, 0.64),
        *(1.0, 1.0),
    ]
    assert retry_delay(5, 0.0) == 0.0


def test_broken_link_returns_in_flight_calls_in_order() -> None:
    link, calls = Link("n1:1"), [put(), put()]
    link.become_opening(0.0)
    link.become_ready(0.0)
    link.in_flight = dict(enumerate(calls))
    assert link.become_idle("connection reset", 1.0, 1.0) == calls
    assert link.state is LinkState.IDLE
    assert link.describe() == "n1:1 connection reset"
    assert not link.dialable(1.005)
    assert link.dialable(1.02)


def test_requeued_calls_are_prepended_in_order_once() -> None:
    route = Route(1, any_replica=False)
    first, second, third = put(), put(), put()
    route.commands.append(third)
    third.queued = True
    route.requeue([first, second])
    route.requeue([first, third])
    assert list(route.commands) == [first, second, third]
