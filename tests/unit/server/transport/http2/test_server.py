"""Routing, handlers that run in tasks, and plain HTTP requests, on a real node."""

import asyncio
from pathlib import Path

from kvorum_proto import store_pb2 as api
from kvorum_server.transport.context import ServicerContext
from kvorum_server.transport.http2.messages import MESSAGE_BYTES_MAX
from kvorum_server.transport.http2.plain_call import RUNNING_MAX, request_head, response_headers
from kvorum_server.transport.http2.router import PACKAGE
from kvorum_server.transport.status import Status
from tests.kit.http2 import Response, SocketClient, connected
from tests.kit.local_node import local_node
from tests.unit.server.transport.listener_setup import listening

GET = f"/{PACKAGE}Store/Get"


def fetch(client: SocketClient, path: str, method: str = "GET", *, end: bool = True) -> Response:
    return client.start(
        path, [(":method", method), (":authority", "localhost"), ("content-type", "")], end=end
    )


async def test_requests_are_routed_by_path_method_and_content_type(tmp_path: Path) -> None:
    request = api.GetRequest(key=b"k").SerializeToString()
    async with local_node(tmp_path) as node, connected(node.config.listen) as client:
        found = client.call(GET, request, [("content-type", "application/grpc+proto")])
        garbage, unknown = client.call(GET, b"\xff"), client.call("/no.Such/Method")
        as_json = client.call(GET, b"{}", [("content-type", "application/json")])
        as_web = client.call(GET, request, [("content-type", "application/grpc-web")])
        as_put = client.call(GET, request, [(":method", "PUT")])
        await client.wait_for_all()
    assert found.status == Status.OK.value
    assert garbage.status == Status.INVALID_ARGUMENT.value
    assert unknown.status == Status.UNIMPLEMENTED.value
    assert [one.headers[":status"] for one in (as_json, as_web, as_put)] == ["415", "415", "405"]


async def test_plain_requests_reach_the_http_server(tmp_path: Path) -> None:
    async with local_node(tmp_path) as node, connected(node.config.listen, window=100) as client:
        live, head = fetch(client, "/livez"), fetch(client, "/livez", "HEAD")
        missing, post = fetch(client, "/no/such/page"), fetch(client, "/livez", "POST", end=False)
        client.send(post, b"body", end=True)
        tunnel = client.start("", [(":method", "CONNECT"), (":scheme", ""), ("content-type", "")])
        client.send(tunnel, b"", end=True)
        metrics, page = fetch(client, "/metrics"), fetch(client, "/")
        cancelled = fetch(client, "/metrics")
        await client.wait_until(lambda: len(metrics.body) == len(cancelled.body) == 100)
        client.reset(cancelled)
        client.set_window(MESSAGE_BYTES_MAX)
        await client.wait_until(lambda: all(one.is_over for one in (metrics, page, post, tunnel)))
    statuses = [one.headers[":status"] for one in (live, head, missing, post, metrics, page)]
    assert statuses == ["200", "200", "404", "405", "200", "200"]
    assert tunnel.headers[":status"].startswith("4")
    assert (len(head.body), head.is_ended) == (0, True)
    for response in (live, metrics, page):
        assert len(response.body) == int(response.headers["content-length"]) > 0
        assert "connection" not in response.headers


async def test_unread_plain_responses_do_not_block_queued_requests(tmp_path: Path) -> None:
    async with local_node(tmp_path) as node, connected(node.config.listen, window=0) as client:
        responses = [fetch(client, "/livez") for _ in range(5 * RUNNING_MAX)]
        await client.wait_until(lambda: all(one.header_blocks for one in responses))
    assert {one.headers[":status"] for one in responses} == {"200"}


async def test_call_can_be_cancelled_during_an_endless_download() -> None:
    cancelled = asyncio.Event()

    async def download(context: ServicerContext) -> None:
        try:
            while True:
                await context.write(bytes(1 << 20))
        finally:
            cancelled.set()

    async with listening({"KV/Watch": download}) as address, connected(address) as client:
        response = client.call(f"/{PACKAGE}KV/Watch")
        await client.wait_until(lambda: len(response.body) > 8 << 20)
        client.reset(response)
        await client.wait_until(lambda: cancelled.is_set() or len(response.body) > 128 << 20)
        assert cancelled.is_set()


async def test_large_request_counts_against_the_budget_while_its_call_runs(tmp_path: Path) -> None:
    request = b"\x7a\x80\x80\x04" + bytes(64 << 10)  # an unknown field
    async with local_node(tmp_path) as node, connected(node.config.listen) as client:
        assert node._server is not None
        budget = node._server.http2.requests
        watch = client.call("/grpc.health.v1.Health/Watch", request)
        await client.wait_until(lambda: watch.body)
        assert budget.used_bytes > len(request)
        client.reset(watch)
        await client.round_trip()
        assert budget.used_bytes == 0


def test_request_is_converted_to_http_1_0() -> None:
    fields = [(b":method", b"GET"), (b":path", b"/a?b"), (b":authority", b"node"), (b"x", b"y")]
    fields += [(b"cookie", b"a=1"), (b"cookie", b"b=2"), (b"content-length", b"9")]
    assert request_head(fields) == b"GET /a?b HTTP/1.0\r\nhost: node\r\ncookie: a=1; b=2\r\nx: y"


def test_response_loses_its_hop_by_hop_headers() -> None:
    head = b"HTTP/1.0 404 Not Found\r\nConnection: close\r\nSet-Cookie: a=b:c"
    assert response_headers(head) == [(b":status", b"404"), (b"set-cookie", b"a=b:c")]
