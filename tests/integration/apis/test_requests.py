"""Server-side request validation, tested over raw gRPC because the SDK validates first."""

from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import grpc
import grpc.aio
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from kvorum_proto import command_pb2 as wire
from kvorum_proto.kv_pb2 import ClientFrame, ClientHello, Inquiry, Proposal, Replies, ServerFrame
from kvorum_server.config.options import Config
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, eventually, running_cluster

if TYPE_CHECKING:
    type Call = grpc.aio.StreamStreamCall[bytes, bytes]

EXECUTE = "/kvorum.v1.KV/Execute"
SESSION = "/kvorum.v1.KV/Session"


def frame(*submissions: wire.Submission, **hello_fields: object) -> bytes:
    commands = wire.CommandBatch(submissions=submissions).SerializeToString()
    return raw_frame(commands, len(submissions), **hello_fields)


def raw_frame(commands: bytes, count: int = 1, **hello_fields: object) -> bytes:
    hello = ClientHello(**{"wire_version": 1, **hello_fields})  # type: ignore[arg-type]
    proposal = Proposal(group=1, ids=range(1, count + 1), commands=commands)
    return ClientFrame(hello=hello, proposals=[proposal]).SerializeToString()


def put(key: bytes, value: bytes) -> wire.Submission:
    return wire.Submission(put=wire.Put(key=key, value=value))


async def test_node_serves_valid_requests_and_rejects_invalid_ones(tmp_path: Path) -> None:
    """All checks share one node, which must keep serving after each invalid request."""

    async with running_cluster(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        async with grpc.aio.insecure_channel(node.address) as channel:
            await check_write_and_read(channel)
            await limits_are_typed(channel)
            await malformed_commands_are_typed(channel)
            await assert_invalid_calls_are_rejected(channel)
            await check_bad_frame_ends_only_its_stream(channel)
            await health_and_reflection_answer(channel)
        await cluster.ready()
        assert "Traceback" not in node.log


async def execute(channel: grpc.aio.Channel, request: bytes) -> list[wire.Result]:
    call = channel.unary_unary(EXECUTE, None, None)
    answer = ServerFrame.FromString(await call(request, timeout=WAIT_TIMEOUT_SECONDS))
    return [result for replies in answer.replies for result in replies.results]


async def check_write_and_read(channel: grpc.aio.Channel) -> None:
    (written,) = await execute(channel, frame(put(b"greeting", b"hello")))
    inquiry = Inquiry(group=1, ids=[2], queries=[wire.Query(get=wire.Get(key=b"greeting"))])
    get = ClientFrame(hello=ClientHello(wire_version=1), inquiries=[inquiry])
    (read,) = await execute(channel, get.SerializeToString())
    assert (read.get.item.key, read.get.item.value) == (b"greeting", b"hello")
    assert read.get.item.mod_revision == written.put.revision


async def limits_are_typed(channel: grpc.aio.Channel) -> None:
    """Send requests that exceed the server's limits, and check the error codes."""
    limits = Config()
    results = await execute(
        channel,
        frame(
            put(b"k" * (limits.key_bytes_max + 1), b"v"),
            put(b"k", b"v" * (limits.value_bytes_max + 1)),
            put(b"k", b"v" * (limits.request_bytes_max + 1)),
            put(b"fits", b"v"),
        ),
    )
    refused_results = [result.error.code for result in results if result.HasField("error")]
    assert refused_results == [wire.LIMIT_EXCEEDED] * 3
    assert sum(result.HasField("put") for result in results) == 1


async def malformed_commands_are_typed(channel: grpc.aio.Channel) -> None:
    unknown = put(b"k", b"v")
    unknown.MergeFromString(b"\xf8\x07\x01")  # field 127
    for commands in (b"\xff", wire.CommandBatch(submissions=[unknown]).SerializeToString()):
        (result,) = await execute(channel, raw_frame(commands))
        assert result.error.code == wire.MALFORMED
        assert result.error.message


async def assert_invalid_calls_are_rejected(channel: grpc.aio.Channel) -> None:
    for request, reason in (
        (frame(put(b"k", b"v"), cluster_id=b"another"), "check the endpoints"),
        (
            frame(put(b"k", b"v"), wire_version=7),
            "wire version 7, but this node supports only version 1",
        ),
        (b"\xff", "not a valid ClientFrame"),
    ):
        with pytest.raises(grpc.aio.AioRpcError, match=reason) as refused_call:
            await execute(channel, request)
        assert refused_call.value.code() is grpc.StatusCode.INVALID_ARGUMENT


async def check_bad_frame_ends_only_its_stream(channel: grpc.aio.Channel) -> None:
    good = channel.stream_stream(SESSION, None, None)(None)
    bad = channel.stream_stream(SESSION, None, None)(None)
    for call in (good, bad):
        await call.write(frame(put(b"k", b"v")))
        assert (await read(call)).HasField("hello")
        assert await replies_of(call)
    await bad.write(b"\xff\xff\xff")
    assert await bad.code() is grpc.StatusCode.INVALID_ARGUMENT
    await good.write(frame(put(b"k", b"still served")))
    (replies,) = await replies_of(good)
    assert replies.results[0].HasField("put")
    good.cancel()


async def read(call: Call) -> ServerFrame:
    data = await call.read()
    assert isinstance(data, bytes)
    return ServerFrame.FromString(data)


async def replies_of(call: Call) -> Sequence[Replies]:
    """Return the next replies, skipping the hello that is resent on each leader change."""
    while (frame := await read(call)).HasField("hello"):
        continue
    return frame.replies


async def health_and_reflection_answer(channel: grpc.aio.Channel) -> None:
    health = health_pb2_grpc.HealthStub(channel)
    for service in ("", "kvorum.v1.KV"):

        async def is_serving(service: str = service) -> bool:
            answer = await health.Check(health_pb2.HealthCheckRequest(service=service))
            return bool(answer.status == health_pb2.HealthCheckResponse.SERVING)

        await eventually(is_serving, "the node reports that it is ready")
    reflection = reflection_pb2_grpc.ServerReflectionStub(channel)

    async def reflection_requests() -> AsyncIterator[reflection_pb2.ServerReflectionRequest]:
        yield reflection_pb2.ServerReflectionRequest(list_services="")

    async for response in reflection.ServerReflectionInfo(reflection_requests()):
        names = {service.name for service in response.list_services_response.service}
        assert {"kvorum.v1.KV", "kvorum.v1.Cluster"} <= names
