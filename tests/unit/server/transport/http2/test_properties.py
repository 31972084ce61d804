"""Properties that hold however the bytes of a connection are split, merged or garbled."""

import gzip
import itertools
from collections.abc import Callable
from random import Random

from hypothesis import given, settings
from hypothesis import strategies as st

from kvorum_server.transport.status import Status
from tests.kit.http2 import WINDOW_MAX, frame, message
from tests.unit.server.transport.http2.link import KIB, Link, Node

seeded = settings(max_examples=60, derandomize=True, database=None)

messages = st.one_of(
    st.binary(max_size=20).map(message),
    st.binary(max_size=20).map(lambda data: message(gzip.compress(data, mtime=0), compressed=True)),
)
bodies = st.lists(messages | st.binary(max_size=6), max_size=3).map(b"".join)
calls = st.lists(st.tuples(st.sampled_from(["unary", "stream", "plain"]), bodies), max_size=4)
sizes = st.lists(st.integers(1, 80), min_size=1, max_size=5)

Calls = list[tuple[str, bytes]]


def split(data: bytes, sizes: list[int]) -> list[bytes]:
    starts = itertools.accumulate(itertools.cycle(sizes), initial=0)
    bounds = [*itertools.takewhile(lambda start: start < len(data), starts), len(data)]
    return [data[start:end] for start, end in itertools.pairwise(bounds)]


def prepare(node: Node, calls: Calls, frame_sizes: list[int]) -> Link:
    """Return a client that is about to send `calls`, with their DATA frames interleaved."""
    link = Link(node, WINDOW_MAX, WINDOW_MAX, 100)
    node.links.append(link)
    responses = [link.start(f"/{kind}/echo", [("grpc-encoding", "gzip")]) for kind, _ in calls]
    parts = [split(body, frame_sizes) or [b""] for _, body in calls]
    for index in range(max(map(len, parts), default=0)):
        for response, own in zip(responses, parts, strict=True):
            if index < len(own):
                link.send(response, own[index], end=index == len(own) - 1)
    return link


def outcomes(calls: Calls, frame_sizes: list[int], read_sizes: list[int]) -> list[object]:
    node = Node()
    link = prepare(node, calls, frame_sizes)
    for part in split(link.take_output(), read_sizes):
        link.deliver(part)
        link.receive(link.flush())
    node.assert_idle()
    assert all(one.is_ended for one in link.responses.values())
    return [(one.messages, one.error) for one in link.responses.values()]


@seeded
@given(calls, sizes, sizes)
def test_results_do_not_depend_on_frame_and_read_boundaries(
    calls: Calls, frame_sizes: list[int], read_sizes: list[int]
) -> None:
    assert outcomes(calls, frame_sizes, read_sizes) == outcomes(calls, [KIB], [64 * KIB])


@seeded
@given(
    calls,
    sizes,
    st.lists(st.tuples(st.integers(0, 999), st.integers(0, 2), st.binary(max_size=2)), max_size=3),
)
def test_garbled_bytes_leave_nothing_behind(
    calls: Calls, sizes: list[int], edits: list[tuple[int, int, bytes]]
) -> None:
    node = Node()
    link = prepare(node, calls, sizes)
    data = bytearray(link.take_output())
    for distance, length, replacement in edits:
        start = -distance % len(data)
        data[start : start + length] = replacement
    for part in split(bytes(data), sizes):
        link.deliver(part)
        link.flush()
    assert_closes_cleanly(node, link)


def assert_closes_cleanly(node: Node, link: Link) -> None:
    link.server.lost()
    node.assert_idle()
    assert all(handler.call.is_over for handler in link.handlers.values())


def any_frame(link: Link, stream_id: int, number: int) -> None:
    payload = (number // 10).to_bytes(4 + number % 2)
    link.output += frame(number % 10, number // 10 % 8, stream_id, payload)


STEPS: list[Callable[[Node, Link, int, int], object]] = [
    lambda node, link, stream, n: link.call("/unary/download", b"%d 3" % (n * 100)),
    lambda node, link, stream, n: link.start("/stream/echo"),
    lambda node, link, stream, n: link.send(link.responses[stream], message(bytes(n * 50))),
    lambda node, link, stream, n: link.send(link.responses[stream], bytes(n), end=n % 2 == 0),
    lambda node, link, stream, n: link.reset(link.responses[stream]),
    lambda node, link, stream, n: link.grant(stream, n * 100 + 1),
    lambda node, link, stream, n: link.set_window(n * 100),
    lambda node, link, stream, n: any_frame(link, stream, n),
    lambda node, link, stream, n: link.exchange(),
    lambda node, link, stream, n: link.deliver(link.take_output()),
    lambda node, link, stream, n: node.wait(n % 9),
    lambda node, link, stream, n: link.server.begin_shutdown() if n > 900 else None,
]
HANDLER_STEPS: list[Callable[[Link, int], object]] = [
    lambda link, stream: link.handlers[stream].call.pause_reading(),
    lambda link, stream: link.handlers[stream].call.resume_reading(),
    lambda link, stream: link.handlers[stream].call.can_send(0),
    lambda link, stream: link.handlers[stream].call.finish(Status.ABORTED),
]


@seeded
@given(st.randoms(use_true_random=True))
def test_any_sequence_of_frames_and_handler_actions_keeps_the_accounts(random: Random) -> None:
    node = Node(request_bytes=100 * KIB, reply_bytes=100 * KIB)
    link = node.connect(window=random.choice([0, 100, WINDOW_MAX]))
    link.start("/stream/echo")
    for _ in range(60):
        if link.handlers and random.random() < 0.2:
            random.choice(HANDLER_STEPS)(link, random.choice(list(link.handlers)))
        else:
            stream = random.choice(list(link.responses)[-4:])
            random.choice(STEPS)(node, link, stream, random.randrange(1000))
        assert 0 <= node.requests.used_bytes <= node.requests.bytes_max
    for response in link.responses.values():
        link.reset(response)
    link.exchange()
    node.assert_idle()
    assert_closes_cleanly(node, link)
