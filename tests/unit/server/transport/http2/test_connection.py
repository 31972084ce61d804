"""One HTTP/2 connection: keepalive, shutdown, floods, and clients that only resemble a flood."""

import h2.connection
import h2.events
import pytest

from kvorum_server.transport.http2.connection import PING_TICKS, SILENCE_TICKS_MAX, TICK_SECONDS
from kvorum_server.transport.http2.engine import HEADER_BYTES_MAX
from kvorum_server.transport.status import Status
from tests.kit import http2
from tests.kit.http2 import NO_ERROR, REFUSED_STREAM, WINDOW_MAX, frame, message, request_headers
from tests.unit.server.transport.http2.link import Link, Node

OK = Status.OK.value


def test_independent_http2_implementation_completes_a_call(node: Node) -> None:
    link, client = Link(node, WINDOW_MAX, WINDOW_MAX, 10), h2.connection.H2Connection()
    client.initiate_connection()
    client.send_headers(1, request_headers("/unary/echo"))
    client.send_data(1, message(b"hi"), end_stream=True)
    link.deliver(client.data_to_send())
    *_, data, trailers, end = client.receive_data(link.flush())
    assert isinstance(data, h2.events.DataReceived)
    assert isinstance(trailers, h2.events.TrailersReceived)
    assert isinstance(end, h2.events.StreamEnded)
    assert (data.data, trailers.headers) == (message(b"hi"), [(b"grpc-status", b"0")])


def test_silent_client_is_pinged_and_then_disconnected(node: Node, link: Link) -> None:
    link.answers_pings = False
    link.call("/unary/hold")
    link.exchange()
    node.wait(PING_TICKS * TICK_SECONDS)
    assert (len(link.pings), link.server.is_closed) == (1, False)
    node.wait((SILENCE_TICKS_MAX - PING_TICKS) * TICK_SECONDS)
    assert (link.server.is_broken, link.handlers[1].ends) == (True, ["cancelled"])


def test_client_that_answers_pings_stays_connected(node: Node, link: Link) -> None:
    node.wait(3 * SILENCE_TICKS_MAX * TICK_SECONDS)
    assert (len(link.pings), link.server.is_closed) == (3 * SILENCE_TICKS_MAX // PING_TICKS, False)


def test_ping_and_window_update_with_every_call_are_accepted(node: Node) -> None:
    link = node.connect(connection_window=0)
    for _ in range(1500):
        response = link.call("/unary/echo", b"x" * 95)
        link.ping()
        link.grant(0, 100)
        link.exchange()
        link.grant(response.stream_id, 100)  # the stream is already closed
        assert response.status == OK
    assert (link.ping_acks, link.goaways) == (1500, [])


def test_client_may_cancel_all_of_its_calls_together(node: Node) -> None:
    link = node.connect(streams=3000)
    responses = [link.call("/unary/hold") for _ in range(3000)]
    link.exchange()
    for response in responses:
        link.reset(response)
    after = link.call("/unary/echo")
    link.exchange()
    assert (after.status, link.goaways) == (OK, [])
    assert all(link.handlers[one.stream_id].ends == ["cancelled"] for one in responses)
    node.assert_idle()


def test_endless_resets_end_the_connection(node: Node) -> None:
    link = node.connect(streams=10)
    for _ in range(200):
        link.reset(link.call("/unary/hold"))
        link.exchange()
    assert link.server.is_closed
    assert len(link.handlers) < 100


def test_call_beyond_the_stream_limit_is_refused_before_it_starts(node: Node) -> None:
    link = Link(node, WINDOW_MAX, WINDOW_MAX, 2)
    responses = [link.call("/unary/hold") for _ in range(3)]  # sent before the limit is known
    link.exchange()
    assert [one.reset_code for one in responses] == [None, None, REFUSED_STREAM]
    assert list(link.handlers) == [1, 3]


@pytest.mark.parametrize(
    "flood",
    [
        frame(http2.PING, 0, 0, bytes(8)) * 5000,
        frame(http2.SETTINGS, 0, 0) * 5000,
        frame(http2.HEADERS, 0, 3, b"\x83") + frame(http2.CONTINUATION, 0, 3) * 100,
        frame(http2.DATA, 0, 0, b"x"),
    ],
    ids=["pings", "settings", "continuations", "data without a stream"],
)
def test_flood_or_protocol_error_ends_the_connection(link: Link, flood: bytes) -> None:
    link.call("/unary/hold")
    link.exchange()
    link.output += flood
    link.exchange()
    assert (link.server.is_closed, link.handlers[1].ends) == (True, ["cancelled"])


@pytest.mark.parametrize("more", [[("connection", "close")], [(":path", "")]])
def test_invalid_headers_fail_only_their_call(node: Node, link: Link, more: http2.Fields) -> None:
    invalid, valid = link.call("/unary/echo", b"a", more), link.call("/unary/echo", b"b")
    link.exchange()
    assert invalid.reset_code not in (None, NO_ERROR)
    assert (valid.messages, list(link.handlers)) == ([b"b"], [valid.stream_id])
    node.assert_idle()


@pytest.mark.parametrize("fields", [1, 3])
def test_undecodable_headers_end_the_connection(link: Link, fields: int) -> None:
    accepted = link.call("/unary/echo", b"", [("x-large", "x" * (HEADER_BYTES_MAX - 1000))])
    link.exchange()
    link.call(
        "/unary/echo",
        b"",
        [(f"x-{n}", "x" * (2 * HEADER_BYTES_MAX // fields)) for n in range(fields)],
    )
    link.exchange()
    assert (accepted.status, link.server.is_closed, list(link.handlers)) == (OK, True, [1])


def test_shutdown_serves_the_calls_that_cross_the_first_goaway(link: Link) -> None:
    link.server.begin_shutdown()
    crossing = link.call("/unary/hold")
    link.receive(link.flush())
    assert (link.goaways, link.server.is_drained) == ([(WINDOW_MAX, NO_ERROR)], False)
    link.exchange()
    assert (link.goaways[1:], link.server.is_drained) == ([(1, NO_ERROR)], False)
    link.call("/unary/echo")
    link.exchange()
    assert list(link.handlers) == [1], "a call after the last stream id is never started"
    link.handlers[1].call.respond(b"done")
    link.exchange()
    assert (crossing.messages, crossing.status) == ([b"done"], OK)
    assert (link.server.is_drained, link.server.is_closed) == (True, True)


def test_call_that_arrives_with_the_shutdown_ping_is_refused(link: Link) -> None:
    link.call("/unary/hold")
    link.exchange()
    link.server.begin_shutdown()
    link.receive(link.flush())
    late = link.call("/unary/echo")
    link.exchange()
    assert (late.reset_code, list(link.handlers)) == (REFUSED_STREAM, [1])


def test_call_that_arrives_before_the_final_goaway_is_written_does_not_run(link: Link) -> None:
    link.server.stop_accepting_calls()
    link.call("/unary/echo")
    link.exchange()
    assert (link.goaways[0], link.handlers) == ((0, NO_ERROR), {})


def test_bidirectional_stream_does_not_delay_shutdown(link: Link) -> None:
    link.start("/stream/echo")
    link.exchange()
    link.server.begin_shutdown()
    link.exchange()
    assert (link.server.is_drained, link.server.is_closed) == (True, False)
