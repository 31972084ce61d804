"""Tests that calls blocked by a transaction's lock are retried and applied once."""

from kvorum._core.call import CommandCall, Outcome
from kvorum._core.link import SILENCE_SECONDS
from kvorum._core.results import PREPARED
from kvorum._core.route import LOG_TIME_SECONDS
from kvorum._errors import Locked
from kvorum._types import PutResult
from kvorum_proto import command_pb2 as wire
from kvorum_proto.kv_pb2 import Replies, ServerFrame
from tests.unit.client.dispatcher_setup import (
    GROUP,
    Setup,
    done,
    error_of,
    error_result,
    submission_of,
)


def test_locked_put_is_retried_with_new_sequence() -> None:
    setup = Setup()
    outcome = setup.put()
    (first,) = setup.start()
    setup.answer(first, error_result(wire.LOCKED))
    assert setup.flush() == [], "no immediate retry"
    (second,) = setup.pass_time(0.011)
    assert submission_of(second).sequence == submission_of(first).sequence + 1
    assert submission_of(second).acknowledged_below == submission_of(second).sequence
    setup.answer(second, done(7))
    assert outcome.result == PutResult(7)


def test_call_locked_until_deadline_raises_locked() -> None:
    setup = Setup()
    put = setup.put(timeout=0.2)
    requests = setup.start()
    get = setup.get(timeout=0.2)
    requests += setup.flush()
    for _ in range(100):
        for request in requests:
            setup.answer(request, error_result(wire.LOCKED))
        requests = setup.pass_time(0.01)
    assert isinstance(error_of(put), Locked)
    assert isinstance(error_of(get), Locked)
    assert setup.dispatcher.wake_at() is None


def test_retried_query_carries_time_of_first_attempt() -> None:
    """The query then waits only for the locks that existed at its first attempt."""
    setup = Setup()
    outcome = setup.get()
    (request,) = setup.connect()
    asked_at = []
    for log_time in (700, 710, 720):
        refused = error_result(wire.LOCKED)
        refused.error.log_time = log_time
        setup.answer(request, refused)
        (request,) = setup.pass_time(0.1)[:1]
        assert isinstance(request.message, wire.Query)
        asked_at.append(request.message.asked_at)
    assert asked_at == [700, 700, 700]
    setup.answer(request, wire.Result(get=wire.GetResult()))
    assert outcome.done()


def test_late_response_to_earlier_copy_is_ignored() -> None:
    """The leader was silent, so the put was also sent to another node."""
    setup = Setup()
    outcome = setup.put()
    (silent,) = setup.start()
    setup.pass_time(SILENCE_SECONDS * 2)
    for address in setup.dialled:
        setup.open(address)
    (copy,) = setup.flush()
    assert copy.address != silent.address
    assert submission_of(copy).sequence == submission_of(silent).sequence
    setup.answer(copy, error_result(wire.LOCKED))
    (again,) = setup.pass_time(0.011)
    setup.answer(silent, error_result(wire.LOCKED))
    assert setup.pass_time(0.1) == [], "the newer command is already in flight"
    setup.answer(again, done(7))
    assert outcome.result == PutResult(7)


def test_locked_prepare_fails_immediately() -> None:
    setup = Setup()
    outcome, batch = Outcome(), wire.CommandBatch()
    batch.submissions.add().prepare.SetInParent()
    route = setup.dispatcher.route(GROUP)
    setup.dispatcher.submit(CommandCall(route, batch, PREPARED, outcome, setup.now + 5, 5))
    (request,) = setup.start()
    setup.answer(request, error_result(wire.LOCKED))
    assert isinstance(error_of(outcome), Locked)


def test_log_time_is_extrapolated_for_limited_time() -> None:
    setup = Setup()
    route = setup.dispatcher.route(GROUP)
    assert route.log_time_at(setup.now) is None
    setup.put()
    (request,) = setup.start()
    replies = Replies(group=GROUP, ids=[request.number], results=[done()], log_time=70_000)
    link = setup.links[request.address]
    setup.dispatcher.received(link, ServerFrame(replies=[replies]), setup.now)
    assert route.log_time_at(setup.now + 1.5) == 71_500
    assert route.log_time_at(setup.now + LOG_TIME_SECONDS) is None
    setup.break_link(request.address)
    assert route.log_time_at(setup.now) is None, "the next leader may be behind"
