"""A node's memory stays bounded under abusive and heavy gRPC clients, and others are still served.

Each test starts its own node with default options. The caps are on the growth of its peak memory.
"""

import asyncio
import contextlib
import signal
import threading
import zlib
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from kvorum_proto import store_pb2 as api
from kvorum_server.transport.http2.budgets import REQUEST_BYTES_MAX
from kvorum_server.transport.http2.engine import STREAM_WINDOW_BYTES
from kvorum_server.transport.http2.messages import MESSAGE_BYTES_MAX
from kvorum_server.transport.status import Status
from tests.integration.support.node_resources import memory_mib
from tests.kit import http2
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, NodeProcess, eventually, running_cluster
from tests.kit.http2 import ENHANCE_YOUR_CALM, Response, SocketClient, connected, frame, message

pytestmark = pytest.mark.timeout(240)

MIB = 1 << 20
VALUE = bytes(range(250)) * 4000
GET, PUT, SCAN, WATCH = (f"/kvorum.v1.Store/{name}" for name in ("Get", "Put", "Scan", "Watch"))
HEALTH_WATCH = "/grpc.health.v1.Health/Watch"
GET_LARGE = api.GetRequest(key=b"large").SerializeToString()
WATCH_EVENTS = api.WatchRequest(key=b"events").SerializeToString()
OK = Status.OK.value
BUSY = (Status.RESOURCE_EXHAUSTED.value, "BUSY")

REQUESTS_MIB = 128
"""Twice the request budget, because buffers are copied as they grow."""
REPLIES_MIB = 256
"""The default of ``replies_bytes_max``."""


class Harness:
    """A node, the connections of the test, and a well-behaved grpcio client in its own thread."""

    def __init__(self, node: NodeProcess, stack: contextlib.AsyncExitStack) -> None:
        self.node = node
        self._stack = stack
        self._channel = stack.enter_context(grpc.insecure_channel(node.address))
        self.stop_requested = threading.Event()

    async def connect(self, count: int, **windows: int) -> list[SocketClient]:
        enter = self._stack.enter_async_context
        return [await enter(connected(self.node.address, **windows)) for _ in range(count)]

    def _call(self, path: str, request: bytes) -> bytes:
        return bytes(
            self._channel.unary_unary(path, None, None)(request, timeout=WAIT_TIMEOUT_SECONDS)
        )

    async def put(self, key: bytes, value: bytes) -> None:
        request = api.PutRequest(key=key, value=value).SerializeToString()
        await asyncio.to_thread(self._call, PUT, request)

    def check_served(self) -> None:
        """Write and read, without retries, until the test is over and once more after that."""
        is_last = False
        while not is_last:
            is_last = self.stop_requested.wait(0.1)
            self._call(PUT, api.PutRequest(key=b"small", value=b"1").SerializeToString())
            assert VALUE in self._call(GET, GET_LARGE)


@contextlib.asynccontextmanager
async def check_bounded(directory: Path, growth_mib: int) -> AsyncIterator[Harness]:
    async with running_cluster(directory, 1) as cluster, contextlib.AsyncExitStack() as stack:
        harness = Harness(cluster.nodes[0], stack)
        await harness.put(b"large", VALUE)
        before = memory_mib(harness.node, "VmRSS")
        served = asyncio.create_task(asyncio.to_thread(harness.check_served))
        try:
            yield harness
        finally:
            harness.stop_requested.set()
            await served
        assert memory_mib(harness.node, "VmHWM") - before < growth_mib
        assert "Traceback" not in harness.node.log


def responses_of(clients: list[SocketClient]) -> list[Response]:
    return [response for client in clients for response in client.responses.values()]


async def upload(client: SocketClient, response: Response, body: bytes, *, end: bool) -> None:
    """Send `body` within the flow-control windows, until the call ends."""
    step = 256 << 10
    for start in range(0, len(body), step):

        def may_send(sent: int = start + step) -> bool:
            window = STREAM_WINDOW_BYTES + response.returned_window
            return response.is_over or (client.send_window >= step and sent <= window)

        await client.wait_until(may_send)
        if response.is_over:
            return
        client.send(response, body[start : start + step], end=end and start + step >= len(body))
    await client.round_trip()


async def wait_for_eviction(clients: list[SocketClient]) -> None:
    """Wait until the node has discarded unread replies, which it does only at its budget."""

    async def is_evicted() -> bool:
        for client in clients:
            client.ping()  # a client that does not read notices a closed socket only by writing
            client.flush()
        codes = {response.reset_code for response in responses_of(clients)}
        return ENHANCE_YOUR_CALM in codes or any(client.is_lost for client in clients)

    await eventually(is_evicted, "the node discards unread replies")


# --- Requests ---


@pytest.mark.parametrize(("connections", "streams"), [(1, 400), (100, 4)])
@pytest.mark.rotated(after=1)
async def test_incomplete_messages_are_bounded(
    tmp_path: Path, connections: int, streams: int
) -> None:
    body = message(VALUE)[:-1]
    async with check_bounded(tmp_path, REQUESTS_MIB) as harness:
        clients = await harness.connect(connections)
        for client in clients * streams:
            await upload(client, client.start(PUT), body, end=False)
        errors = Counter(response.error for response in responses_of(clients))
        assert errors[BUSY] > 300


async def test_streams_without_a_message_are_bounded(tmp_path: Path) -> None:
    async with check_bounded(tmp_path, REQUESTS_MIB) as harness:
        clients = await harness.connect(12)
        for client in clients:
            for _ in range(10_000):
                client.start(GET)
            await client.round_trip()
        assert BUSY in {response.error for response in responses_of(clients)}


async def test_large_requests_of_endless_calls_are_bounded(tmp_path: Path) -> None:
    unknown_field = b"\x7a\x80\x80\x0c" + bytes(192 << 10)
    async with check_bounded(tmp_path, 2 * REQUESTS_MIB) as harness:
        clients = await harness.connect(4)
        for client in clients * 300:
            await upload(client, client.start(HEALTH_WATCH), message(unknown_field), end=True)
        for client in clients:
            await client.round_trip()  # the last upload may have evicted another client's call
        running = [response for response in responses_of(clients) if not response.is_over]
        assert 0 < len(running) <= REQUEST_BYTES_MAX // len(unknown_field)


async def test_messages_that_expand_a_thousandfold_are_bounded(tmp_path: Path) -> None:
    sizes = (MESSAGE_BYTES_MAX, 4 * MESSAGE_BYTES_MAX)
    bodies = [message(zlib.compress(bytes(size)), compressed=True) for size in sizes]
    async with check_bounded(tmp_path, REQUESTS_MIB) as harness:
        (client,) = await harness.connect(1)
        for body in bodies * 150:  # together they fit in the connection's window
            client.send(client.start(PUT, [("grpc-encoding", "deflate")]), body, end=True)
        await client.wait_for_all()
        errors = Counter(response.error for response in responses_of([client]))
        assert errors[BUSY] > 0
        assert errors[OK, None] == 0


def flood_of(kind: str, client: SocketClient) -> None:
    if kind == "resets":
        for _ in range(5000):
            client.reset(client.call(GET, GET_LARGE))
    elif kind == "pings":
        client.output += frame(http2.PING, 0, 0, bytes(8)) * 50_000
    elif kind == "settings":
        client.output += frame(http2.SETTINGS, 0, 0) * 50_000
    elif kind == "continuations":
        client.output += frame(http2.HEADERS, 0, 1) + frame(http2.CONTINUATION, 0, 1) * 50_000
    else:  # after the first request, HPACK encodes the value in one byte
        for _ in range(5000):
            client.headers(
                client.add_response().stream_id,
                [*http2.request_headers(GET), *[("x-large", "x" * 3500)] * 4],
            )


@pytest.mark.parametrize("kind", ["resets", "pings", "settings", "continuations", "headers"])
async def test_floods_of_frames_are_bounded(tmp_path: Path, kind: str) -> None:
    async with check_bounded(tmp_path, REQUESTS_MIB) as harness:
        for client in await harness.connect(8):
            flood_of(kind, client)
            is_abusive = kind not in ("resets", "headers")
            if is_abusive:
                # A round trip could end with the acknowledgement of an early ping of the flood.
                await client.wait_until(lambda: False)
            else:
                await client.round_trip()
            assert client.is_lost == is_abusive


async def test_silent_and_slow_connections_are_closed(tmp_path: Path) -> None:
    async with check_bounded(tmp_path, 32) as harness:
        host, _, port = harness.node.address.rpartition(":")
        (without_call,) = await harness.connect(1)
        streams = [await asyncio.open_connection(host, int(port)) for _ in range(3)]
        for (_, writer), size in zip(streams, (0, 10, len(http2.PREFACE)), strict=True):
            writer.write(http2.PREFACE[:size])
        for reader, writer in streams:
            with contextlib.closing(writer), contextlib.suppress(ConnectionError):
                await asyncio.wait_for(reader.read(), WAIT_TIMEOUT_SECONDS)
        # A complete preface marks a quiet gRPC client, which keeps its connection.
        response = without_call.call(PUT, api.PutRequest(key=b"k").SerializeToString())
        await without_call.wait_for_all()
        assert response.status == OK


async def test_cancelled_writes_count_until_they_are_answered(tmp_path: Path) -> None:
    request = api.PutRequest(key=b"k", value=VALUE).SerializeToString()
    async with running_cluster(tmp_path) as cluster:
        leader = await cluster.leader()
        async with connected(leader.address) as client:
            client.call(PUT, request)
            await client.wait_for_all()
            before = memory_mib(leader, "VmRSS")
            for node in cluster.nodes:
                if node is not leader:
                    node.signal(signal.SIGSTOP)
            probes = []
            for number in range(300):
                response = client.start(PUT)
                await upload(client, response, message(request), end=True)
                client.reset(response)
                if number % 50 == 49:  # alone, these few writes would all be admitted
                    probes.append(client.start(PUT, [("grpc-timeout", "600m")]))
                    await upload(client, probes[-1], message(request), end=True)
            await client.wait_until(lambda: all(probe.is_over for probe in probes))
            assert BUSY in {probe.error for probe in probes}
            assert memory_mib(leader, "VmHWM") - before < REQUESTS_MIB
            for node in cluster.nodes:
                node.signal(signal.SIGCONT)

            async def is_served() -> bool:
                response = client.start(PUT)
                await upload(client, response, message(request), end=True)
                await client.wait_until(lambda: response.is_over)
                return response.status == OK

            await eventually(is_served, "the cancelled writes have returned their share")


# --- Replies that are not read ---


@pytest.mark.parametrize("blocked", ["window", "connection_window", "socket"])
@pytest.mark.rotated(after=1)
async def test_unread_large_replies_are_bounded(tmp_path: Path, blocked: str) -> None:
    async with check_bounded(tmp_path, REPLIES_MIB) as harness:
        clients = await harness.connect(60, **({} if blocked == "socket" else {blocked: 0}))
        for client in clients:
            if blocked == "socket":
                client.transport.pause_reading()
            for _ in range(30):
                client.call(GET, GET_LARGE)
            client.flush()
        await wait_for_eviction(clients)


@pytest.mark.parametrize(("connections", "streams"), [(8, 50), (200, 2)])
@pytest.mark.rotated(after=1)
async def test_unread_scans_are_bounded(tmp_path: Path, connections: int, streams: int) -> None:
    request = api.ScanRequest(prefix=b"scan/").SerializeToString()
    async with check_bounded(tmp_path, REPLIES_MIB) as harness:
        for number in range(5):
            await harness.put(b"scan/%d" % number, VALUE)
        clients = await harness.connect(connections, window=0)
        for client in clients * streams:
            client.call(SCAN, request)
        await wait_for_eviction(clients)


async def connect_watchers(harness: Harness, streams: int) -> SocketClient:
    (client,) = await harness.connect(1, window=http2.DEFAULT_WINDOW)
    for _ in range(streams):
        client.call(WATCH, WATCH_EVENTS)
    await client.wait_for_each(lambda response: response.header_blocks)
    return client


@pytest.mark.parametrize(("connections", "streams"), [(1, 400), (200, 2)])
@pytest.mark.rotated(after=1)
async def test_watchers_that_do_not_read_lose_no_event(
    tmp_path: Path, connections: int, streams: int
) -> None:
    values = [b"%d" % number + VALUE for number in range(2)]
    async with check_bounded(tmp_path, REPLIES_MIB) as harness:
        clients = [await connect_watchers(harness, streams) for _ in range(connections)]
        for value in values:
            await harness.put(b"events", value)
        if connections > 1:  # a single connection is held to its share for much longer
            await wait_for_eviction(clients)
        size = sum(map(len, values))
        for client in clients:
            client.set_window(http2.WINDOW_MAX)
            await client.wait_for_each(lambda one: one.is_over or len(one.body) > size)
            await client.round_trip()
            for response in client.responses.values():
                batches = map(api.Changes.FromString, response.messages)
                seen = [change.item.value for batch in batches for change in batch.changes]
                # A watcher that is reset has a gapless prefix, from which it can resume.
                is_reset = response.reset_code == ENHANCE_YOUR_CALM
                assert seen == (values[: len(seen)] if is_reset else values)
                response.body.clear()


# --- Heavy use that must not be rejected ---


@pytest.mark.parametrize(("key", "count"), [(b"large", 256), (b"large", 2000), (b"small", 4000)])
@pytest.mark.rotated(after=1)
async def test_concurrent_gets_all_succeed(tmp_path: Path, key: bytes, count: int) -> None:
    request = api.GetRequest(key=key).SerializeToString()
    async with (
        check_bounded(tmp_path, REPLIES_MIB) as harness,
        grpc.aio.insecure_channel(harness.node.address) as channel,
    ):
        await harness.put(b"small", b"1")
        get = channel.unary_unary(GET, None, len)
        sizes = await asyncio.gather(*(get(request, timeout=100) for _ in range(count)))
        assert min(sizes) > (len(VALUE) if key == b"large" else 0)


async def test_concurrent_puts_all_succeed(tmp_path: Path) -> None:
    async with check_bounded(tmp_path, REQUESTS_MIB) as harness:
        (client,) = await harness.connect(1)
        for number in range(4000):
            client.call(PUT, api.PutRequest(key=b"%d" % number, value=b"v").SerializeToString())
        await client.wait_for_all()
        assert {response.status for response in responses_of([client])} == {OK}


@pytest.mark.parametrize("connections", [1, 100])
@pytest.mark.rotated(after=1)
async def test_concurrent_scans_all_succeed(tmp_path: Path, connections: int) -> None:
    request = api.ScanRequest(prefix=b"scan/").SerializeToString()
    async with check_bounded(tmp_path, REPLIES_MIB) as harness:
        for number in range(2):
            await harness.put(b"scan/%d" % number, VALUE)
        clients = await harness.connect(connections)
        for client in clients * (100 // connections):
            client.call(SCAN, request)
        await asyncio.gather(*(client.wait_for_all() for client in clients))
        assert {(one.status, len(one.messages)) for one in responses_of(clients)} == {(OK, 2)}


@pytest.mark.parametrize("connections", [1, 200])
@pytest.mark.rotated(after=1)
async def test_thousand_watchers_all_receive_a_large_value(
    tmp_path: Path, connections: int
) -> None:
    async with (
        check_bounded(tmp_path, REPLIES_MIB) as harness,
        contextlib.AsyncExitStack() as stack,
    ):
        options = [("grpc.use_local_subchannel_pool", 1)]
        channels = [
            await stack.enter_async_context(
                grpc.aio.insecure_channel(harness.node.address, options)
            )
            for _ in range(connections)
        ]
        watches = [
            channel.unary_stream(WATCH, None, len)(WATCH_EVENTS)
            for channel in channels * (1000 // connections)
        ]
        await asyncio.gather(*(watch.read() for watch in watches))

        async def receive_value(watch: Any) -> None:
            while await watch.read() < len(VALUE):  # progress notifications are small
                continue

        await asyncio.gather(harness.put(b"events", VALUE), *map(receive_value, watches))
        assert not any(watch.done() for watch in watches)
