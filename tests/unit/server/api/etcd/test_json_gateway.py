"""etcd's JSON gateway on one node. ``tests/etcd/test_json_gateway.py`` compares it with etcd's."""

import asyncio
import base64
import contextlib
import io
import json

import aiohttp
import pytest

from kvorum_proto import etcd_pb2 as pb
from kvorum_server.api.backend import statuses
from kvorum_server.api.etcd import json_exchange
from kvorum_server.api.etcd.json_gateway import PATHS
from kvorum_server.api.http import api_calls
from kvorum_server.node.shutdown import hand_over
from kvorum_server.transport.http2 import plain_call
from kvorum_server.transport.open_files import raise_open_file_limit
from tests.kit.cluster import eventually
from tests.kit.http2 import connected
from tests.kit.local_etcd_api import serving
from tests.kit.local_node import local_node

WATCH = {"create_request": {"key": "YQ=="}}
PUT = {"key": "YQ==", "value": "Yg=="}


@contextlib.asynccontextmanager
async def gateway(directory, **options):
    """Yield a node with its clients, and an HTTP session for it."""
    async with (
        serving(directory, **options) as served,
        aiohttp.ClientSession(f"http://{served.node.config.listen}") as http,
    ):
        yield served, http


async def post(http, path, document=None, **arguments):
    arguments.setdefault("data", io.BytesIO(json.dumps(document).encode()))
    async with http.post(f"/v3/{path}", **arguments) as response:
        return response.status, await response.json()


async def next_line(response):
    return json.loads(await response.content.readline())


def start_over_http2(client, path, document):
    response = client.start(path, [("content-type", "application/json")])
    client.send(response, json.dumps(document).encode(), end=True)
    client.flush()
    return response


def calls_of(served):
    return served.node._server._http._calls


async def until_running(served, count):
    async def is_reached():
        return calls_of(served).running == count

    await eventually(is_reached, f"{count} calls are running")


async def test_every_method_has_a_path(tmp_path):
    async with local_node(tmp_path) as node:
        assert set(node.etcd.methods) - {"etcdserverpb.KV/RangeStream"} <= set(PATHS.values())


async def test_health_fails_without_a_leader(tmp_path):
    async with (
        local_node(tmp_path, has_cluster=False) as node,
        aiohttp.ClientSession(f"http://{node.config.listen}") as http,
    ):
        health = await http.get("/health")
        assert (health.status, (await health.json())["health"]) == (503, "false")
        version = await (await http.get("/version")).json()
        assert version == {"etcdserver": "3.6.5", "etcdcluster": "3.6.0", "storage": "3.6.0"}
        assert (await post(http, "kv/put", PUT))[0] == 503


async def test_node_with_full_disk_is_ready_and_reports_the_disk(tmp_path):
    async with gateway(tmp_path, disk_reserve_bytes=1 << 60) as (_, http):

        async def is_ready_and_full():
            text = await (await http.get("/readyz?verbose")).text()
            return "[-] disk:" in text and text.endswith("readyz passed\n")

        await eventually(is_ready_and_full, "the node is ready although its disk is full")
        assert await (await http.get("/health")).json() == {"health": "true", "reason": ""}
        assert 'kvorum_check{check="disk"} 0.0' in await (await http.get("/metrics")).text()


async def test_largest_value_is_stored_and_a_larger_body_is_rejected(tmp_path):
    async with gateway(tmp_path) as (served, http):
        size = served.node.config.value_bytes_max - 16
        value = base64.b64encode(b"\xff" * size).decode()
        assert (await post(http, "kv/put", {**PUT, "value": value}))[0] == 200
        assert (await post(http, "kv/range", PUT))[1]["kvs"][0]["value"] == value
        for larger in ("AAAA" * 8 + value, "AAAA" * size):
            status, body = await post(http, "kv/put", {**PUT, "value": larger})
            assert (status, body["error"]) == (400, statuses.REQUEST_TOO_LARGE.message)
        assert calls_of(served).buffers.budget.used_bytes == 0


async def test_malformed_body_is_rejected_without_effect(tmp_path, monkeypatch):
    async def incomplete():
        yield b'{"key":'
        await asyncio.Future()

    async with gateway(tmp_path) as (served, http):
        for body, reason in (
            (b'{"key":"YQ=="', "ends in the middle"),
            (b'{"key":"YQ=="}{"key":"Yg=="}', "several"),
            (b"key=a", "but found 'key=a'"),
        ):
            status, error = await post(http, "kv/put", data=body)
            assert (status, error["code"], reason in error["message"]) == (400, 3, True)
        monkeypatch.setattr(json_exchange, "TRANSFER_SECONDS", 0.01)
        assert (await post(http, "kv/put", data=incomplete()))[0] == 504
        assert await served.kv.count() == 0


async def test_browsers_are_limited_to_the_nodes_own_origin(tmp_path):
    async with gateway(tmp_path, http_hosts="db.example") as (served, http):
        for headers in (
            {"Origin": "http://other.example"},
            {"Origin": "null"},
            {"Origin": "http://["},
            {"Origin": "http://rebound.example", "Host": "rebound.example"},
        ):
            assert (await post(http, "kv/put", PUT, headers=headers))[0] == 403
        assert await served.kv.count() == 0
        for headers in (
            {"Host": "any.example"},
            {"Origin": "http://db.example", "Host": "db.example"},
        ):
            assert (await post(http, "kv/put", PUT, headers=headers))[0] == 200


async def test_stream_responds_while_its_request_is_open(tmp_path):
    requests = asyncio.Queue()

    async def body():
        while True:
            yield await requests.get()

    async with gateway(tmp_path) as (served, http):
        await served.etcd.LeaseGrant(pb.LeaseGrantRequest(TTL=600, ID=7))
        requests.put_nowait(b'{"ID": 7} {"I')
        async with http.post("/v3/lease/keepalive", data=body()) as response:
            assert (await next_line(response))["result"]["TTL"] == "600"
            requests.put_nowait(b'D": "8"}')
            assert "TTL" not in (await next_line(response))["result"]
            requests.put_nowait(b"]")
            assert (await next_line(response))["error"]["grpc_code"] == 3


@pytest.mark.parametrize(("method", "path"), [("POST", "/v3/kv/put"), ("PUT", "/v1/kv/key")])
async def test_burst_of_1000_new_connections_is_served(tmp_path, method, path):
    raise_open_file_limit()
    async with (
        serving(tmp_path) as served,
        aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as http,
    ):

        async def put():
            url = f"http://{served.node.config.listen}{path}"
            async with http.request(method, url, json=PUT) as response:
                return response.ok

        assert await asyncio.gather(*(put() for _ in range(1000))) == [True] * 1000


async def test_watches_leave_capacity_for_probes_and_other_calls(tmp_path, monkeypatch):
    monkeypatch.setattr(plain_call, "RUNNING_MAX", 1)
    async with gateway(tmp_path, client_connections_max=40) as (served, http):
        async with connected(served.node.config.listen) as client:
            watches = [start_over_http2(client, "/v3/watch", WATCH) for _ in range(5)]
            await client.wait_until(lambda: all(b"created" in one.body for one in watches))
            responses = []
            while (response := await http.post("/v3/watch", json=WATCH)).status == 200:
                responses.append(response)
            assert (response.status, len(responses) > 30) == (429, True)
            assert response.headers["Transfer-Encoding"] == "chunked"
            assert (await next_line(response))["error"]["http_code"] == 429
            assert await (await http.get("/livez")).text() == "ok\n"
            renewal = start_over_http2(client, "/v3/lease/keepalive", {"ID": 7})
            await client.wait_until(lambda: renewal.is_over)
            assert renewal.headers[":status"] == "200"
            assert (await post(http, "kv/put", PUT))[0] == 200
            await client.wait_until(lambda: all(b"events" in one.body for one in watches))
        for response in responses:
            response.close()
        await until_running(served, 0)
        assert len(served.node.backends.streams) == 0


async def test_slow_watcher_over_http2_is_paused_and_misses_nothing(tmp_path):
    async with (
        serving(tmp_path) as served,
        connected(served.node.config.listen, window=1000) as client,
    ):
        watch = start_over_http2(client, "/v3/watch", WATCH)
        await client.wait_until(lambda: b"created" in watch.body)
        for _ in range(50):
            await served.kv.put("a", bytes(100_000))
        unsent = served.node.core.clients.replies.unsent_bytes
        assert unsent + calls_of(served).buffers.budget.used_bytes < 1_000_000
        client.grant(watch.stream_id, 1 << 30)
        client.flush()
        await client.wait_until(lambda: b'"version":"50"' in watch.body and watch.body[-1] == 10)
        results = [json.loads(line)["result"] for line in watch.body.splitlines()[1:]]
        versions = [event["kv"]["version"] for one in results for event in one["events"]]
        assert versions == [str(number) for number in range(1, 51)]


async def test_stalled_watchers_do_not_keep_large_events_from_others(tmp_path, monkeypatch):
    monkeypatch.setattr(api_calls, "STALL_SECONDS", 0.05)
    async with (
        gateway(tmp_path) as (served, http),
        connected(served.node.config.listen, window=1000) as client,
    ):
        calls_of(served).buffers.budget.bytes_max = 1_000_000
        stalled = [start_over_http2(client, "/v3/watch", WATCH) for _ in range(8)]
        await client.wait_until(lambda: all(b"created" in one.body for one in stalled))
        await served.kv.put("a", bytes(90_000))
        await client.wait_until(lambda: any(one.is_over for one in stalled))
        request = {"create_request": {"key": "YQ==", "start_revision": 1}}
        async with http.post("/v3/watch", json=request, read_bufsize=1 << 20) as reading:
            assert (await next_line(reading))["result"]["created"]
            assert len((await next_line(reading))["result"]["events"]) == 1


async def test_unfinished_requests_are_disconnected_at_the_memory_limit(tmp_path):
    async with gateway(tmp_path) as (served, http), contextlib.AsyncExitStack() as stack:
        budget = calls_of(served).buffers.budget
        budget.bytes_max = 250_000
        host, port = served.node.config.listen.split(":")
        ends = []
        for _ in range(3):
            reader, writer = await asyncio.open_connection(host, port)
            stack.callback(writer.close)
            head = b"POST /v3/kv/put HTTP/1.1\r\nHost: node\r\nContent-Length: 200000\r\n\r\n"
            writer.write(head + b'{"value":"' + b"A" * 100_000)
            ends.append(asyncio.gather(reader.read(), return_exceptions=True))
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        assert 0 < budget.used_bytes <= budget.bytes_max
        assert (await post(http, "kv/put", PUT))[0] == 200
        await stack.aclose()
        await until_running(served, 0)
        assert budget.used_bytes == 0


async def test_shutdown_ends_watches_and_finishes_other_calls(tmp_path):
    is_stopping = asyncio.Event()

    async def body():
        yield b'{"key":'
        await is_stopping.wait()
        yield b'"YQ=="}'

    async with gateway(tmp_path) as (served, http):
        node, watch = served.node, await http.post("/v3/watch", json=WATCH)
        assert (await next_line(watch))["result"]["created"]
        put = asyncio.create_task(post(http, "kv/put", data=body()))
        await until_running(served, 2)
        stopping = asyncio.create_task(hand_over(node.core, node._server, node.backends))
        error = (await next_line(watch))["error"]
        assert (error["grpc_code"], error["message"]) == (14, statuses.STOPPED.message)
        assert (await post(http, "kv/put", PUT))[0] == 503
        is_stopping.set()
        assert (await put)[0] == 200
        await stopping
