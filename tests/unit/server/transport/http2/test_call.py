"""The gRPC protocol of one call: messages, statuses, compression, deadlines and cancellation."""

import gzip
import zlib
from urllib.parse import unquote

import pytest

from kvorum_server.transport.http2.budgets import INFLATED_BYTES_PER_TICK
from kvorum_server.transport.http2.connection import INCOMPLETE_SECONDS_MAX
from kvorum_server.transport.http2.engine import STREAM_WINDOW_BYTES
from kvorum_server.transport.http2.messages import MESSAGE_BYTES_MAX, PREFIX
from kvorum_server.transport.status import Status
from tests.kit.http2 import NO_ERROR, Response, message
from tests.unit.server.transport.http2.link import KIB, MIB, Link, Node

OK = Status.OK.value
MALFORMED = (Status.INTERNAL.value, "MALFORMED")
TOO_LARGE = (Status.RESOURCE_EXHAUSTED.value, "LIMIT_EXCEEDED")
TIMED_OUT = (Status.DEADLINE_EXCEEDED.value, "DEADLINE_EXCEEDED")


def post(link: Link, path: str, body: bytes, encoding: str = "") -> Response:
    response = link.start(path, [("grpc-encoding", encoding)])
    link.send(response, body, end=True)
    link.exchange()
    return response


@pytest.mark.parametrize("kind", ["unary", "open", "stream"])
@pytest.mark.parametrize("size", [0, 1, 100 * KIB])
def test_message_is_echoed_between_headers_and_trailers(
    node: Node, link: Link, kind: str, size: int
) -> None:
    response = post(link, f"/{kind}/echo", message(b"x" * size))
    assert response.header_blocks == [
        {":status": "200", "content-type": "application/grpc"},
        {"grpc-status": "0"},
    ]
    assert (response.messages, response.is_ended) == ([b"x" * size], True)
    node.assert_idle()


def test_messages_may_span_and_share_frames(link: Link) -> None:
    response, body = link.start("/stream/echo"), message(b"one") + message(b"") + message(b"three")
    for part in (body[:2], body[2:7], body[7:-1], body[-1:]):
        link.send(response, part)
        link.exchange()
    assert (response.messages, response.status) == ([b"one", b"", b"three"], None)


def test_request_trailers_end_the_request(link: Link) -> None:
    response = link.start("/unary/echo")
    link.send(response, message(b"hi"))
    link.headers(response.stream_id, [("x-checksum", "1")], end=True)
    link.exchange()
    assert (response.messages, response.status) == ([b"hi"], OK)


def test_open_call_is_answered_before_half_close_and_then_reset(node: Node, link: Link) -> None:
    response = link.start("/open/echo")
    link.send(response, message(b"hi"))
    link.exchange()
    assert (response.messages, response.status, response.reset_code) == ([b"hi"], OK, NO_ERROR)
    node.assert_idle()


@pytest.mark.parametrize("window", [0, 3, 7])
def test_open_call_is_not_reset_before_its_trailers_are_sent(node: Node, window: int) -> None:
    link = node.connect(window=window)
    response = link.start("/open/hold")
    link.send(response, message(b"hi"))
    link.exchange()
    link.handlers[1].call.send(b"hi")
    link.exchange()
    link.handlers[1].call.finish(Status.OK)
    node.wait(2)
    link.grant(1, 100)
    node.wait(2)
    assert (response.messages, response.status, response.reset_code) == ([b"hi"], OK, NO_ERROR)


@pytest.mark.parametrize("text", ["100% café\r\nx: y", " padded ", "é" * 5000, "\udc80"])
def test_error_is_trailers_only_with_a_percent_encoded_message(link: Link, text: str) -> None:
    response = post(link, "/unary/hold", message(b""))
    link.handlers[1].call.finish(Status.NOT_FOUND, text, [("kvorum-error", "KEY_NOT_FOUND")])
    link.exchange()
    (block,) = response.header_blocks
    assert (block[":status"], response.error) == ("200", (5, "KEY_NOT_FOUND"))
    assert block["grpc-message"].isascii()
    assert unquote(block["grpc-message"]) == text.strip()[:1000].replace("\udc80", "?")


def test_binary_metadata_is_accepted(link: Link) -> None:
    response = link.call("/unary/echo", b"hi", [("trace-bin", "AAEC/w"), ("other-bin", "AA==")])
    link.exchange()
    assert response.status == OK


@pytest.mark.parametrize("body", [b"", message(b"a") + message(b"b"), message(b"a") + b"\0"])
def test_unary_call_needs_exactly_one_message(link: Link, body: bytes) -> None:
    assert post(link, "/unary/echo", body).error == (Status.UNIMPLEMENTED.value, "MALFORMED")
    assert link.handlers[1].messages == []


@pytest.mark.parametrize("kind", ["unary", "open", "stream"])
@pytest.mark.parametrize(
    ("body", "error"),
    [
        (b"\0\0", MALFORMED),
        (message(b"abc")[:-1], MALFORMED),
        (b'{"key": "a"}', MALFORMED),
        (message(b"abc", compressed=True), MALFORMED),
        (PREFIX.pack(0, MESSAGE_BYTES_MAX + 1), TOO_LARGE),
    ],
)
def test_malformed_message_fails_only_its_call(
    node: Node, link: Link, kind: str, body: bytes, error: tuple[int, str]
) -> None:
    assert post(link, f"/{kind}/echo", body).error == error
    assert (link.handlers[1].messages, link.handlers[1].ends) == ([], ["cancelled"])
    assert post(link, "/unary/echo", message(b"")).status == OK
    node.assert_idle()


def test_error_after_a_delivered_message_does_not_claim_no_effect(link: Link) -> None:
    response = post(link, "/stream/echo", message(b"a") + b"\7garbage")
    assert (response.messages, response.error) == ([b"a"], (Status.INTERNAL.value, None))


# --- Compression ---


@pytest.mark.parametrize(
    ("encoding", "data"),
    [("gzip", gzip.compress(b"hi", mtime=0)), ("deflate", zlib.compress(b"hi"))],
)
def test_compressed_message_is_inflated_unless_corrupt(
    link: Link, encoding: str, data: bytes
) -> None:
    assert post(link, "/unary/echo", message(data, compressed=True), encoding).messages == [b"hi"]
    assert post(link, "/unary/echo", message(b"plain"), encoding).messages == [b"plain"]
    for corrupt in (data[:-1], data + b"x", b"x" + data, b""):
        body = message(corrupt, compressed=True)
        assert post(link, "/unary/echo", body, encoding).error == MALFORMED


def test_gzip_members_are_joined_up_to_a_limit(link: Link) -> None:
    def send(parts: list[bytes]) -> Response:
        data = b"".join(gzip.compress(part, compresslevel=0) for part in parts)
        return post(link, "/unary/echo", message(data, compressed=True), "gzip")

    parts = [b"a" * 20_000, b"", *[b"b"] * 254]
    assert send(parts).messages == [b"".join(parts)]
    assert send([*parts, b""]).error == MALFORMED


def test_unknown_compression_lists_the_supported_ones(link: Link) -> None:
    response = post(link, "/unary/echo", message(b"x", compressed=True), "snappy")
    assert response.status == Status.UNIMPLEMENTED.value
    assert response.headers["grpc-accept-encoding"] == "identity,deflate,gzip"


def test_inflation_is_limited_per_message_and_per_tick(node: Node, link: Link) -> None:
    def send(size: int) -> Response:
        body = message(zlib.compress(bytes(size), 1), compressed=True)
        return post(link, "/unary/hold", body, "deflate")

    for _ in range(INFLATED_BYTES_PER_TICK // MESSAGE_BYTES_MAX):
        assert send(MESSAGE_BYTES_MAX + 1).error == TOO_LARGE
    assert send(MIB).error == (Status.RESOURCE_EXHAUSTED.value, "BUSY")
    assert send(50 * KIB).status is None, "a small message is always accepted"
    node.wait(0.25)
    assert link.handlers[send(MIB).stream_id].messages == [bytes(MIB)]


def test_small_invalid_messages_do_not_use_up_the_inflation_allowance(link: Link) -> None:
    for encoding in ("", "snappy", "gzip") * 3:
        post(link, "/unary/hold", message(b"junk", compressed=True), encoding)
    body = message(zlib.compress(bytes(MIB), 1), compressed=True)
    assert post(link, "/unary/hold", body, "deflate").status is None


# --- Time and cancellation ---


@pytest.mark.parametrize("timeout", ["3S", "3000m", "3000000u", "3000000000n"])
def test_call_ends_at_its_deadline(node: Node, link: Link, timeout: str) -> None:
    response = link.call("/unary/hold", b"", [("grpc-timeout", timeout)])
    link.exchange()
    node.wait(2.75)
    assert not response.is_over
    node.wait(1.25)
    assert (response.status, link.handlers[1].ends) == (TIMED_OUT[0], ["cancelled"])


@pytest.mark.parametrize("timeout", ["5", "S", "-1S", "1.5S", "1s", "9" * 5000 + "S"], ids=len)
def test_malformed_timeout_is_rejected(link: Link, timeout: str) -> None:
    response = link.call("/unary/echo", b"", [("grpc-timeout", timeout)])
    link.exchange()
    assert response.error == MALFORMED


@pytest.mark.parametrize(
    ("kind", "body"), [("unary", b""), ("unary", message(b"a")), ("stream", b"\0\0")]
)
def test_incomplete_request_times_out(node: Node, link: Link, kind: str, body: bytes) -> None:
    response = link.start(f"/{kind}/echo")
    link.send(response, body)
    node.wait(INCOMPLETE_SECONDS_MAX - 1)
    assert not response.is_over
    node.wait(3)
    assert (response.error, response.reset_code) == (TIMED_OUT, NO_ERROR)
    node.assert_idle()


def test_idle_calls_with_complete_messages_stay_open(node: Node, link: Link) -> None:
    watch, session = link.call("/unary/hold"), link.start("/stream/echo")
    link.send(session, message(b"hi"))
    node.wait(120)
    assert not any((watch.is_over, session.is_over, link.server.is_closed))
    node.assert_idle()


def test_time_spent_paused_does_not_count_as_a_slow_request(node: Node, link: Link) -> None:
    response = link.start("/stream/echo")
    link.exchange()
    link.handlers[1].call.pause_reading()
    link.send(response, message(b"hi")[:-1])
    node.wait(INCOMPLETE_SECONDS_MAX + 5)
    link.handlers[1].call.resume_reading()
    node.wait(2)
    assert not response.is_over


def test_reset_cancels_the_handler_and_discards_its_response(node: Node, link: Link) -> None:
    response = link.call("/unary/hold")
    link.reset(response)
    link.exchange()
    link.handlers[1].call.respond(b"late")
    link.exchange()
    assert (link.handlers[1].ends, response.header_blocks) == (["cancelled"], [])
    node.assert_idle()


def test_window_is_returned_only_when_messages_are_consumed(node: Node, link: Link) -> None:
    response = link.start("/stream/hold")
    link.exchange()
    handler = link.handlers[1]
    handler.call.pause_reading()
    link.send(response, message(bytes(STREAM_WINDOW_BYTES // 4 - 5)) * 4)
    link.exchange()
    assert (response.returned_window, handler.messages) == (0, [])
    assert node.requests.used_bytes >= STREAM_WINDOW_BYTES
    handler.call.resume_reading()
    link.exchange()
    assert (response.returned_window, len(handler.messages)) == (STREAM_WINDOW_BYTES, 4)
    node.assert_idle()


@pytest.mark.parametrize("by_client", [True, False])
def test_unread_messages_of_ended_calls_return_the_connection_window(
    link: Link, by_client: bool
) -> None:
    for _ in range(6):
        response = link.start("/stream/hold")
        link.exchange()
        call = link.handlers[response.stream_id].call
        call.pause_reading()
        assert link.send_window >= STREAM_WINDOW_BYTES
        link.send(response, bytes(STREAM_WINDOW_BYTES))
        link.exchange()
        if by_client:
            link.reset(response)
        else:
            call.finish(Status.ABORTED)
        link.exchange()
