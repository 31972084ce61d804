"""The budgets for incomplete requests and unsent replies, per connection and per node."""

import pytest

from kvorum_server.transport.http2.budgets import SLOW_REQUEST_SECONDS
from kvorum_server.transport.http2.call import CALL_BYTES
from kvorum_server.transport.http2.outbox import STREAM_BYTES_MAX
from kvorum_server.transport.status import Status
from tests.kit.http2 import ENHANCE_YOUR_CALM, WINDOW_MAX, Response, message
from tests.unit.server.transport.http2.link import KIB, MIB, Link, Node

BUDGET_BYTES = MIB
OK = Status.OK.value
BUSY = (Status.RESOURCE_EXHAUSTED.value, "BUSY")


def upload_all_but_one_byte(link: Link, size: int) -> Response:
    response = link.start("/unary/echo")
    link.send(response, message(bytes(size))[:-1])
    link.exchange()
    return response


def download(link: Link, size: int, count: int = 1) -> Response:
    response = link.call("/unary/download", b"%d %d" % (size, count))
    link.exchange()
    return response


def test_connection_may_use_half_of_the_request_budget(node: Node, link: Link) -> None:
    responses = [upload_all_but_one_byte(link, 200 * KIB) for _ in range(3)]
    assert [one.error for one in responses] == [(None, None), (None, None), BUSY]
    assert not upload_all_but_one_byte(node.connect(), 400 * KIB).is_over


def test_streams_without_data_count_against_the_request_budget(node: Node, link: Link) -> None:
    responses = [link.start("/unary/echo") for _ in range(600)]
    link.exchange()
    assert sum(not one.is_over for one in responses) == BUDGET_BYTES // 2 // CALL_BYTES
    assert node.requests.used_bytes == BUDGET_BYTES // 2


def test_full_request_budget_rejects_new_requests_until_others_are_slow(node: Node) -> None:
    first, second, third = (upload_all_but_one_byte(node.connect(), 400 * KIB) for _ in range(3))
    assert (first.is_over, second.is_over, third.error) == (False, False, BUSY)
    node.wait(SLOW_REQUEST_SECONDS)
    link = node.connect()
    later = upload_all_but_one_byte(link, 400 * KIB)
    link.send(later, b"\0", end=True)
    node.wait(0.25)
    assert (first.error, second.is_over, later.status) == (BUSY, False, OK)


def test_stream_that_is_not_read_holds_little_and_does_not_block_others(node: Node) -> None:
    link = node.connect(window=0)
    unread, other = download(link, 10 * KIB, 50), download(link, 10 * KIB, 50)
    link.grant(other.stream_id, MIB)
    node.wait(10)
    assert (len(other.messages), other.status) == (50, OK)
    assert STREAM_BYTES_MAX < node.replies.unsent_bytes < STREAM_BYTES_MAX + 11 * KIB
    link.set_window(MIB)
    link.exchange()
    assert (len(unread.messages), unread.status) == (50, OK)
    node.assert_idle()


def test_stalled_streams_do_not_count_against_their_connection(node: Node) -> None:
    link = node.connect(window=0)
    unread, other = download(link, 600 * KIB), download(link, 100 * KIB)
    link.grant(other.stream_id, MIB)
    node.wait(3)
    assert (unread.is_over, other.status) == (False, OK)


def test_stalled_streams_are_reset_when_the_budget_is_full(node: Node) -> None:
    stalled = [download(node.connect(window=0), 450 * KIB) for _ in range(3)]
    link = node.connect()
    small, large = download(link, 100), download(link, 400 * KIB)
    assert (small.status, large.status) == (OK, None)
    node.wait(4)
    assert not any(one.is_over for one in stalled), "a client may pause for a few seconds"
    node.wait(4)
    assert large.status == OK
    assert ENHANCE_YOUR_CALM in [one.reset_code for one in stalled]
    assert not any(one.server.is_closed for one in node.links)


def test_client_without_a_backlog_is_served_from_the_reserve(node: Node) -> None:
    for _ in range(3):
        download(node.connect(window=0), 350 * KIB)
    assert node.replies.is_full
    assert download(node.connect(), 200 * KIB).status == OK


def test_client_that_lost_unread_replies_does_not_refill_the_reserve(node: Node) -> None:
    for link in [node.connect(window=0) for _ in range(8)]:
        for _ in range(50):
            download(link, 200 * KIB)
    large = download(node.connect(), 400 * KIB)
    node.wait(40)
    assert large.status == OK


def test_connection_with_a_closed_window_is_dropped_when_the_budget_is_full(node: Node) -> None:
    for _ in range(3):
        download(node.connect(connection_window=0), 500 * KIB)
    large = download(node.connect(), 400 * KIB)
    node.wait(10)
    assert large.status == OK
    assert any(one.server.is_broken for one in node.links)


@pytest.mark.parametrize("stream_id", [0, 1])
def test_clients_that_read_a_trickle_cannot_keep_the_budget(node: Node, stream_id: int) -> None:
    windows = {"window": 0} if stream_id else {"connection_window": 0}
    slow = [node.connect(**windows) for _ in range(3)]
    for link in slow:
        download(link, 500 * KIB)
    large = download(node.connect(), 400 * KIB)
    for _ in range(40):
        for link in slow:
            link.grant(stream_id, 1)
        node.wait(0.25)
    assert large.status == OK


def test_busy_downloads_do_not_starve_a_new_client(node: Node) -> None:
    """All connections share one memory limit for replies. The running downloads always have more to
    send, so they could take all freed memory before the new client gets any.
    """
    busy = [node.connect(window=0) for _ in range(8)]
    for link in busy:
        download(link, 32 * KIB, 10_000)
        download(link, 200 * KIB, 10_000)
    large = download(node.connect(), 200 * KIB)
    for _ in range(12):
        for link in busy:
            link.grant(1, 64 * KIB)
            link.grant(3, 64 * KIB)
        node.wait(0.25)
    assert large.status == OK
    assert not any(one.is_over for link in busy for one in link.responses.values())


def test_many_large_replies_wait_their_turn(node: Node) -> None:
    link = node.connect(window=0)
    responses = [download(link, 100 * KIB) for _ in range(50)]
    assert node.replies.unsent_bytes < BUDGET_BYTES
    link.set_window(WINDOW_MAX)
    link.exchange()
    assert [one.status for one in responses] == [OK] * 50
    node.assert_idle()


def test_small_response_overtakes_the_streams_that_wait(node: Node) -> None:
    link = node.connect(window=0)
    for _ in range(50):
        download(link, 100 * KIB)
    response = link.call("/unary/hold")
    link.exchange()
    call = link.handlers[response.stream_id].call
    assert (call.can_respond(100), call.can_respond(100 * KIB)) == (True, False)


def test_cancelled_calls_release_their_replies(node: Node) -> None:
    link = node.connect(window=0)
    responses = [download(link, 100 * KIB, 5) for _ in range(20)]
    node.wait(2)
    for response in responses:
        link.reset(response)
    link.exchange()
    node.assert_idle()
