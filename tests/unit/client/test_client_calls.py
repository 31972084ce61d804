"""Tests for the KV.Session and KV.Execute handlers with valid and malformed input."""

import asyncio

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvorum_proto import command_pb2 as wire
from kvorum_proto.kv_pb2 import (
    ClientFrame,
    Inquiry,
    Proposal,
    ServerHello,
)
from kvorum_server.api.native.client_streams import (
    CLIENT_MESSAGE_BYTES_MAX,
    FRAME_BYTES_MAX,
)
from kvorum_server.config.options import Config
from kvorum_server.events import (
    Disconnected,
    Event,
    Proposed,
    Reply,
)
from kvorum_server.transport.status import Status
from tests.unit.client.client_calls_setup import (
    CLUSTER,
    HELLO,
    OK,
    Aborted,
    Context,
    Node,
    checked,
    execute,
    frame,
    run_session,
)
from tests.unit.server.multigroup.manager_setup import get, put

# --- Sessions ---


async def test_session_sends_hello_and_replies() -> None:
    node, context = Node(), Context(frame(put(b"a"), put(b"b")), leaves=False)
    await run_session(node, context)
    first, answers = context.frames()
    assert first.hello == HELLO
    assert (answers.table_version, answers.cluster_id, answers.member) == (4, CLUSTER, 11)
    (replies,) = answers.replies
    assert (list(replies.ids), replies.term, replies.log_time) == ([1, 2], 3, 100)
    assert [result.put.revision for result in replies.results] == [2, 2]
    assert isinstance(node.events[-1], Disconnected)


@pytest.mark.parametrize(
    ("request_frame", "reason"),
    [
        (b"\xff\xff", "not a valid ClientFrame"),
        (frame(put(b"a"), hello=False), "must carry a hello"),
        (frame(wire_version=9), "wire version 9, but this node supports only version 1"),
        (frame(cluster_id=b"x"), "expects cluster 78, but this node belongs to cluster 6363"),
        (frame(namespace="n"), "does not support namespaces"),
        (frame(credential=b"c"), "or credentials"),
        (
            frame() + ClientFrame(proposals=[Proposal(group=1)]).SerializeToString(),
            "no request ids",
        ),
        *[
            (
                frame() + ClientFrame(proposals=[proposal]).SerializeToString(),
                "2 commands has invalid deadlines",
            )
            for deadlines in ([1.0], [1.0, float("nan")])
            for proposal in [Proposal(group=1, ids=[1, 2], deadlines=deadlines)]
        ],
        (
            frame()
            + ClientFrame(
                inquiries=[Inquiry(group=1, ids=[1, 2], queries=[get(b"k")])]
            ).SerializeToString(),
            "1 queries but 2 request ids",
        ),
        (b"\0" * (CLIENT_MESSAGE_BYTES_MAX + 1), "the frame has 8388609 bytes"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
async def test_invalid_frame_aborts_stream_with_reason(request_frame: bytes, reason: str) -> None:
    node = Node()
    with pytest.raises(Aborted, match=reason) as aborted:
        await run_session(node, Context(request_frame))
    assert aborted.value.code is Status.INVALID_ARGUMENT
    assert [type(event) for event in node.events] == [Disconnected]
    with pytest.raises(Aborted, match=reason) as aborted:
        await execute(node, request_frame)
    assert aborted.value.code is Status.INVALID_ARGUMENT


async def test_invalid_frame_does_not_affect_other_streams() -> None:
    node = Node()
    await run_session(node, healthy := Context(frame(put(b"a")), leaves=False))
    with pytest.raises(Aborted):
        await run_session(node, Context(frame(put(b"b")), b"\xff"))
    await run_session(node, Context(frame(put(b"c")), leaves=False))
    assert len(healthy.frames()) == 2
    assert sum(isinstance(event, Proposed) for event in node.events) == 3


@given(st.binary(max_size=80))
@settings(max_examples=60)
async def test_arbitrary_bytes_only_abort_their_stream(data: bytes) -> None:
    with pytest.raises(Aborted) as aborted:
        await run_session(Node(), Context(frame(put(b"a")), data, b"\xff"))
    assert aborted.value.code is Status.INVALID_ARGUMENT


@given(st.integers(0, 200), st.integers(0, 255), st.booleans())
@settings(max_examples=60)
async def test_a_mutated_frame_is_served_or_ends_its_stream(
    position: int, byte: int, first: bool
) -> None:
    mutated = bytearray(frame(put(b"a"), put(b"b"), cluster_id=CLUSTER))
    mutated[position % len(mutated)] = byte
    frames = [bytes(mutated)] if first else [frame(), bytes(mutated)]
    node = Node()
    codes: set[Status] = set()
    try:
        await run_session(node, Context(*frames))
    except Aborted as aborted:
        codes.add(aborted.code)
    assert codes <= {Status.INVALID_ARGUMENT}
    assert isinstance(node.events[-1], Disconnected)


async def test_cluster_changes_are_sent_with_replies() -> None:
    node, context = Node(), Context(frame(put(b"a")), leaves=False)

    task = asyncio.create_task(node.calls.session(checked(context)))
    while len(context.written) < 2:
        await asyncio.sleep(0)
    node.hello = ServerHello()
    node.hello.CopyFrom(HELLO)
    node.hello.table.version += 1
    node.hello.addresses.append("n4:7400")
    for number in (4, 5):
        context.send(frame(put(b"b"), hello=False))
        while len(context.written) < number:
            await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task])
    announced = [list(one.hello.addresses) for one in context.frames() if one.HasField("hello")]
    assert announced == [[], ["n4:7400"]], "a change is sent once"


async def test_cluster_changes_are_announced_to_idle_client() -> None:
    node = Node()
    idle, silent = Context(frame(), leaves=False), Context(leaves=False)

    tasks = [
        asyncio.create_task(node.calls.session(checked(context))) for context in (idle, silent)
    ]
    while not idle.written:
        await asyncio.sleep(0)
    node.sessions.announce()
    node.hello = ServerHello()
    node.hello.CopyFrom(HELLO)
    node.hello.table.version += 1
    node.hello.addresses.append("n4:7400")
    for _ in range(3):
        node.sessions.announce()
        for _ in range(10):
            await asyncio.sleep(0)
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    announced = [list(one.hello.addresses) for one in idle.frames()]
    assert announced == [[], ["n4:7400"]], "a change is sent once"
    assert silent.written == [], "nothing is sent before the client's hello"


async def test_write_to_disconnected_client_is_not_a_failure() -> None:
    node, context = Node(), Context(frame(), frame(put(b"a")))
    context.fails_to_write = True
    await run_session(node, context)
    assert isinstance(node.events[-1], Disconnected)
    assert not node.failures


async def test_handler_exception_is_reported_as_failure() -> None:
    node = Node()

    def raise_on_proposal(event: Event) -> Reply | None:
        if isinstance(event, Proposed):
            raise KeyError("a bug")
        return None

    node.answer = raise_on_proposal
    await run_session(node, Context(frame(), frame(put(b"a"))))
    assert [type(failure) for failure in node.failures] == [KeyError]


@pytest.mark.parametrize("size", [FRAME_BYTES_MAX - 100, CLIENT_MESSAGE_BYTES_MAX - 200])
async def test_large_replies_are_split_below_client_frame_limit(size: int) -> None:
    large = wire.Result(get=wire.GetResult(item=wire.Item(value=b"v" * size))).SerializeToString()
    large_outbox = Config(client_outbox_bytes_max=1 << 30)
    node, context = Node(large_outbox), Context(frame(*[put(b"a")] * 20), leaves=False)
    node.answer = lambda event: (
        Reply(event.connection, 1, list(event.ids), [OK, large] * 10, 3, 100, 2)
        if isinstance(event, Proposed)
        else None
    )
    await run_session(node, context)
    assert max(map(len, context.written)) < CLIENT_MESSAGE_BYTES_MAX
    ids = [id_ for one in context.frames() for replies in one.replies for id_ in replies.ids]
    assert ids == list(range(1, 21))


# --- Unary calls ---


async def test_execute_returns_all_replies_in_one_frame() -> None:
    node = Node()
    request = ClientFrame.FromString(frame(put(b"a")))
    request.inquiries.add(group=2, ids=[5], queries=[get(b"k")])
    answer = await execute(node, request.SerializeToString())
    assert {replies.group: list(replies.ids) for replies in answer.replies} == {1: [1], 2: [5]}
    assert isinstance(node.events[-1], Disconnected)


async def test_execute_with_oversized_reply_is_aborted() -> None:
    node = Node(Config(client_outbox_bytes_max=1))
    node.answer = lambda event: None

    task = asyncio.create_task(node.calls.execute(frame(put(b"a"), put(b"b")), checked(Context())))
    await asyncio.sleep(0)
    node.sessions.deliver((Reply(1, 1, [1], [OK], 3, 100, 2),))
    with pytest.raises(Aborted, match="too large") as aborted:
        await task
    assert aborted.value.code is Status.RESOURCE_EXHAUSTED


async def test_node_without_cluster_accepts_session_and_replies() -> None:
    node, context = Node(), Context(frame(put(b"a"), cluster_id=b"x"), leaves=False)
    node.hello = ServerHello()
    await run_session(node, context)
    assert len(context.frames()) == 2
