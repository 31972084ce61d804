"""Tests for call routing, retries and errors, with simulated nodes, network and clock.

``test_dispatch_sessions.py`` covers the sessions that writes belong to.
"""

import pytest

from kvorum._core.call import Outcome, QueryCall
from kvorum._core.dispatch import (
    Dispatcher,
    ProtocolViolation,
)
from kvorum._core.frames import PING_GROUP
from kvorum._core.link import DEAD_STREAM_SECONDS, PING_SECONDS
from kvorum._core.pending import PENDING_CALLS_MAX
from kvorum._core.results import GET
from kvorum._errors import (
    Busy,
    ClientClosed,
    DeadlineExceeded,
    DiskFull,
    KvorumError,
    LimitExceeded,
    OutOfBounds,
    Unauthenticated,
    Unavailable,
    UnknownOutcome,
    WrongCluster,
)
from kvorum._operations import REQUEST_BYTES_MAX
from kvorum._types import PutResult
from kvorum_proto import command_pb2 as wire
from kvorum_proto.kv_pb2 import Replies, ServerFrame
from tests.unit.client.dispatcher_setup import (
    GROUP,
    NODES,
    SESSION,
    Request,
    Setup,
    done,
    error_of,
    error_result,
    submission_of,
)


def test_first_put_opens_stream_and_session_before_sending() -> None:
    setup = Setup()
    outcome = setup.put()
    assert setup.flush() == []
    assert setup.dialled == ["n1:1"]
    setup.open("n1:1")
    (opening,) = setup.flush()
    assert opening.command == "session_open"
    setup.answer(opening, SESSION)
    (request,) = setup.flush()
    submission = submission_of(request)
    assert (submission.session, submission.sequence, submission.acknowledged_below) == (77, 1, 1)
    setup.answer(request, done(9))
    assert outcome.result == PutResult(9)
    assert setup.dispatcher.wake_at() is None, "an idle client needs no timer"


def test_calls_share_frame_and_reads_do_not_wait_for_session() -> None:
    setup = Setup()
    setup.put("a")
    setup.put("b")
    setup.get("c")
    first = setup.connect()
    assert [request.command for request in first] == ["session_open", "get"]
    setup.answer(first[0], SESSION)
    frames = list(setup.dispatcher.flush(setup.now))
    assert len(frames) == 1


def test_leader_hint_is_followed_immediately() -> None:
    setup = Setup(leader="n2:1")
    outcome = setup.put()
    (request,) = setup.start()
    assert request.address == "n2:1"
    setup.answer(request, error_result(wire.NOT_LEADER, leader="n3:1"))
    setup.flush()
    setup.open("n3:1")
    (again,) = setup.flush()
    assert again.address == "n3:1"
    assert again.message == request.message, "same session, same sequence, same bytes"
    setup.answer(again, done())
    assert outcome.result == PutResult(2)


def test_redirect_loop_is_bounded() -> None:
    setup = Setup()
    setup.get()
    (request,) = setup.connect()
    hops = 0
    while True:
        other = "n2:1" if request.address == "n1:1" else "n1:1"
        setup.answer(request, error_result(wire.NOT_LEADER, leader=other))
        sent = setup.flush()
        if setup.dialled:
            setup.open(setup.dialled.pop())
            sent = setup.flush()
        if not sent:
            break
        (request,) = sent
        hops += 1
    assert hops == 3, "then the route searches, with pauses between attempts"


def test_one_call_probes_for_new_leader_after_failure() -> None:
    setup = Setup()
    outcomes = [setup.put(str(number)) for number in range(100)]
    assert len(setup.start()) == 100
    setup.leader = ""
    setup.break_link("n1:1")
    setup.flush()
    setup.open("n2:1")
    (probe,) = setup.flush()
    setup.answer(probe, error_result(wire.NOT_LEADER))
    assert setup.flush() == [], "no immediate retry"
    assert setup.pass_time(0.020) == []
    setup.open("n3:1")
    (probe,) = setup.flush()
    setup.answer(probe, done())
    rest = setup.flush()
    assert {request.address for request in rest} == {"n3:1"}
    for request in rest:
        setup.answer(request, done())
    assert all(outcome.result == PutResult(2) for outcome in outcomes)
    sequences = [submission_of(request).sequence for request in (probe, *rest)]
    assert sequences == list(range(1, 101)), "retried in the original order"


def test_write_to_silent_leader_fails_over_after_half_a_second() -> None:
    setup = Setup()
    outcome = setup.put()
    (request,) = setup.start()
    assert setup.pass_time(0.45) == []
    setup.pass_time(0.15)
    assert setup.dialled == ["n2:1"]
    setup.open("n2:1")
    (copy,) = setup.flush()
    assert copy.message == request.message
    setup.answer(copy, done(5))
    setup.answer(request, done(5))
    assert outcome.result == PutResult(5), "the late response is ignored"


def test_read_from_silent_node_fails_over() -> None:
    setup = Setup()
    outcome = setup.get()
    setup.connect()
    setup.pass_time(0.6)
    setup.open("n2:1")
    (copy,) = setup.flush()
    setup.answer(copy, wire.Result(get=wire.GetResult()))
    assert outcome.done()
    assert outcome.result is None


def test_slow_call_on_responsive_leader_does_not_fail_over() -> None:
    setup = Setup()
    setup.get("slow")
    setup.connect()
    for _ in range(4):
        quick = setup.get("quick")
        (request,) = setup.flush()
        assert request.address == "n1:1"
        setup.answer(request, wire.Result(get=wire.GetResult()))
        assert quick.done()
        assert setup.pass_time(0.5) == []
    assert setup.dialled == []


def test_long_query_is_not_resent_while_its_node_sends_empty_replies() -> None:
    setup = Setup()
    outcome = setup.get(timeout=20.0)
    (request,) = setup.connect()
    link = setup.links[request.address]
    for _ in range(50):
        frame = ServerFrame(replies=[Replies(group=GROUP)])
        setup.dispatcher.received(link, frame, setup.now)
        assert setup.pass_time(0.1) == []
    assert (setup.dialled, link.unwanted) == ([], False)
    setup.answer(request, wire.Result(get=wire.GetResult()))
    assert outcome.done()


def test_silent_stream_with_pending_calls_is_abandoned() -> None:
    setup = Setup()
    outcome = setup.get(timeout=20.0)
    (request,) = setup.connect()
    setup.pass_time(DEAD_STREAM_SECONDS - 0.5)
    link = setup.links[request.address]
    assert not link.unwanted
    setup.pass_time(1.0)
    assert link.unwanted, "the pump closes unwanted streams"
    setup.break_link(request.address, "the client gave up the stream")
    for address in setup.dialled:
        setup.open(address)
    again = setup.pass_time(1.0)
    setup.answer(again[0], wire.Result(get=wire.GetResult()))
    assert outcome.done()


def test_silent_stream_stays_open_and_suspect_while_its_node_responds_to_pings() -> None:
    setup = Setup()
    outcome = setup.get(timeout=20.0)
    (request,) = setup.connect()
    link = setup.links[request.address]
    for _ in range(5):
        (ping,) = setup.pass_time(PING_SECONDS + 0.3)
        assert ping.address == request.address
        replies = Replies(group=PING_GROUP, ids=[0], results=[error_result(wire.WRONG_GROUP)])
        setup.dispatcher.received(link, ServerFrame(replies=[replies]), setup.now)
        assert (link.suspect, link.unwanted) == (True, False)
    setup.answer(request, wire.Result(get=wire.GetResult()))
    assert outcome.done()


def test_stream_with_pending_non_retryable_write_is_kept() -> None:
    setup = Setup(sessions=False)
    outcome = setup.put(timeout=20.0)
    (request,) = setup.connect()
    setup.pass_time(2 * DEAD_STREAM_SECONDS)
    assert not setup.links[request.address].unwanted
    setup.answer(request, done())
    assert outcome.result == PutResult(2)


def test_busy_is_retried_after_requested_delay() -> None:
    setup = Setup()
    outcome = setup.put()
    (request,) = setup.start()
    setup.answer(request, error_result(wire.BUSY, retry_after_ms=200))
    assert setup.pass_time(0.2) == []
    (again,) = setup.pass_time(0.2)
    assert again.message == request.message
    setup.answer(again, done())
    assert outcome.result == PutResult(2)


@pytest.mark.parametrize(
    ("code", "error"),
    [
        (wire.BUSY, Busy),
        (wire.DISK_FULL, DiskFull),
        (wire.NOT_LEADER, Unavailable),
        (wire.WRONG_GROUP, Unavailable),
    ],
)
def test_call_rejected_until_deadline_raises_matching_error(
    code: wire.ErrorCode, error: type[KvorumError]
) -> None:
    setup = Setup()
    outcome = setup.put(timeout=0.5)
    (request,) = setup.start()
    requests = [request]
    while not outcome.done():
        for request in requests:
            setup.answer(request, error_result(code))
        requests = setup.pass_time(0.05)
    assert type(error_of(outcome)) is error
    assert "0.5 s" in str(error_of(outcome))


def test_write_without_response_has_unknown_outcome() -> None:
    setup = Setup()
    outcome = setup.put(timeout=0.5)
    setup.start()
    setup.pass_time(0.6)
    assert isinstance(error_of(outcome), UnknownOutcome)


def test_uncertain_write_stays_unknown_after_rejection() -> None:
    setup = Setup()
    outcome = setup.put(timeout=0.5)
    (request,) = setup.start()
    setup.answer(request, error_result(wire.UNCERTAIN))
    setup.flush()
    for request in setup.pass_time(0.1):
        setup.answer(request, error_result(wire.BUSY))
    setup.pass_time(0.6)
    assert isinstance(error_of(outcome), UnknownOutcome)


def test_read_without_response_exceeds_deadline() -> None:
    setup = Setup()
    outcome = setup.get(timeout=0.5)
    setup.connect()
    setup.pass_time(0.6)
    assert isinstance(error_of(outcome), DeadlineExceeded)
    assert isinstance(error_of(outcome), TimeoutError)


def test_unavailable_error_lists_endpoints_and_reason() -> None:
    setup = Setup()
    outcome = setup.put(timeout=0.5)
    setup.flush()
    while not outcome.done():
        for address in setup.dialled:
            setup.break_link(address, "connection refused")
        setup.dialled.clear()
        setup.pass_time(0.02)
    message = str(error_of(outcome))
    assert type(error_of(outcome)) is Unavailable
    assert "n1:1, n2:1, n3:1 connection refused" in message
    assert "\n" not in message


def test_reconnects_to_unreachable_cluster_back_off() -> None:
    setup = Setup()
    setup.put(timeout=20)
    attempts = 0
    setup.flush()
    for _ in range(1000):
        attempts += len(setup.dialled)
        for address in setup.dialled:
            setup.break_link(address)
        setup.dialled.clear()
        setup.pass_time(0.01)
    assert 30 < attempts < 100, "three endpoints, each backing off to a one-second limit"


def test_one_frame_carries_replies_for_several_routes() -> None:
    setup = Setup()
    fresh, stale = setup.get(), setup.get(stale=True)
    requests = setup.connect()
    assert len(requests) == 2
    replies = Replies(
        group=1,
        ids=[request.number for request in requests],
        results=[error_result(wire.NOT_LEADER), wire.Result(get=wire.GetResult())],
    )
    link = setup.links[requests[0].address]
    setup.dispatcher.received(link, ServerFrame(replies=[replies]), setup.now)
    assert stale.done()
    assert not fresh.done()
    assert link.address == "n1:1"
    assert setup.dispatcher.leader_of(1) == "n1:1", "the leader from the hello is still known"
    assert setup.dispatcher.route(1).target is None


def test_new_calls_fail_immediately_after_wrong_cluster() -> None:
    setup = Setup()
    setup.dispatcher.cluster_id = b"mine"
    setup.put()
    setup.flush()
    for _ in range(3):
        setup.open(setup.dialled.pop(), cluster=b"other")
        setup.pass_time(0.05)
    with pytest.raises(WrongCluster, match="check the endpoints"):
        setup.put()


def test_non_retryable_error_fails_call() -> None:
    setup = Setup()
    outcome = setup.increment()
    (request,) = setup.start()
    setup.answer(request, error_result(wire.OUT_OF_BOUNDS))
    assert isinstance(error_of(outcome), OutOfBounds)
    assert setup.dispatcher.wake_at() is None


def test_oversized_write_is_rejected_before_sending() -> None:
    setup = Setup()
    setup.put("first")
    (request,) = setup.start()
    outcome = setup.put("k" * (REQUEST_BYTES_MAX + 1))
    after = setup.put("after")
    (sent,) = setup.flush()
    assert isinstance(error_of(outcome), LimitExceeded)
    assert submission_of(sent).put.key == b"after"
    setup.answer(request, done())
    setup.answer(sent, done())
    assert after.done()


def test_oversized_query_is_rejected_before_connecting() -> None:
    setup = Setup()
    outcome = setup.get("k" * (REQUEST_BYTES_MAX + 1))
    assert isinstance(error_of(outcome), LimitExceeded)
    assert setup.dispatcher.wake_at() is None


def test_too_stale_read_is_retried_on_other_replica() -> None:
    setup = Setup()
    outcome = setup.get(stale=True)
    (request,) = setup.connect()
    setup.answer(request, error_result(wire.TOO_STALE))
    setup.pass_time(0.05)
    setup.open(setup.dialled.pop())
    (again,) = setup.flush()
    assert again.address != request.address
    setup.answer(again, wire.Result(get=wire.GetResult()))
    assert outcome.done()


def test_stale_read_reaches_the_replica_behind_a_dead_one() -> None:
    setup = Setup()
    setup.get(stale=True, timeout=60)
    (request,) = setup.connect()
    setup.answer(request, error_result(wire.TOO_STALE))
    setup.flush()
    setup.pass_time(0.05)
    assert setup.dialled == ["n2:1"]
    setup.break_link(setup.dialled.pop())
    (request,) = setup.flush()
    assert request.address == "n1:1"
    setup.now += 5  # n2 may be dialled again
    setup.answer(request, error_result(wire.TOO_STALE))
    setup.pass_time(0.05)
    assert setup.dialled == ["n3:1"]


@pytest.mark.parametrize("stale", [False, True], ids=["a leader", "any replica"])
def test_call_fails_over_only_after_repeated_busy_errors(
    stale: bool,
) -> None:
    """A node with a stuck disk stays busy because its backlog never drains."""
    setup = Setup()
    outcome = setup.get(stale=stale)
    requests = setup.connect()
    busy, refused = requests[0].address, 0
    while all(request.address == busy for request in requests):
        for request in requests:
            setup.answer(request, error_result(wire.BUSY, retry_after_ms=100))
            refused += 1
        requests = setup.pass_time(0.1)
        for address in setup.dialled:
            setup.open(address)
        setup.dialled.clear()
        assert not outcome.done(), "no other node was tried"
    assert refused > 1
    setup.answer(requests[-1], wire.Result(get=wire.GetResult()))
    assert outcome.done()


def test_wrong_cluster_is_raised_when_no_endpoint_matches() -> None:
    setup = Setup()
    setup.dispatcher.cluster_id = b"mine"
    outcome = setup.put()
    setup.flush()
    for _ in range(3):
        assert "not 6d696e65" in setup.open(setup.dialled.pop(), cluster=b"other")
        setup.pass_time(0.05)
    assert isinstance(error_of(outcome), WrongCluster)


def test_node_without_cluster_is_retried_later() -> None:
    setup = Setup()
    setup.dispatcher.cluster_id = b"c"
    setup.put()
    setup.flush()
    address = setup.dialled.pop()
    reason = setup.open(address, cluster=b"")
    assert reason == "is not part of a complete cluster yet"
    setup.dispatcher.broken(setup.links[address], reason, setup.now)
    assert setup.links[address].dialable(setup.now + 1), "it may have joined by then"


def test_close_reports_unknown_outcome_only_for_sent_writes() -> None:
    setup = Setup()
    sent = setup.put("a")
    setup.start()
    unsent = setup.put("b")
    read = setup.get("c")
    setup.dispatcher.abandon(ClientClosed("closed"))
    assert isinstance(error_of(sent), UnknownOutcome)
    assert isinstance(error_of(unsent), ClientClosed)
    assert isinstance(error_of(read), ClientClosed)


def test_rejected_credentials_report_unknown_outcome_only_for_sent_writes() -> None:
    setup = Setup()
    sent = setup.put("a")
    (request,) = setup.start()
    unsent = setup.put("b")
    read = setup.get("c")
    setup.break_link(request.address, "the password has changed")
    setup.dispatcher.unauthenticated("wrong password")
    assert isinstance(error_of(sent), UnknownOutcome)
    assert isinstance(error_of(unsent), Unauthenticated)
    assert isinstance(error_of(read), Unauthenticated)


@pytest.mark.interpreted
def test_calls_expiring_together_fail_in_submission_order() -> None:
    notified: list[int] = []

    class Caller(Outcome):
        def __init__(self, number: int) -> None:
            super().__init__()
            self.number = number

        def set_exception(self, exception: KvorumError, /) -> None:
            notified.append(self.number)
            super().set_exception(exception)

    setup = Setup()
    route = setup.dispatcher.route(GROUP)
    for number in range(100):
        call = QueryCall(route, wire.Query(), GET, Caller(number), setup.now + 1.0, 1.0)
        setup.dispatcher.submit(call)
    setup.pass_time(2.0)
    assert notified == list(range(100))


def test_process_stall_does_not_count_toward_timeout() -> None:
    setup = Setup()
    before = setup.get(timeout=5.0)
    since = setup.now
    setup.now += 60.0
    late = setup.get(timeout=5.0)
    setup.dispatcher.stalled(since, setup.now)
    setup.pass_time(4.9)
    assert not before.done()
    assert not late.done()
    setup.pass_time(0.2)
    assert isinstance(error_of(before), Unavailable)
    assert isinstance(error_of(late), Unavailable)


def test_pending_calls_are_bounded() -> None:
    setup = Setup()
    for _ in range(PENDING_CALLS_MAX):
        setup.get()
    with pytest.raises(Busy, match="pending"):
        setup.get()


@pytest.mark.parametrize(
    "result", [wire.Result(get=wire.GetResult()), wire.Result()], ids=["another arm", "no arm"]
)
def test_mismatched_result_type_is_protocol_violation(result: wire.Result) -> None:
    setup = Setup()
    setup.put()
    (request,) = setup.start()
    with pytest.raises(ProtocolViolation):
        setup.answer(request, result)


def test_reply_with_unknown_id_is_protocol_violation() -> None:
    setup = Setup()
    setup.put()
    (request,) = setup.start()
    with pytest.raises(ProtocolViolation):
        setup.answer(Request(request.address, 999, request.message), done())


def test_address_reaching_other_member_is_redialed() -> None:
    """Otherwise the intended member would be unreachable while the other one runs."""
    setup = Setup(leader="n1:1")
    setup.dispatcher = Dispatcher(["n1:1"], jitter=lambda: 0.5)
    outcome = setup.put()
    setup.flush()
    link = setup.links["n1:1"]
    reason = setup.dispatcher.opened(link, setup.hello(address="n2:1"), setup.now)
    assert setup.dispatcher.addresses() == NODES, "the hello listed all members"
    assert reason
    setup.break_link("n1:1", reason)
    setup.dialled.clear()
    setup.pass_time(2.0)
    assert "n1:1" in setup.dialled
    assert setup.dispatcher.opened(link, setup.hello(address="n1:1"), setup.now) is None
    assert outcome.error is None
