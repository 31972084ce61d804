"""A connection gets its flow control window back, whatever happens to its calls."""

from collections.abc import Callable

import pytest

from kvorum_server.transport.http2.engine import (
    CONNECTION_WINDOW_BYTES,
    FRAME_BYTES_MAX,
    STREAM_WINDOW_BYTES,
)
from kvorum_server.transport.http2.messages import MESSAGE_BYTES_MAX, PREFIX
from kvorum_server.transport.status import Status
from tests.kit.http2 import DATA, END_STREAM, FRAME_BYTES, WINDOW_MAX, Response, frame, message
from tests.unit.server.transport.http2.link import KIB, MIB, Link, Node

PADDED = 0x8


def data_frame(link: Link, response: Response, payload: bytes, flags: int = 0) -> bytes:
    """Return a DATA frame, and subtract its size from the client's window."""
    assert link.send_window >= len(payload), "the connection has stalled"
    link.send_window -= len(payload)
    return frame(DATA, flags, response.stream_id, payload)


def end_call_within_frame(link: Link, payload: bytes, flags: int = 0) -> None:
    response = link.start("/unary/hold")
    data = data_frame(link, response, payload, flags)
    link.output += data[:-300]
    link.exchange()
    link.handlers[response.stream_id].call.finish(Status.PERMISSION_DENIED)
    link.exchange()
    link.output += data[-300:]


def rejected_within_frame(link: Link) -> None:
    end_call_within_frame(link, bytes(FRAME_BYTES_MAX))


def rejected_within_padded_frame(link: Link) -> None:
    end_call_within_frame(link, b"\xff" + bytes(FRAME_BYTES_MAX - 1), PADDED)


def too_large(link: Link) -> None:
    response = link.start("/unary/hold")
    link.send(response, PREFIX.pack(0, MESSAGE_BYTES_MAX + 1))
    data = data_frame(link, response, bytes(FRAME_BYTES_MAX))
    link.output += data[:-1]
    link.exchange()
    link.output += data[-1:]


def shorter_than_declared(link: Link) -> None:
    response = link.start("/plain/hold", [("content-length", str(FRAME_BYTES_MAX + 1))])
    link.output += data_frame(link, response, bytes(FRAME_BYTES_MAX), END_STREAM)


def longer_than_declared(link: Link) -> None:
    response = link.start("/plain/hold", [("content-length", str(FRAME_BYTES_MAX - 1))])
    link.output += data_frame(link, response, bytes(FRAME_BYTES_MAX), END_STREAM)


def cancelled_by_client(link: Link) -> None:
    response = link.start("/plain/hold")
    link.output += data_frame(link, response, b"\xff" + bytes(FRAME_BYTES_MAX - 1), PADDED)
    link.reset(response)


@pytest.mark.parametrize(
    "upload",
    [
        rejected_within_frame,
        rejected_within_padded_frame,
        too_large,
        shorter_than_declared,
        longer_than_declared,
        cancelled_by_client,
    ],
)
def test_failed_uploads_do_not_use_up_the_connection_window(
    node: Node, link: Link, upload: Callable[[Link], None]
) -> None:
    for _ in range(2 * CONNECTION_WINDOW_BYTES // FRAME_BYTES_MAX):
        upload(link)
        link.exchange()
    assert link.send_window >= CONNECTION_WINDOW_BYTES // 2
    response = link.call("/unary/echo", b"still served")
    link.exchange()
    assert response.messages == [b"still served"]
    node.assert_idle()


def test_paused_calls_leave_the_connection_window_to_other_calls(link: Link) -> None:
    for _ in range(CONNECTION_WINDOW_BYTES // STREAM_WINDOW_BYTES):
        response = link.start("/stream/hold")
        link.exchange()
        link.handlers[response.stream_id].call.pause_reading()
        link.send(response, bytes(STREAM_WINDOW_BYTES))
        link.exchange()
        assert (response.returned_window, response.is_over) == (0, False)
    assert link.send_window >= CONNECTION_WINDOW_BYTES // 2


def test_call_paused_before_the_settings_are_acknowledged_gets_no_window(node: Node) -> None:
    link = Link(node, WINDOW_MAX, WINDOW_MAX, streams=10)
    node.links.append(link)
    response = link.start("/stream/hold")
    link.deliver(link.take_output())
    link.handlers[1].call.pause_reading()
    link.exchange()
    link.send(response, bytes(STREAM_WINDOW_BYTES))
    link.exchange()
    assert (response.returned_window, response.is_over) == (0, False)


def test_slow_reader_buffers_at_most_one_stream_window(node: Node, link: Link) -> None:
    response = link.start("/stream/hold")
    link.exchange()
    handler, request = link.handlers[1], message(bytes(64 * KIB - 5))
    handler.received = lambda _: handler.call.pause_reading()
    sent_bytes = 0
    for _ in range(300):
        while sent_bytes + len(request) <= STREAM_WINDOW_BYTES + response.returned_window:
            link.send(response, request)
            sent_bytes += len(request)
        link.exchange()
        assert node.requests.used_bytes <= STREAM_WINDOW_BYTES + FRAME_BYTES
        handler.call.resume_reading()
        link.exchange()
    assert sent_bytes >= 16 * MIB
