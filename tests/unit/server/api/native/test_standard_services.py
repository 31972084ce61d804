"""The standard gRPC health and reflection services of a node."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory, text_format
from grpc_health.v1 import health_pb2
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_reflection.v1alpha.reflection_pb2 import ServerReflectionRequest, ServerReflectionResponse

from kvorum_server.api.native import health_service, reflection_service
from kvorum_server.node.node import Node
from kvorum_server.node.routes import SERVICES
from tests.kit.cluster import eventually
from tests.kit.local_etcd_api import serving
from tests.kit.local_node import local_node

SERVING, NOT_SERVING = HealthCheckResponse.SERVING, HealthCheckResponse.NOT_SERVING

LIST_RESPONSE = """
name: "list.proto" syntax: "proto3" dependency: "%s"
message_type {
  name: "HealthListResponse"
  field { name: "statuses" number: 1 label: LABEL_REPEATED type_name: "StatusesEntry" }
  nested_type {
    name: "StatusesEntry" options { map_entry: true }
    field { name: "key" number: 1 type: TYPE_STRING }
    field { name: "value" number: 2 type_name: ".grpc.health.v1.HealthCheckResponse" }
  }
}
"""


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    async with local_node(tmp_path) as node:

        async def is_serving() -> bool:
            return node._server.health._is_serving

        await eventually(is_serving, "the node is healthy")
        yield node


@pytest.fixture
async def channel(node: Node) -> AsyncIterator[grpc.aio.Channel]:
    async with grpc.aio.insecure_channel(node.config.listen) as channel:
        yield channel


def call_health(channel: grpc.aio.Channel, method: str, request: str | bytes = "") -> Any:
    if isinstance(request, str):
        request = HealthCheckRequest(service=request).SerializeToString()
    return channel.unary_stream(f"/{health_service.SERVICE}/{method}")(request, timeout=30)


async def next_status(call: Any) -> Any:
    return HealthCheckResponse.FromString(await call.read()).status


async def test_check_reports_the_node_and_each_service(channel: grpc.aio.Channel) -> None:
    for service in ("", *SERVICES):
        assert await next_status(call_health(channel, "Check", service)) == SERVING
    for service in ("kvorum.v1.Missing", "x" * 100_000):
        assert await call_health(channel, "Check", service).code() is grpc.StatusCode.NOT_FOUND


@pytest.mark.parametrize("method", ["Check", "Watch"])
async def test_malformed_health_request_is_rejected(channel: grpc.aio.Channel, method: str) -> None:
    assert await call_health(channel, method, b"\xff").code() is grpc.StatusCode.INVALID_ARGUMENT


async def test_node_without_a_cluster_is_not_serving(tmp_path: Path) -> None:
    async with (
        local_node(tmp_path, has_cluster=False, shutdown_grace_ms=100) as node,
        grpc.aio.insecure_channel(node.config.listen) as channel,
    ):
        assert await next_status(call_health(channel, "Check")) == NOT_SERVING


async def test_list_reports_every_service(channel: grpc.aio.Channel) -> None:
    pool = descriptor_pool.DescriptorPool()
    pool.AddSerializedFile(health_pb2.DESCRIPTOR.serialized_pb)
    schema = LIST_RESPONSE % health_pb2.DESCRIPTOR.name
    pool.Add(text_format.Parse(schema, descriptor_pb2.FileDescriptorProto()))
    kind: Any = message_factory.GetMessageClass(pool.FindMessageTypeByName("HealthListResponse"))
    statuses = kind.FromString(await call_health(channel, "List").read()).statuses
    assert {name: one.status for name, one in statuses.items()} == dict.fromkeys(
        ("", *SERVICES), SERVING
    )


async def test_watch_reports_each_change_and_ends_at_shutdown(
    node: Node, channel: grpc.aio.Channel
) -> None:
    watch, unknown = call_health(channel, "Watch"), call_health(channel, "Watch", "missing")
    assert await next_status(watch) == SERVING
    assert await next_status(unknown) == HealthCheckResponse.SERVICE_UNKNOWN
    node._server.health.set_serving(False)
    assert await next_status(watch) == NOT_SERVING
    assert await next_status(watch) == SERVING, "the next health check restores the status"
    node.begin_stop()
    assert await next_status(watch) == NOT_SERVING
    for call in (watch, unknown):
        with pytest.raises(grpc.aio.AioRpcError, match="the node is stopping"):
            await call.read()
        assert await call.code() is grpc.StatusCode.UNAVAILABLE


def reflect(channel: grpc.aio.Channel, service: str, *requests: bytes) -> Any:
    path = f"/{service}/ServerReflectionInfo"
    stub: Any = channel.stream_stream(path, None, ServerReflectionResponse.FromString)
    return stub(iter(requests), timeout=30)


@pytest.mark.parametrize("version", reflection_service.SERVICES)
async def test_reflection_describes_every_listed_service(
    channel: grpc.aio.Channel, version: str
) -> None:
    listing = ServerReflectionRequest(list_services="").SerializeToString()
    (listed,) = [one async for one in reflect(channel, version, listing)]
    names = [service.name for service in listed.list_services_response.service]
    assert set(names) == {*SERVICES, health_service.SERVICE, *reflection_service.SERVICES}
    requests = [
        ServerReflectionRequest(file_containing_symbol=name).SerializeToString()
        for name in (*names, "kvorum.v1.Missing")
    ]
    *found, missing = [one async for one in reflect(channel, version, *requests)]
    assert missing.error_response.error_code == grpc.StatusCode.NOT_FOUND.value[0]
    for name, response in zip(names, found, strict=True):
        encoded = response.file_descriptor_response.file_descriptor_proto[0]
        file = descriptor_pb2.FileDescriptorProto.FromString(encoded)
        assert name in [f"{file.package}.{service.name}" for service in file.service]


@pytest.mark.parametrize(
    "request_", [b"\xff", ServerReflectionRequest(host="x" * 5000).SerializeToString()], ids=len
)
async def test_invalid_reflection_request_is_rejected(
    channel: grpc.aio.Channel, request_: bytes
) -> None:
    call = reflect(channel, reflection_service.SERVICES[0], request_)
    assert await asyncio.wait_for(call.code(), 30) is grpc.StatusCode.INVALID_ARGUMENT


async def test_check_does_not_wait_for_the_periodic_update(tmp_path, monkeypatch):
    monkeypatch.setattr("kvorum_server.node.node.HEALTH_SECONDS", 1e9)
    async with serving(tmp_path) as served:
        await served.kv.put("k", "v")
        await served.kv.members()
        async with grpc.aio.insecure_channel(served.node.config.listen) as channel:
            assert await next_status(call_health(channel, "Check")) == SERVING
