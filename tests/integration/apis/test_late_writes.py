"""A node that resumes after a pause does not apply the writes that timed out during the pause."""

import asyncio
import base64
import contextlib
import signal

import aiohttp
import grpc.aio
import pytest

from kvorum import AsyncClient, UnknownOutcome
from kvorum_proto import etcd_pb2, store_pb2
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, running_cluster

TIMEOUT_SECONDS = 0.3
"""Shorter than the silence after which the client library would try another node."""


@contextlib.asynccontextmanager
async def library(address):
    async with AsyncClient(address) as kv:
        yield lambda key, value, timeout: kv.put(key, value, timeout=timeout)


@contextlib.asynccontextmanager
async def store(address):
    async with grpc.aio.insecure_channel(address) as channel:
        put = channel.unary_unary("/kvorum.v1.Store/Put", store_pb2.PutRequest.SerializeToString)
        yield lambda key, value, timeout: put(
            store_pb2.PutRequest(key=key, value=value), timeout=timeout
        )


@contextlib.asynccontextmanager
async def etcd(address):
    async with grpc.aio.insecure_channel(address) as channel:
        put = channel.unary_unary("/etcdserverpb.KV/Put", etcd_pb2.PutRequest.SerializeToString)
        yield lambda key, value, timeout: put(
            etcd_pb2.PutRequest(key=key, value=value), timeout=timeout
        )


@contextlib.asynccontextmanager
async def http(address, request_of):
    async with aiohttp.ClientSession(f"http://{address}", raise_for_status=True) as session:

        async def write(key, value, timeout):
            async with asyncio.timeout(timeout), request_of(session, key, value) as response:
                await response.read()

        yield write


def json_gateway(address):
    def request_of(session, key, value):
        body = {"key": base64.b64encode(key).decode(), "value": base64.b64encode(value).decode()}
        return session.post("/v3/kv/put", json=body)

    return http(address, request_of)


def rest(address):
    return http(address, lambda http, key, value: http.put(f"/v1/kv/{key.decode()}", data=value))


def rest_delete(address):
    return http(address, lambda http, key, _: http.delete(f"/v1/kv/{key.decode()}"))


APIS = [library, store, etcd, json_gateway, rest, rest_delete]


@pytest.mark.parametrize("is_closed", [False, True], ids=["open", "closed"])
@pytest.mark.parametrize("nodes", [1, 3], ids=["leader", "follower"])
async def test_write_that_timed_out_at_a_paused_node_is_dropped(tmp_path, nodes, is_closed):
    # The library would bypass a follower.
    apis = {api.__name__.encode(): api for api in APIS if nodes == 1 or api is not library}
    async with (
        running_cluster(tmp_path, nodes) as cluster,
        cluster.client() as kv,
        contextlib.AsyncExitStack() as clients,
    ):
        leader = await cluster.leader()
        node = next((node for node in cluster.nodes if node is not leader), leader)
        writes = {}
        for key, api in apis.items():
            writes[key] = await clients.enter_async_context(api(node.address))
            await kv.put(key, "")
            await writes[key](key, b"first", WAIT_TIMEOUT_SECONDS)  # opens connections and sessions
            await kv.put(key, "confirmed")

        async def time_out(key):
            with pytest.raises((UnknownOutcome, TimeoutError, grpc.aio.AioRpcError)):
                await writes[key](key, b"late", TIMEOUT_SECONDS)

        node.signal(signal.SIGSTOP)
        try:
            await asyncio.gather(*map(time_out, apis))
            if is_closed:
                await clients.aclose()
            await asyncio.sleep(0.1)  # the clients report that they gave up in the background
        finally:
            node.signal(signal.SIGCONT)
        async with rest(node.address) as put:
            await put(b"other", b"", WAIT_TIMEOUT_SECONDS)  # follows any late write
        values = {key: (item := await kv.get(key)) and item.value for key in apis}
        assert values == dict.fromkeys(apis, b"confirmed")
