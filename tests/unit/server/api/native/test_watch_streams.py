"""Translation between KV.Watch frames and ReplicaManager events."""

import asyncio
from collections.abc import Callable

import pytest

from kvorum_proto.command_pb2 import COMPACTED, Error, Item
from kvorum_proto.kv_pb2 import (
    ClientHello,
    EncodedWatchedFrame,
    WatchCreate,
    WatchedFrame,
    WatchEvent,
    WatchEvents,
    WatchFrame,
)
from kvorum_server.api.native.client_streams import FRAME_BYTES_MAX, WIRE_VERSION
from kvorum_server.api.native.watch_streams import frames_of
from kvorum_server.config.options import Config
from kvorum_server.events import (
    BackpressureOff,
    BackpressureOn,
    Disconnected,
    Watched,
    WatchesRequested,
)
from kvorum_server.transport.status import Status
from tests.unit.client.client_calls_setup import HELLO, Aborted, Context, Node, checked


def request_frame(*created: WatchCreate, hello: bool = True, **fields: list[int]) -> bytes:
    client_hello = ClientHello(wire_version=WIRE_VERSION) if hello else None
    return WatchFrame(hello=client_hello, created=created, **fields).SerializeToString()


def events(*sizes: int) -> bytes:
    """Return encoded watch events, without the watch ID."""
    delivered = [WatchEvent(item=Item(key=b"k", value=b"v" * size)) for size in sizes]
    return WatchEvents(events=delivered).SerializeToString()


async def yield_to_loop() -> None:
    for _ in range(20):
        await asyncio.sleep(0)


async def run(node: Node, context: Context, *steps: Callable[[], None]) -> list[WatchedFrame]:
    """Run a stream through `steps` and return the frames that it wrote."""
    task = asyncio.create_task(node.calls.watch(checked(context)))
    await yield_to_loop()
    for step in steps:
        step()
        await yield_to_loop()
    task.cancel()
    await asyncio.wait([task])
    if not task.cancelled():
        await task
    return list(map(WatchedFrame.FromString, context.written))


async def test_frames_become_events_and_turn_output_becomes_frames() -> None:
    created = WatchCreate(watch=1, group=1, key=b"k")
    node, context = Node(), Context(request_frame(created, cancelled=[7], progress=[1]))
    watched = Watched(1, [(1, events(1, 1))], {1: (9, 4)}, [(2, Error(code=COMPACTED))])
    first, delivered, progress_frame = await run(
        node, context, lambda: node.watches.deliver(watched)
    )
    assert first.hello == HELLO
    assert [(one.watch, len(one.events)) for one in delivered.events] == [(1, 2)]
    assert not delivered.progress, (
        "progress follows the end notice, so that it excludes ended watches"
    )
    (progress,) = progress_frame.progress
    assert (progress.group, progress.revision, progress.newest_watch) == (1, 9, 4)
    assert [(end.watch, end.error.code) for end in delivered.ended] == [(2, COMPACTED)]
    assert node.events == [WatchesRequested(1, (created,), (7,), (1,)), Disconnected(1)]


def test_progress_of_a_later_turn_follows_the_frame_that_ends_a_watch() -> None:
    ending = Watched(1, ended=[(2, Error(code=COMPACTED))])
    later = Watched(1, progress={1: (9, 2)})
    frames = map(WatchedFrame.FromString, frames_of([ending, later], EncodedWatchedFrame()))
    assert [(len(frame.ended), len(frame.progress)) for frame in frames] == [(1, 0), (0, 1)]


@pytest.mark.parametrize(
    ("frame", "reason"),
    [
        (b"\xff\xff", "not a valid WatchFrame"),
        (request_frame(hello=False), "must carry a hello"),
        (
            request_frame(WatchCreate(key=b"k")),
            "id 0 is not greater than the previous id 0: watch ids on a stream must increase",
        ),
        (
            request_frame(*[WatchCreate(watch=3, key=b"k")] * 2),
            "id 3 is not greater than the previous id 3",
        ),
    ],
)
async def test_invalid_frame_closes_stream_with_reason(frame: bytes, reason: str) -> None:
    node = Node()
    with pytest.raises(Aborted, match=reason) as aborted:
        await run(node, Context(frame))
    assert aborted.value.code is Status.INVALID_ARGUMENT
    assert node.events == [Disconnected(1)]
    assert not node.failures


async def test_large_output_is_split_into_ordered_frames() -> None:
    node, context = Node(), Context(request_frame())
    sizes = [FRAME_BYTES_MAX // 3 + number for number in range(7)]
    watched = Watched(1, [(1 + size % 2, events(size)) for size in sizes])
    frames = await run(node, context, lambda: node.watches.deliver(watched))
    assert max(map(len, context.written)) < 2 * FRAME_BYTES_MAX
    delivered = [
        (one.watch, len(event.item.value))
        for frame in frames
        for one in frame.events
        for event in one.events
    ]
    assert delivered == [(1 + size % 2, size) for size in sizes]
    assert len(frames) > 2


async def test_watches_of_slow_client_pause_until_it_reads() -> None:
    node, context = (
        Node(Config(client_outbox_bytes_max=400)),
        Context(request_frame(), leaves=False),
    )

    def deliver() -> None:
        context.takes_replies.clear()
        for _ in range(5):
            node.watches.deliver(Watched(1, [(1, events(50))]))

    await run(node, context, deliver, deliver, context.takes_replies.set)
    assert node.events[1:] == [BackpressureOn(1), BackpressureOff(1), Disconnected(1)]


async def test_output_for_closed_stream_is_dropped() -> None:
    node = Node()
    frames = await run(
        node, Context(request_frame()), lambda: node.watches.deliver(Watched(5, [(1, events(1))]))
    )
    assert [frame.HasField("hello") for frame in frames] == [True]
