"""Tests for both clients over real sockets, against a minimal scripted node.

These tests cover the transport: streams that open, break, hang or send invalid data, canceled
calls, event loops, threads and forks. Request semantics are tested elsewhere with real nodes.
"""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Awaitable

import pytest

from kvorum._blocking_client import Client
from kvorum._client import AsyncClient
from kvorum._core.link import Link
from kvorum._errors import (
    ClientClosed,
    DeadlineExceeded,
    InvalidRequest,
    Unavailable,
    UnknownOutcome,
    WrongCluster,
    WrongLoop,
)
from kvorum._io.caller import Caller
from kvorum._io.channel import request
from kvorum._io.connections import Connections
from kvorum._io.environment import Environment
from kvorum._io.pump import HEAD_START_CALLS, OUTBOX_BYTES_MAX, FrameQueue
from kvorum._operations import Get, Put, RecipeKey
from kvorum._types import PutResult
from kvorum_proto import command_pb2 as wire
from kvorum_proto.kv_pb2 import ClientFrame
from kvorum_proto.wire.stream import MESSAGE_BYTES_MAX, StreamBroken, dial
from tests.kit.cluster import UNREACHABLE
from tests.unit.client.dispatcher_setup import done
from tests.unit.client.scripted_node import Node, serving


@contextlib.asynccontextmanager
async def node_and_client(*, sessions: bool = True) -> AsyncIterator[tuple[Node, AsyncClient]]:
    """Yield a scripted node and a client that connects to it."""
    node = Node()
    async with (
        serving(node) as address,
        AsyncClient(address, timeout=10.0, sessions=sessions) as kv,
    ):
        yield node, kv


def requests_in(frame: ClientFrame) -> int:
    """Return the number of requests in `frame`."""
    commands = sum(len(proposal.ids) for proposal in frame.proposals)
    return commands + sum(len(inquiry.ids) for inquiry in frame.inquiries)


async def test_large_burst_sends_first_calls_early_and_batches_rest() -> None:
    keys = [f"k{number}" for number in range(4 * HEAD_START_CALLS)]
    async with node_and_client(sessions=False) as (node, kv):
        await kv.put("first", "1")
        node.frames.clear()
        await asyncio.gather(*(kv.put(key, "v") for key in keys))
        await asyncio.gather(*map(kv.get, keys))
        assert list(map(requests_in, node.frames)) == [HEAD_START_CALLS, 3 * HEAD_START_CALLS] * 2


async def test_concurrent_calls_share_one_frame() -> None:
    async with node_and_client() as (node, kv):
        await kv.put("first", "1")
        node.frames.clear()
        results = await asyncio.gather(*(kv.put(f"k{number}", "v") for number in range(100)))
        assert results == [PutResult(2)] * 100
        assert len(node.frames) == 1
        node.frames.clear()
        assert len(await kv.put_many({f"k{number}": "v" for number in range(15)})) == 15
        assert len(await kv.get_many(["a", "b"])) == 2
        assert len(node.frames) == 2


async def test_calls_succeed_after_event_loop_stall(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The event loop does not run while a program computes or starts very many calls."""

    async with node_and_client() as (node, kv):
        await kv.put("first", "1")
        loop = asyncio.get_running_loop()
        time = loop.time
        call = asyncio.ensure_future(kv.put("k", "v"))
        loop.call_soon(lambda: monkeypatch.setattr(loop, "time", lambda: time() + 60.0))
        assert await call == PutResult(2)
        node.result = None
        silent = asyncio.ensure_future(kv.put("k", "v"))
        while len(node.frames) < 3:
            await asyncio.sleep(0)
        monkeypatch.setattr(loop, "time", lambda: time() + 120.0)
        node.result = done()
        assert await silent == PutResult(2), "the call is retried"


async def test_reserved_keys_are_rejected_except_for_recipes() -> None:
    async with node_and_client() as (node, kv):

        def calls(key: bytes) -> list[Awaitable[object]]:
            return [
                kv.put(key, "v"),
                kv.put_many({key: "v"}),
                kv.delete(key),
                kv.increment(key),
                kv.compare_and_set(key, "v", expected=None),
                kv.txn(when=[kv.version("a") == 0], then=[Put("a", "v"), Get(key)]),
                kv.get(key),
                kv.get_many([key]),
                kv.count(prefix=key),
                kv.delete_range(start=key),
            ]

        await kv.put("first", "1")
        node.frames.clear()
        for call in calls(b"\x00lock"):
            with pytest.raises(InvalidRequest, match="reserved"):
                await call
        assert not node.frames, "nothing was sent"
        node.result = None
        tasks = [asyncio.ensure_future(call) for call in calls(RecipeKey(b"\x00lock"))]
        while sum(map(requests_in, node.frames)) < len(tasks):
            await asyncio.sleep(0)
        for task in tasks:
            task.cancel()


async def test_broken_stream_is_reopened_and_call_retried() -> None:
    async with node_and_client() as (node, kv):
        await kv.put("first", "1")
        node.result = None
        pending = asyncio.ensure_future(kv.put("second", "2"))
        while len(node.frames) < 3:
            await asyncio.sleep(0)
        node.result = done(9)
        node.cut.set()
        assert await pending == PutResult(9)
        assert node.streams == 2
        assert node.frames[2].proposals[0].commands == node.frames[3].proposals[0].commands


async def test_broken_stream_without_sessions_has_unknown_outcome() -> None:
    async with node_and_client(sessions=False) as (node, kv):
        node.result = None
        pending = asyncio.ensure_future(kv.put("k", "v"))
        while not node.frames:
            await asyncio.sleep(0)
        node.cut.set()
        with pytest.raises(UnknownOutcome, match="no session"):
            await pending


async def test_canceled_call_is_acknowledged_in_session() -> None:
    async with node_and_client() as (node, kv):
        await kv.put("first", "1")
        node.result = None
        pending = asyncio.ensure_future(kv.put("second", "2"))
        while len(node.frames) < 3:
            await asyncio.sleep(0)
        pending.cancel()
        await asyncio.wait([pending])
        assert pending.cancelled()
        node.result = done()
        await kv.put("third", "3")
        batch = wire.CommandBatch.FromString(node.frames[-1].proposals[0].commands)
        assert batch.submissions[0].acknowledged_below == batch.submissions[0].sequence


async def test_close_ends_session_and_fails_pending_calls() -> None:
    async with node_and_client() as (node, kv):
        await kv.put("first", "1")
        node.result = None
        pending = asyncio.ensure_future(kv.put("second", "2"))
        while len(node.frames) < 3:
            await asyncio.sleep(0)
        await kv.close()
        with pytest.raises(UnknownOutcome, match="closed"):
            await pending
        batch = wire.CommandBatch.FromString(node.frames[-1].proposals[0].commands)
        assert batch.submissions[0].session_close.session == 77
        with pytest.raises(ClientClosed, match="create a new one"):
            await kv.get("k")
        await kv.close()


async def test_unreachable_endpoints_are_reported_in_one_line() -> None:
    other = UNREACHABLE.replace("127.0.0.1", "127.0.0.2")
    async with AsyncClient([UNREACHABLE, other], timeout=0.5) as kv:
        with pytest.raises(Unavailable) as caught:
            await kv.get("k")
    message = str(caught.value)
    assert "no endpoint could serve get within 0.5 s" in message
    assert message.endswith(f"{UNREACHABLE}, {other} connection refused")
    assert "\n" not in message


@pytest.mark.slow
async def test_a_closed_client_opens_no_more_streams() -> None:
    for milliseconds in range(1, 61):  # a stream may break at any point during close
        async with AsyncClient(UNREACHABLE, timeout=milliseconds / 1000) as kv:
            with pytest.raises(Unavailable):
                await kv.get("a")
        await asyncio.sleep(0)
        left = [task.get_name() for task in asyncio.all_tasks()]
        assert not [name for name in left if name.startswith("kvorum")]


def test_unresponsive_port_raises_unavailable() -> None:
    async def run(address: str) -> None:
        async with AsyncClient(address, timeout=0.3) as kv:
            with pytest.raises(Unavailable, match="has not answered"):
                await kv.get("k")

    with socket.create_server(("127.0.0.1", 0)) as never_accepting:
        asyncio.run(run(f"127.0.0.1:{never_accepting.getsockname()[1]}"))


@pytest.mark.parametrize("first", [b"\xff\xff", b""], ids=["garbage", "no hello"])
async def test_a_node_of_another_protocol_is_unavailable(first: bytes) -> None:
    async with node_and_client() as (node, kv):
        node.first = first
        with pytest.raises(Unavailable, match="violated the protocol"):
            await kv.get("k", timeout=0.3)


async def test_wrong_cluster_fails_before_deadline() -> None:
    node = Node()
    async with serving(node) as address:
        async with AsyncClient(address, timeout=60.0, cluster_id=b"mine".hex()) as kv:
            with pytest.raises(WrongCluster, match="belongs to cluster 63"):
                await kv.put("k", "v")
        assert not node.frames, "no request was sent"


async def test_calls_without_response_fail_at_deadline() -> None:
    async with node_and_client() as (node, kv):
        await kv.get("k")
        node.result = None
        with pytest.raises(UnknownOutcome):
            await kv.put("k", "v", timeout=0.2)
        with pytest.raises(DeadlineExceeded):
            await kv.get("k", timeout=0.2)


def test_client_is_bound_to_one_loop_until_it_closes() -> None:
    kv = AsyncClient(UNREACHABLE)
    with asyncio.Runner() as first, asyncio.Runner() as second:
        for _ in range(2):
            with pytest.raises(Unavailable):
                first.run(kv.put("k", "v", timeout=0.1))
            for call in (kv.get("k"), anext(kv.watch("k", from_revision=1)), kv.close()):
                with pytest.raises(WrongLoop, match="another event loop") as caught:
                    second.run(call)
                assert isinstance(caught.value, RuntimeError)
    with pytest.raises(Unavailable):
        asyncio.run(kv.put("k", "v", timeout=0.1))


async def test_blocking_client_works_from_worker_thread() -> None:
    def use(address: str) -> None:
        with Client(address) as kv:
            assert kv.put("k", "v") == PutResult(2)
            assert kv.get("k") is None
            with pytest.raises(TypeError):
                kv.put("k", 1)  # type: ignore[arg-type]
        with pytest.raises(ClientClosed):
            kv.get("k")
        kv.close()

    async with serving(Node()) as address:
        await asyncio.to_thread(use, address)


def test_invalid_client_options_are_rejected() -> None:
    with pytest.raises(InvalidRequest, match="timeout"):
        AsyncClient(timeout=0)
    with pytest.raises(InvalidRequest, match="has no port"):
        AsyncClient("localhost")
    with pytest.raises(InvalidRequest, match="name at least one"):
        AsyncClient([])
    with pytest.raises(InvalidRequest, match="'round_robin'"):
        AsyncClient(balancing="random")  # type: ignore[arg-type]


def test_connections_inherited_through_fork_are_unusable() -> None:
    caller = Caller(
        ["n1:1"],
        timeout=1.0,
        cluster_id=b"",
        sessions=True,
        balancing="sticky",
        environment=Environment(),
    )
    connections: Connections = caller.connections
    assert connections.unusable is None
    connections.become_inherited()
    assert "before a fork" in str(connections.unusable)


def test_request_to_closed_port_reports_connection_refused() -> None:
    with pytest.raises(StreamBroken, match="connection refused"):
        asyncio.run(request(dial, UNREACHABLE, "Cluster/Status", b"", 1.0))


async def test_a_link_is_congested_until_its_frames_are_written() -> None:
    link = Link("n1:1")
    outbox = FrameQueue(link)
    outbox.put(b"x" * (OUTBOX_BYTES_MAX + 1))
    assert link.congested
    assert not outbox.clear_congestion()
    assert len(await outbox.get()) == OUTBOX_BYTES_MAX + 1
    assert outbox.clear_congestion()
    assert not link.congested
    assert OUTBOX_BYTES_MAX < MESSAGE_BYTES_MAX
