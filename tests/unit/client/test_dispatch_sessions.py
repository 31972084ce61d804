"""Tests for the client's write sessions, which ensure that a retried write is applied once.

Each write has a sequence number in a session, and a session allows only a limited number of
unacknowledged writes. The server may reject a new session, and an unused session expires. A session
is *full* when the results that the server stores for it have reached their size limit. In every
case, a write's outcome is unknown only if one of its attempts may have been applied.

``test_dispatch.py`` covers how calls are routed to nodes.
"""

import pytest

from kvorum._core.call import CommandCall, Outcome
from kvorum._core.link import SILENCE_SECONDS
from kvorum._core.results import LEASE_REVOKE
from kvorum._errors import LeaseNotFound, LimitExceeded, RangeTooLarge, UnknownOutcome
from kvorum_proto import command_pb2 as wire
from kvorum_server.kv.commands.delete_pacing import TOO_LARGE
from tests.unit.client.dispatcher_setup import (
    GROUP,
    SESSION,
    Setup,
    done,
    error_of,
    error_result,
    submission_of,
)


def test_acknowledged_below_follows_oldest_pending_call() -> None:
    setup = Setup()
    setup.put("a")
    setup.put("b")
    first, second = setup.start()
    setup.answer(second, done())
    setup.put("c")
    (third,) = setup.flush()
    assert submission_of(third).acknowledged_below == 1, "the first call is still pending"
    setup.answer(first, done())
    setup.put("d")
    (fourth,) = setup.flush()
    assert submission_of(fourth).acknowledged_below == 3


def test_write_is_withdrawn_at_its_deadline_and_its_session_continues() -> None:
    setup = Setup()
    patient, impatient = setup.put("a"), setup.put("b", timeout=0.2)
    first, second = setup.start()
    setup.pass_time(0.3)
    assert isinstance(error_of(impatient), UnknownOutcome)
    assert setup.withdrawn == [(second.address, second.number)]
    setup.answer(second, error_result(wire.BUSY))
    setup.answer(first, done())
    assert patient.error is None
    setup.put("c")
    (third,) = setup.flush()
    assert (third.address, submission_of(third).acknowledged_below) == (first.address, 3)


def test_cancelled_write_is_withdrawn_only_while_it_awaits_a_response() -> None:
    setup = Setup()
    for key in "ab":
        setup.put(key)
    answered, waiting = setup.start()
    setup.put("unsent")
    calls = [call for call in setup.dispatcher.pending.calls if call.arm == "put"]
    setup.answer(answered, done())
    for call in calls:
        setup.dispatcher.give_up(call)
    setup.put("next")
    (request,) = setup.flush()
    assert submission_of(request).put.key == b"next"
    assert setup.withdrawn == [(waiting.address, waiting.number)]


def test_window_limits_writes_in_flight() -> None:
    setup = Setup()
    for number in range(5000):
        setup.put(str(number))
    requests = setup.start()
    assert len(requests) == 4096
    setup.answer(requests[1], done())
    assert setup.flush() == [], "the oldest call is still pending"
    setup.answer(requests[0], done())
    assert len(setup.flush()) == 2


def test_write_that_waits_for_the_window_does_not_block_the_write_that_holds_it() -> None:
    setup = Setup()
    for number in range(4096):
        setup.put(str(number))
    oldest, second, *_ = setup.start()
    setup.answer(oldest, error_result(wire.BUSY))
    setup.answer(second, error_result(wire.LOCKED))  # its retry needs a new sequence number
    setup.now += 0.1
    (retry,) = setup.pass_time(0.001)
    assert retry.message == oldest.message
    setup.answer(retry, done())
    (retry,) = setup.flush()
    assert (submission_of(retry).put.key, submission_of(retry).sequence) == (b"1", 4097)


def test_write_that_waits_for_a_session_does_not_block_its_opening() -> None:
    setup = Setup()
    setup.put("a")
    setup.put("b")
    first, second = setup.start()
    setup.answer(first, error_result(wire.SESSION_EXPIRED))
    (opening,) = setup.flush()
    setup.answer(opening, error_result(wire.BUSY))
    setup.now += 0.1
    setup.dispatcher.tick(setup.now)
    setup.answer(second, error_result(wire.SESSION_EXPIRED))
    (opening,) = setup.flush()
    setup.answer(opening, SESSION)
    assert {submission_of(request).put.key for request in setup.flush()} == {b"a", b"b"}


def test_abandoning_oldest_call_advances_window() -> None:
    setup = Setup()
    setup.put("a")
    setup.start()
    (call,) = list(setup.dispatcher.pending.calls)
    setup.dispatcher.give_up(call)
    setup.put("b")
    (request,) = setup.flush()
    assert submission_of(request).acknowledged_below == 2, "a late copy can no longer be applied"


def test_a_session_is_retired_at_half_its_idle_time() -> None:
    setup = Setup()
    setup.put()
    (request,) = setup.start()
    setup.answer(request, done())
    setup.now += 299
    setup.put()
    (request,) = setup.flush()
    assert request.command == "put"
    setup.answer(request, done())
    setup.now += 301
    setup.put()
    (request,) = setup.flush()
    assert request.command == "session_open"


def test_reading_does_not_keep_a_session_alive() -> None:
    setup = Setup()
    setup.put()
    (request,) = setup.start()
    setup.answer(request, done())
    for _ in range(4):
        setup.now += 100
        setup.get()
        (request,) = setup.flush()
        setup.answer(request, wire.Result(get=wire.GetResult()))
    setup.put()
    (request,) = setup.flush()
    assert request.command == "session_open"


def test_write_sent_once_is_retried_after_session_expiry() -> None:
    setup = Setup()
    outcomes = [setup.put("a"), setup.put("b")]
    first, second = setup.start()
    setup.answer(second, error_result(wire.BUSY))
    outcomes.append(setup.put("c"))
    setup.answer(first, error_result(wire.SESSION_EXPIRED))
    assert not any(outcome.done() for outcome in outcomes)
    requests = setup.flush() or setup.pass_time(0.05)
    assert [request.command for request in requests] == ["session_open"]
    setup.answer(requests[0], SESSION)
    again = [*setup.flush(), *setup.pass_time(0.05)]
    assert sorted(submission_of(request).put.key for request in again) == [b"a", b"b", b"c"]
    assert sorted(submission_of(request).sequence for request in again) == [1, 2, 3]


@pytest.mark.parametrize("code", [wire.SESSION_EXPIRED, wire.PERMISSION_DENIED])
def test_rejection_after_lost_response_has_unknown_outcome(code: wire.ErrorCode) -> None:
    setup = Setup()
    outcome = setup.put("a")
    (request,) = setup.start()
    setup.break_link(request.address)
    (copy,) = setup.flush() or setup.pass_time(0.1) or setup.connect()
    setup.answer(copy, error_result(code))
    assert isinstance(error_of(outcome), UnknownOutcome)


@pytest.mark.parametrize(
    ("rejection", "is_retried", "error"),
    [
        (TOO_LARGE, False, RangeTooLarge),
        (TOO_LARGE, True, UnknownOutcome),
        (wire.Error(code=wire.RANGE_TOO_LARGE), True, RangeTooLarge),
    ],
    ids=["full disk", "retry on a full disk", "stored result"],
)
def test_range_is_too_large_only_if_no_attempt_was_applied(rejection, is_retried, error):
    setup = Setup()
    outcome = setup.put("a")
    (request,) = setup.start()
    if is_retried:
        setup.break_link(request.address)
        (request,) = setup.flush() or setup.pass_time(0.1) or setup.connect()
    setup.answer(request, wire.Result(error=rejection))
    assert isinstance(error_of(outcome), error)


def test_full_session_with_other_copy_in_flight_has_unknown_outcome() -> None:
    """A write is sent twice, and the second attempt is rejected with LIMIT_EXCEEDED. The server
    does not remember the rejection, so it may still apply the first attempt.
    """
    setup = Setup()
    outcome, alone = setup.put("a"), setup.put("b")
    _, second = setup.start()
    setup.answer(second, error_result(wire.LIMIT_EXCEEDED))
    assert isinstance(error_of(alone), LimitExceeded), "this write has no other copy"
    setup.pass_time(SILENCE_SECONDS + 0.1)
    setup.open(setup.dialled.pop())
    (copy,) = setup.flush()
    setup.answer(copy, error_result(wire.LIMIT_EXCEEDED))
    assert isinstance(error_of(outcome), UnknownOutcome)


def test_write_rejected_by_full_session_is_retried_with_new_acknowledgement() -> None:
    setup = Setup()
    setup.put("a")
    outcome = setup.put("b")
    first, second = setup.start()
    setup.answer(first, done())
    error = wire.Error(code=wire.LIMIT_EXCEEDED, rule="session_bytes_max")
    setup.answer(second, wire.Result(error=error))
    (retry,) = setup.pass_time(0.1)
    assert (submission_of(retry).sequence, submission_of(retry).acknowledged_below) == (3, 3)
    setup.answer(retry, done())
    assert (outcome.done(), outcome.error) == (True, None)


def test_failed_session_open_fails_waiting_writes() -> None:
    setup = Setup()
    outcome = setup.put()
    (opening,) = setup.connect()
    setup.answer(opening, error_result(wire.LIMIT_EXCEEDED))
    assert isinstance(error_of(outcome), LimitExceeded)


def test_without_sessions_rejected_write_is_retried_and_lost_one_is_unknown() -> None:
    setup = Setup(sessions=False)
    outcome = setup.put()
    (request,) = setup.connect()
    assert submission_of(request).session == 0
    setup.answer(request, error_result(wire.NOT_LEADER))
    (again,) = setup.pass_time(0.1) or setup.connect()
    setup.break_link(again.address)
    assert isinstance(error_of(outcome), UnknownOutcome)


@pytest.mark.parametrize(("is_retried", "error"), [(False, LeaseNotFound), (True, UnknownOutcome)])
def test_revocation_reports_a_missing_lease_only_on_its_first_attempt(is_retried, error):
    setup = Setup()
    outcome = Outcome()
    batch = wire.CommandBatch()
    batch.submissions.add().lease_revoke.lease = 7
    route = setup.dispatcher.route(GROUP)
    call = CommandCall(route, batch, LEASE_REVOKE, outcome, setup.now + 5, 5)
    call.encode_alone(repeatable=True)
    setup.dispatcher.submit(call)
    (request,) = setup.connect()
    if is_retried:
        setup.break_link(request.address)
        (request,) = setup.connect()
    setup.answer(request, error_result(wire.LEASE_NOT_FOUND))
    assert type(error_of(outcome)) is error
