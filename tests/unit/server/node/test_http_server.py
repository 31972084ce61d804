"""HTTP/1.1 on the main port and on the probe port."""

import asyncio
import contextlib
import dataclasses
import gc
import socket
from pathlib import Path

import grpc.aio
import pytest
from aiohttp import web
from grpc_health.v1 import health_pb2, health_pb2_grpc

from kvorum import AsyncClient
from kvorum_server.node.node import Node
from kvorum_server.storage.errors import StorageError
from kvorum_server.transport.open_files import PROBE_PORT_FILES_MAX
from tests.kit.cluster import eventually, free_ports
from tests.unit.server.api.http.raw_requests import ask
from tests.unit.server.node.node_setup import config_of, running

pytestmark = pytest.mark.uvloop


async def test_one_port_serves_http_grpc_and_frames(tmp_path: Path) -> None:
    async def scenario(node: Node) -> None:
        address = node.config.listen
        status, _, text = await ask(address, "GET /livez HTTP/1.1")
        assert (status, text) == (200, "ok\n")
        assert (await ask(address, "GET /livez HTTP/1.1", chunk_bytes=1))[0] == 200
        assert (await ask(address, "POST /livez HTTP/1.1"))[0] == 405
        assert (await ask(address, "PUT /nothing HTTP/1.1"))[0] == 404
        async with AsyncClient(address) as kv:
            await kv.put("a", "1")
        status, headers, page = await ask(address, "GET /metrics HTTP/1.1")
        assert status == 200
        assert headers["Content-Type"].startswith("text/plain; version=")
        assert 'kvorum_requests_total{operation="put",outcome="ok"} 1.0' in page
        assert 'kvorum_group_leads{group="1"} 1.0' in page
        assert 'kvorum_group_spare_voters{group="1"} 0.0' in page
        await eventually(lambda: serving(address), "the node has seen that it can serve")

    assert await running(config_of(tmp_path), scenario) == 0


async def test_unrouted_request_is_freed_without_a_collection(tmp_path: Path) -> None:
    async def is_freed() -> bool:
        return not any(type(one) is web.Request for one in gc.get_objects(0))

    async def scenario(node: Node) -> None:
        status, headers, text = await ask(node.config.listen, "POST /livez HTTP/1.1")
        assert (status, headers["Allow"], text) == (405, "GET,HEAD", "405: Method Not Allowed")
        await eventually(is_freed, "the request is freed")

    gc.disable()
    try:
        assert await running(config_of(tmp_path), scenario) == 0
    finally:
        gc.enable()


async def serving(address: str) -> bool:
    """Return whether the gRPC health service reports SERVING."""
    async with grpc.aio.insecure_channel(address) as channel:
        stub = health_pb2_grpc.HealthStub(channel)
        answer = await stub.Check(health_pb2.HealthCheckRequest())
        return bool(answer.status == health_pb2.HealthCheckResponse.SERVING)


@pytest.mark.slow
async def test_idle_keep_alive_connections_do_not_keep_probes_out(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    async def scenario(node: Node) -> None:
        address = node.config.listen
        host, port = address.rsplit(":", 1)
        assert (await ask(address, "GET /livez HTTP/9.9"))[0] == 400
        connections = []
        for _ in range(600):
            reader, writer = await asyncio.open_connection(host, int(port))
            writer.write(b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n")
            assert b"200" in await reader.readline()
            connections.append(writer)
        assert (await ask(address, "GET /livez HTTP/1.1"))[0] == 200
        async with AsyncClient(address) as kv:
            await kv.put("a", "1")
        for writer in connections:
            writer.close()

    assert await running(config_of(tmp_path), scenario) == 0
    assert "Traceback" not in "".join(capfd.readouterr())


async def test_incomplete_headers_count_against_the_memory_limit(tmp_path: Path) -> None:
    async def scenario(node: Node) -> None:
        tracker = node._server._listener._unauthenticated
        _, writer = await asyncio.open_connection(*node.config.listen.rsplit(":", 1))
        head = b"GET /livez HTTP/1.1\r\nHost: x\r\nPadding: " + b"x" * 5000
        for data, size in ((head, len(head)), (b"\r\n\r\n", 0)):
            writer.write(data)

            async def is_counted(size: int = size) -> bool:
                return tracker.buffered_bytes == size

            await eventually(is_counted, f"{size} buffered bytes")
        writer.close()

    assert await running(config_of(tmp_path), scenario) == 0


async def test_probe_port_serves_only_probes_and_metrics(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    probes = f"127.0.0.1:{port}"

    async def scenario(_: Node) -> None:
        async def is_ready() -> bool:
            return (await ask(probes, "GET /readyz HTTP/1.1"))[0] == 200

        await eventually(is_ready, "the node has seen that it can serve")
        for path in ("livez", "metrics"):
            assert (await ask(probes, f"GET /{path} HTTP/1.1"))[0] == 200
        assert (await ask(probes, "GET / HTTP/1.1"))[0] == 404

    assert await running(config_of(tmp_path, http_listen=probes), scenario) == 0


async def test_idle_connections_do_not_block_probe_port(tmp_path: Path) -> None:
    """Connections that are silent or only check liveness are evicted."""
    (port,) = free_ports(1)
    probes = f"127.0.0.1:{port}"

    async def scenario(node: Node) -> None:
        connections = []
        for number in range(PROBE_PORT_FILES_MAX + 1):
            _, writer = await asyncio.open_connection("127.0.0.1", port)
            if number % 2:
                writer.write(b"GET /livez HTTP/1.1\r\nHost: x\r\n\r\n")
            connections.append(writer)
        assert (await ask(probes, "GET /livez HTTP/1.1"))[0] == 200
        for writer in connections:
            writer.close()

    assert await running(config_of(tmp_path, http_listen=probes), scenario) == 0


async def test_probe_port_in_use_is_reported(tmp_path: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", free_ports(1)[0]))
        taken.listen()
        probes = f"127.0.0.1:{taken.getsockname()[1]}"
        with pytest.raises(StorageError, match="choose another --http-listen"):
            await Node(config_of(tmp_path, http_listen=probes)).run()


async def test_one_node_of_three_is_not_ready_and_reports_reason(tmp_path: Path) -> None:
    first, *others = free_ports(3)
    listen = f"127.0.0.1:{first}"
    names = ",".join(
        f"n{number}=127.0.0.1:{port}" for number, port in enumerate([first, *others], 1)
    )
    config = config_of(tmp_path, initial_cluster=names)
    node = Node(dataclasses.replace(config, listen=listen))
    task = asyncio.create_task(node.run())
    try:

        async def is_listening() -> bool:
            with contextlib.suppress(OSError):
                return (await ask(listen, "GET /livez HTTP/1.1"))[0] == 200
            return False

        await eventually(is_listening, "the node listens")
        status, _, text = await ask(listen, "GET /readyz HTTP/1.1")
        assert status == 503
        assert "[-] member: waiting for the other initial nodes" in text
        assert "disk" not in text, "passing checks are listed only with ?verbose"
        assert "[+] disk: ok" in (await ask(listen, "GET /readyz?verbose HTTP/1.1"))[2]
        assert not await serving(listen)
    finally:
        node.begin_stop()
        assert await task == 0
