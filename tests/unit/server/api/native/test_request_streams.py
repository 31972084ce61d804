"""Request streams under overload: rejection, backpressure and fairness."""

import asyncio

import pytest

from kvorum_proto import command_pb2 as wire
from kvorum_proto.kv_pb2 import (
    ClientFrame,
    EncodedServerFrame,
)
from kvorum_server.api.native.client_streams import FRAME_BYTES_MAX
from kvorum_server.config.options import Config
from kvorum_server.events import (
    BackpressureOff,
    BackpressureOn,
    Disconnected,
    Event,
    Proposed,
    Reply,
)
from kvorum_server.transport.remote_caller import RemoteCaller
from kvorum_server.transport.status import Status
from tests.unit.client.client_calls_setup import (
    Aborted,
    Context,
    Node,
    checked,
    default_reply,
    frame,
    run_session,
)
from tests.unit.server.multigroup.manager_setup import get, put


@pytest.mark.parametrize(
    ("sizes_in_tenths", "expected"),
    [
        ([[1, 1], [1]], [[0, 1, 2]]),
        ([[4, 4], [4]], [[0, 1], [2]]),
        ([[4], [4, 4, 4, 4]], [[0, 1], [2, 3], [4]]),
        ([[30, 1], [1, 30]], [[0], [1, 2], [3]]),
    ],
)
def test_replies_are_packed_into_frames_in_order(
    sizes_in_tenths: list[list[int]], expected: list[list[int]]
) -> None:
    stream = Node().sessions.open(RemoteCaller("127.0.0.1:1"))
    stream.frames()  # the hello
    sent: list[tuple[int, bytes]] = []
    for group, sizes in enumerate(sizes_in_tenths):
        results = [bytes(size * FRAME_BYTES_MAX // 10) for size in sizes]
        ids = list(range(len(sent), len(sent) + len(sizes)))
        sent += [(group, result) for result in results]
        stream.answer(Reply(stream.number, group, ids, results, 1, 1, 1))
    frames = [EncodedServerFrame.FromString(data).replies for data in stream.frames()]
    assert [[number for reply in one for number in reply.ids] for one in frames] == expected
    replies = [reply for one in frames for reply in one]
    assert [(reply.group, result) for reply in replies for result in reply.results] == sent


def test_replies_of_one_turn_are_written_immediately_in_one_frame() -> None:
    node = Node()
    node.answer = lambda event: None
    stream = node.sessions.open(RemoteCaller("127.0.0.1:1"))
    stream.receive(frame(put(b"a"), put(b"b")))
    stream.frames()  # the hello
    written: list[bytes] = []
    stream.wake = lambda: written.extend(stream.frames())
    replies = [Reply(stream.number, group, [group], [b""], 1, 1, 1) for group in (1, 2)]
    node.sessions.deliver(tuple(replies))
    (sent,) = map(EncodedServerFrame.FromString, written)
    assert [reply.group for reply in sent.replies] == [1, 2]


async def test_overloaded_node_returns_busy_before_proposing() -> None:
    node, context = Node(), Context(frame(put(b"a")), leaves=False)
    node.is_flooded = True
    await run_session(node, context)
    (replies,) = context.frames()[1].replies
    assert replies.results[0].error.code == wire.BUSY
    assert [type(event) for event in node.events] == [Disconnected]


async def test_slow_engine_rejects_writes_and_serves_reads() -> None:
    node = Node()
    node.sessions.engine_is_behind = True
    request = ClientFrame.FromString(frame(put(b"a")))
    request.inquiries.add(group=1, ids=[5], queries=[get(b"k")])
    context = Context(request.SerializeToString(), leaves=False)
    await run_session(node, context)
    answers = {
        id_: result
        for one in context.frames()
        for replies in one.replies
        for id_, result in zip(replies.ids, replies.results, strict=True)
    }
    assert answers[1].error.code == wire.BUSY
    assert not answers[5].HasField("error")


async def test_lease_renewals_are_admitted_under_overload() -> None:
    node = Node()
    node.is_flooded = node.sessions.engine_is_behind = True
    request = ClientFrame.FromString(frame(put(b"a")))
    request.proposals[0].urgent = True
    await run_session(node, Context(request.SerializeToString(), leaves=False))
    assert [event.urgent for event in node.events if isinstance(event, Proposed)] == [True]


async def test_half_closed_client_receives_pending_replies() -> None:
    node, context = Node(), Context(frame(put(b"a")), frame(put(b"b"), hello=False))
    late: list[Event] = []
    node.answer = lambda event: late.append(event)

    task = asyncio.create_task(node.calls.session(checked(context)))
    while len(late) < 2:
        await asyncio.sleep(0)
    for _ in range(20):
        await asyncio.sleep(0)
    assert not task.done(), "two replies are pending"
    for event in late:
        reply = default_reply(event)
        assert reply is not None
        node.sessions.deliver((reply,))
    await task
    assert sum(len(one.replies) for one in context.frames()) == 2
    assert isinstance(node.events[-1], Disconnected)


async def test_flooding_connection_gets_busy_while_another_is_served() -> None:
    node = Node(Config(pending_commands_max=8))
    node.answer = lambda event: None
    flood, quiet = Context(*[frame(put(b"a"))] * 20, leaves=False), Context(frame(), leaves=False)

    sessions = [
        asyncio.create_task(node.calls.session(checked(context))) for context in (flood, quiet)
    ]
    for _ in range(100):
        await asyncio.sleep(0)
    quiet.send(frame(put(b"b"), hello=False))
    while sum(isinstance(event, Proposed) for event in node.events) < 5:
        await asyncio.sleep(0)
    for session in sessions:
        session.cancel()
    await asyncio.wait(sessions)
    proposed = [event.connection for event in node.events if isinstance(event, Proposed)]
    assert proposed == [1] * 4 + [2]
    rejections = [
        result.error
        for one in flood.frames()
        for replies in one.replies
        for result in replies.results
    ]
    assert {rejection.code for rejection in rejections} == {wire.BUSY}
    pauses = [rejection.retry_after_ms for rejection in rejections]
    assert pauses == sorted(pauses)
    assert pauses[-1] > pauses[0], "the retry delay grows with the number of rejections"


async def test_backpressure_lasts_until_client_reads_replies() -> None:
    node = Node(Config(client_outbox_bytes_max=200))
    context = Context(frame(), *[frame(put(b"a"), hello=False)] * 4, leaves=False)

    task = asyncio.create_task(node.calls.session(checked(context)))
    while len(context.written) < 1:
        await asyncio.sleep(0)
    context.takes_replies.clear()
    for _ in range(40):
        await asyncio.sleep(0)
    assert [type(event) for event in node.events].count(BackpressureOn) == 1
    assert BackpressureOff(1) not in node.events
    context.takes_replies.set()
    for _ in range(40):
        await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task])
    assert [e for e in node.events if isinstance(e, BackpressureOn | BackpressureOff)] == [
        BackpressureOn(1),
        BackpressureOff(1),
    ]


async def test_client_that_reads_no_replies_is_disconnected() -> None:
    node = Node(Config(client_outbox_bytes_max=100))
    context = Context(frame(), *[frame(put(b"a"), put(b"b"))] * 30, leaves=False)

    task = asyncio.create_task(node.calls.session(checked(context)))
    while len(context.written) < 1:
        await asyncio.sleep(0)
    context.takes_replies.clear()
    for _ in range(100):
        await asyncio.sleep(0)
    context.takes_replies.set()
    with pytest.raises(Aborted, match="is not reading its replies") as aborted:
        await task
    assert aborted.value.code is Status.RESOURCE_EXHAUSTED


async def test_clients_over_limit_are_rejected() -> None:
    node = Node(Config(client_connections_max=1))

    first = asyncio.create_task(node.calls.session(checked(Context(frame(), leaves=False))))
    await asyncio.sleep(0)
    with pytest.raises(Aborted, match="its limit of 1 clients") as aborted:
        await node.calls.session(checked(Context(frame())))
    first.cancel()
    await asyncio.wait([first])
    assert aborted.value.code is Status.RESOURCE_EXHAUSTED
