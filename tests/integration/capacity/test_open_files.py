"""Nodes that start with a limit of 1,024 open files, as in a container."""

import asyncio
import contextlib
import os
import re
import socket
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from kvorum import AsyncClient
from kvorum_proto import etcd_pb2, store_pb2
from kvorum_proto.kv_pb2 import ClientFrame, ClientHello
from kvorum_proto.wire.stream import ANSWER, HEAD
from kvorum_server.api.native.client_streams import WIRE_VERSION
from kvorum_server.config.initial_cluster import split_address
from kvorum_server.transport.open_files import raise_open_file_limit
from tests.integration.support.node_resources import open_files
from tests.kit.cluster import (
    WAIT_TIMEOUT_SECONDS,
    Cluster,
    Location,
    NodeProcess,
    eventually,
    free_ports,
    loopback,
)
from tests.kit.etcd_stub import EtcdStub
from tests.unit.server.api.http.raw_requests import ask

pytestmark = pytest.mark.slow

LIMIT = 1024
ROCKSDB_FILES = 256
HELLO = ClientFrame(hello=ClientHello(wire_version=WIRE_VERSION)).SerializeToString()
SESSION = b"kvorum/1 KV/Session\n" + HEAD.pack(len(HELLO)) + HELLO
LIVEZ = b"GET /livez HTTP/1.1\r\nHost: x\r\n\r\n"
REST_GET = b"GET /v1/kv/ready HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n"


@pytest.fixture
def held() -> Iterator[contextlib.ExitStack]:
    """Yield a stack that keeps more than 1,024 connections open until the test ends."""
    raise_open_file_limit()
    with contextlib.ExitStack() as stack:
        yield stack


def limited(count: int, option: str) -> list[Location]:
    """Return addresses and launch commands for `count` nodes that run under ``ulimit``.

    `option` is the ``ulimit`` flag that selects which limit to lower.
    """
    launcher = ("sh", "-c", f'ulimit {option} {LIMIT}; exec "$@"', "sh")
    return [Location(location.address, launcher) for location in loopback(count)]


def connect(held: contextlib.ExitStack, address: str, request: bytes, count: int) -> None:
    """Open `count` connections. On each, send `request` and wait until the node responds to it."""
    for _ in range(count):
        one = held.enter_context(
            socket.create_connection(split_address(address), WAIT_TIMEOUT_SECONDS)
        )
        one.sendall(request)
        # The first line of the native protocol is acknowledged before the request is accepted.
        for size in (len(ANSWER), 1) if request else ():
            assert one.recv(size), "the node closed a new connection"


def connect_grpc(held: contextlib.ExitStack, address: str, count: int) -> None:
    """Open `count` connections to kvorum's gRPC API, and as many to etcd's API."""
    options = (("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0))
    for _ in range(count):
        store, etcd = (held.enter_context(grpc.insecure_channel(address, options)) for _ in "ab")
        store.unary_unary("/kvorum.v1.Store/Get")(
            store_pb2.GetRequest(key=b"ready").SerializeToString(), timeout=WAIT_TIMEOUT_SECONDS
        )
        request = etcd_pb2.RangeRequest(key=b"ready", serializable=True)
        EtcdStub(etcd).Range(request, timeout=WAIT_TIMEOUT_SECONDS)


async def rejected(address: str) -> dict[str, float]:
    """Return the node's counts of rejected connections by limit, omitting zeros."""
    page = (await ask(address, "GET /metrics HTTP/1.1"))[2]
    found = re.findall(r'^kvorum_connections_rejected_total{limit="(\w+)"} (.+)$', page, re.M)
    assert found
    return {limit: float(count) for limit, count in found if float(count)}


async def wait_for_warning(node: NodeProcess, limit: str) -> None:
    async def is_logged() -> bool:
        return bool(re.search(rf"connections rejected .*limit={limit} ", node.log))

    await eventually(is_logged, f"the node logs rejections at the limit {limit}")


async def test_soft_limit_does_not_limit_clients(
    tmp_path: Path, held: contextlib.ExitStack
) -> None:
    cluster = Cluster(
        tmp_path, 1, locations=limited(1, "-Sn"), options=[f"--client-connections-max={LIMIT}"]
    )
    (node,) = cluster.nodes
    held.callback(cluster.end)
    cluster.start()
    await cluster.ready()
    connect(held, node.address, SESSION, LIMIT + 10)
    assert open_files(node) > LIMIT
    assert set(await rejected(node.address)) == {"client_streams"}
    await wait_for_warning(node, "client_streams")
    assert "low open file limit" not in node.log


async def fill_all_ports(held: contextlib.ExitStack, main: str, probes: str, dns: str) -> None:
    """Open more connections than the node accepts, on each of its ports and with each protocol."""
    connect_grpc(held, main, 10)
    connect(held, main, REST_GET, 50)
    connect(held, main, SESSION, 700)
    connect(held, probes, LIVEZ, 300)

    async def is_dns_full() -> bool:
        connect(held, dns, b"", 70)
        return "dns_connections" in await rejected(probes)

    await eventually(is_dns_full, "the DNS server rejects connections")


async def test_full_node_with_low_hard_limit_serves_peers_probes_and_storage(
    tmp_path: Path, held: contextlib.ExitStack
) -> None:
    options = ["--segment-bytes=64KiB", "--checkpoint-bytes=64KiB"]
    cluster = Cluster(tmp_path, 2, locations=limited(2, "-n"), options=options)
    held.callback(cluster.end)
    ports = {node: [f"127.0.0.1:{port}" for port in free_ports(2)] for node in cluster.nodes}
    for node, (probes, dns) in ports.items():
        node.start("--http-listen", probes, "--dns-listen", dns)
    await cluster.ready()
    async with cluster.client() as kv:
        identities = {node: (await kv.status(node.address)).identity for node in cluster.nodes}
    # The node with the lower identity opens the connection between two nodes.
    peer, full = sorted(cluster.nodes, key=identities.__getitem__)
    probes, dns = ports[full]
    await fill_all_ports(held, full.address, probes, dns)
    assert open_files(full) <= LIMIT - ROCKSDB_FILES

    # Every write needs both nodes, so the peer must reconnect to the full node.
    peer.kill()
    connect(held, full.address, SESSION, 10)
    peer.start()
    files_before = {path.name for path in full.data.rglob("*")}
    async with AsyncClient(cluster.endpoints, timeout=WAIT_TIMEOUT_SECONDS) as kv:
        for number in range(4):
            await kv.put(f"large/{number}", os.urandom(100_000))

    async def has_new_files() -> bool:
        new = {path.name for path in full.data.rglob("*")} - files_before
        return {".wal", ".sst"} <= {Path(name).suffix for name in new}

    async def is_ready() -> bool:
        responses = await asyncio.gather(
            *(ask(address, "GET /readyz HTTP/1.1") for address in (full.address, probes))
        )
        return all(status == 200 for status, _, _ in responses)

    await eventually(has_new_files, "the node creates a log segment and a RocksDB file")
    await eventually(is_ready, "the node is ready on both ports")
    connect(held, full.address, SESSION, 10)
    for address in (full.address, probes):
        assert (await ask(address, "GET /livez HTTP/1.1"))[0] == 200
    assert (await rejected(probes))["open_files"] > 100
    await wait_for_warning(full, "open_files")
    await wait_for_warning(full, "dns_connections")
    assert "low open file limit" in full.log
