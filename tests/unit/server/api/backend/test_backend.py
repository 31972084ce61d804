"""Gets and writes of ``kvorum.v1.Store`` on a node that leads its cluster."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
from google.protobuf.message import Message

from kvorum import AsyncClient, InvalidRequest
from kvorum_proto import command_pb2 as wire
from kvorum_proto import store_pb2 as api
from kvorum_proto.kv_pb2 import ClientFrame, ClientHello, ServerFrame
from kvorum_proto.wire.stream import StreamBroken
from kvorum_proto.wire.txns import is_read_only
from kvorum_server.api.backend.backend import Backend
from kvorum_server.api.backend.local_reads import WAIT_SECONDS_MAX
from kvorum_server.api.backend.local_stream import LocalStream
from kvorum_server.api.native.request_streams import RequestStream
from kvorum_server.api.store.requests import parse
from kvorum_server.config.options import Config
from kvorum_server.events import Queried
from kvorum_server.node.node import Node
from tests.kit.access import ANONYMOUS_CALLER
from tests.kit.local_node import local_node

HELLO = ClientFrame(hello=ClientHello(wire_version=1)).SerializeToString()


class Store:
    def __init__(self, node: Node, channel: grpc.aio.Channel) -> None:
        self.node = node
        self._channel = channel

    def call(self, request: Message, response: type[Message], timeout: float = 30) -> Any:
        path = "/kvorum.v1.Store/" + type(request).__name__.removesuffix("Request")
        method = self._channel.unary_unary(path, None, response.FromString)
        return method(request.SerializeToString(), timeout=timeout)

    async def put(self, key: bytes, value: bytes) -> int:
        return (await self.call(api.PutRequest(key=key, value=value), wire.PutResult)).revision

    def get(self, key: bytes, **fields: Any) -> Any:
        return self.call(api.GetRequest(key=key, **fields), wire.GetResult)


@contextlib.asynccontextmanager
async def serving(directory: Path, **options: Any) -> AsyncIterator[Store]:
    async with (
        local_node(directory, **options) as node,
        grpc.aio.insecure_channel(node.config.listen) as channel,
    ):
        yield Store(node, channel)


async def test_get_at_the_leader_needs_no_connection_and_returns_values_of_any_size(
    tmp_path: Path,
) -> None:
    sizes = (0, 100, 200, 20_000, 1_000_000)
    async with serving(tmp_path, partitions=4, segment_bytes=4 << 20) as store:
        async with AsyncClient(store.node.config.listen) as kv:
            for size in sizes:
                await kv.put(str(size), bytes(size))
        for size in sizes:
            assert (await store.get(b"%d" % size)).item.value == bytes(size)
            assert (await store.get(b"%d" % size, max_staleness_ms=0)).item.value == bytes(size)
        assert not (await store.get(b"missing")).HasField("item")
        assert store.node.backends._clients.get(None, None).caller.dispatcher.table is None


async def test_rejected_local_get_reports_the_error_of_the_client_library(tmp_path: Path) -> None:
    async with serving(tmp_path) as store:
        first = await store.put(b"k", b"1")
        last = await store.put(b"k", b"2")
        assert (await store.get(b"k", revision=first)).item.value == b"1"
        async with AsyncClient(store.node.config.listen) as kv:
            await kv.compact(last)
        for revision, code in ((first, "COMPACTED"), (last + 100, "FUTURE_REVISION")):
            call = store.get(b"k", revision=revision)
            assert await call.code() is grpc.StatusCode.OUT_OF_RANGE
            assert (await call.trailing_metadata())["kvorum-error"] == code
        assert store.node.backends._shared.limits._calls.requests == 0


async def test_unanswered_local_get_is_forwarded(tmp_path: Path) -> None:
    """The test drops the query, like a leader that is cut off and does not know it yet."""
    async with serving(tmp_path) as store:
        await store.put(b"k", b"v")
        sessions, post = store.node.core.sessions, store.node.core.post
        reads, dropped = store.node.backends._clients.get(None, None).reads, []

        def drop_local_queries(event: Any) -> None:
            is_local = isinstance(event, Queried) and event.connection == reads._stream
            (dropped.append if is_local else post)(event)

        sessions._post = drop_local_queries
        loop = asyncio.get_running_loop()
        began_at = loop.time()
        assert (await store.get(b"k")).item.value == b"v"
        assert len(dropped) == 1
        assert loop.time() - began_at >= WAIT_SECONDS_MAX
        assert not reads.pending


@pytest.mark.interpreted
async def test_write_with_uncertain_local_outcome_is_retried_and_applied_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The test replaces the result, like a leader that is deposed before it applies the entry."""
    increment = api.IncrementRequest(key=b"n")
    uncertain = wire.Result(error=wire.Error(code=wire.UNCERTAIN)).SerializeToString()
    async with serving(tmp_path) as store:
        assert (await store.call(increment, wire.IncrementResult)).value == 1  # opens the session
        answer, replaced = RequestStream.answer, []

        def replace_first_result(stream: RequestStream, reply: Any) -> None:
            if not replaced:
                replaced.append(reply.results.pop())
                reply.results.append(uncertain)
            answer(stream, reply)

        monkeypatch.setattr(RequestStream, "answer", replace_first_result)
        assert (await store.call(increment, wire.IncrementResult)).value == 2
        assert len(replaced) == 1
        client = store.node.backends._clients.get(None, None)
        assert (await client.get("n")).value == b"2"
        assert [one.waiting for _, one in client.caller.dispatcher.open_sessions()] == [0]


async def test_rejected_local_write_reports_its_error_and_frees_its_sequence_number(
    tmp_path: Path,
) -> None:
    async with serving(tmp_path) as store:
        await store.put(b"k", b"text")
        call = store.call(api.IncrementRequest(key=b"k"), wire.IncrementResult)
        assert (await call.trailing_metadata())["kvorum-error"] == "NOT_AN_INTEGER"
        dispatcher = store.node.backends._clients.get(None, None).caller.dispatcher
        assert [session.waiting for _, session in dispatcher.open_sessions()] == [0]


async def test_concurrent_puts_share_log_entries_and_one_session(tmp_path: Path) -> None:
    async with serving(tmp_path) as store:
        first = await store.put(b"k", b"v")
        replica = store.node.core.manager.replicas[1]
        before = replica.applied[0]
        revisions = await asyncio.gather(*(store.put(b"%d" % n, b"v") for n in range(200)))
        assert sorted(revisions) == list(range(first + 1, first + 201))
        assert replica.applied[0] - before < 200
        assert (
            len(store.node.backends._clients.get(None, None).caller.dispatcher.open_sessions()) == 1
        )


async def test_read_only_txn_is_a_query(tmp_path: Path) -> None:
    async with serving(tmp_path) as store:
        await store.put(b"k", b"v")
        backend: Backend = store.node.backends.backend(ANONYMOUS_CALLER)
        batch, replica = wire.CommandBatch(), store.node.core.manager.replicas[1]
        batch.submissions.add().txn.success.add().range.key = b"k"
        assert is_read_only(batch.submissions[0].txn)
        before = replica.applied[0]
        for _ in range(20):
            result = await backend.read_txn(1, batch, 30)
            assert result.txn.results[0].range.items[0].value == b"v"
        assert replica.applied[0] - before < 20


async def test_local_write_above_the_frame_limit_is_rejected_like_a_forwarded_one(tmp_path):
    async with serving(
        tmp_path, request_bytes_max=9 << 20, value_bytes_max=8 << 20, segment_bytes=32 << 20
    ) as store:
        await store.put(b"k", b"v")
        call = store.call(api.PutRequest(key=b"k", value=bytes(8 << 20)), wire.PutResult)
        assert (await call.trailing_metadata())["kvorum-error"] == "LIMIT_EXCEEDED"
        dispatcher = store.node.backends._clients.get(None, None).caller.dispatcher
        assert [session.waiting for _, session in dispatcher.open_sessions()] == [0]


async def test_write_at_the_leader_needs_no_slot_for_a_client(tmp_path: Path) -> None:
    async with (
        serving(tmp_path, client_connections_max=1) as store,
        AsyncClient(store.node.config.listen) as kv,
    ):
        first = await kv.put("k", "native")
        assert await store.put(b"k", b"store") == first.revision + 1
        assert store.node.core.sessions.clients == 1


async def test_closed_local_stream_is_unregistered(tmp_path: Path) -> None:
    async with local_node(tmp_path) as node:
        stream = LocalStream(node.core.sessions.open(ANONYMOUS_CALLER))
        await stream.write(HELLO)
        assert ServerFrame.FromString(await stream.read()).hello.name == "n1"
        assert node.core.sessions.clients == 1
        await stream.close()
        assert node.core.sessions.clients == 0
        with pytest.raises(StreamBroken, match="closed"):
            await stream.read()


def test_request_with_explicit_default_values_is_accepted() -> None:
    assert parse(api.GetRequest, b"\x0a\x01k\x10\x00", Config()) == api.GetRequest(key=b"k")


@pytest.mark.parametrize("prefix", [b"", b"\x10\x00"])
def test_request_with_an_unknown_field_is_rejected(prefix: bytes) -> None:
    with pytest.raises(InvalidRequest, match="fields that this node does not know"):
        parse(api.GetRequest, prefix + b"\x0a\x01k\x78\x01", Config())
