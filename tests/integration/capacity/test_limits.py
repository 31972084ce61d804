"""Every limit on a request, lowered and raised, through every API, at the leader and a follower."""

import base64
import contextlib
import io
import json
from collections import namedtuple

import aiohttp
import grpc.aio
import pytest
from google.protobuf.json_format import MessageToDict

from kvorum import AsyncClient, LimitExceeded, Put
from kvorum_proto import command_pb2 as wire
from kvorum_proto import etcd_pb2 as pb
from kvorum_proto import store_pb2 as api
from tests.kit.cluster import eventually, running_cluster
from tests.kit.etcd_stub import UNLIMITED, EtcdStub

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]

MIB = 1 << 20
LOWERED = {
    "key_bytes_max": 64,
    "value_bytes_max": 1000,
    "request_bytes_max": 3000,
    "transaction_operations_max": 8,
    "lease_ttl_ms_max": 100_000,
    "client_watches_max": 3,
}
RAISED = {
    "key_bytes_max": 6000,
    "value_bytes_max": 3 * MIB,
    "request_bytes_max": 4 * MIB,
    "transaction_operations_max": 300,
    "lease_ttl_ms_max": 10**13,
}

Write = namedtuple("Write", "pairs ttl_seconds", defaults=[0])


def writes(limits, is_over):
    """Return a write for each limit that just keeps it, or just exceeds it."""
    value_max, request_max = limits["value_bytes_max"], limits["request_bytes_max"]
    fifth = request_max // 5 + (20 if is_over else -20)
    operations = limits["transaction_operations_max"] + is_over
    return {
        "key_bytes_max": Write([(b"k" * (limits["key_bytes_max"] + is_over), b"")]),
        "value_bytes_max": Write([(b"k", bytes(value_max + (1 if is_over else -20)))]),
        "request_bytes_max": Write([(b"k%d" % n, bytes(fifth)) for n in range(5)]),
        "transaction_operations_max": Write([(b"k%d" % n, b"") for n in range(operations)]),
        "lease_ttl_ms_max": Write([(b"k", b"")], limits["lease_ttl_ms_max"] // 1000 + is_over),
    }


def etcd_request(write):
    if write.ttl_seconds:
        return "LeaseGrant", "lease/grant", pb.LeaseGrantRequest(TTL=write.ttl_seconds)
    puts = [pb.PutRequest(key=key, value=value) for key, value in write.pairs]
    if len(puts) == 1:
        return "Put", "kv/put", puts[0]
    return "Txn", "kv/txn", pb.TxnRequest(success=[{"request_put": put} for put in puts])


async def is_accepted(call):
    try:
        await call
    except LimitExceeded:
        return False
    except grpc.aio.AioRpcError as error:
        if error.code().name not in ("INVALID_ARGUMENT", "OUT_OF_RANGE"):
            raise
        return False
    return True


class Apis:
    """Each method returns whether the API accepts a write, or None if it cannot express it."""

    def __init__(self, address, kv, channel, http):
        self.address, self.kv, self.channel, self.http = address, kv, channel, http

    async def library(self, write):
        puts = [Put(key, value, ttl=write.ttl_seconds or None) for key, value in write.pairs]
        return await is_accepted(self.kv.txn(then=puts))

    async def store(self, write):
        ttl_ms = write.ttl_seconds * 1000
        puts = [wire.Put(key=key, value=value, ttl_ms=ttl_ms) for key, value in write.pairs]
        request = api.TxnRequest(success=[wire.Operation(put=put) for put in puts])
        method = self.channel.unary_unary("/kvorum.v1.Store/Txn")
        return await is_accepted(method(request.SerializeToString(), timeout=60))

    async def etcd_grpc(self, write):
        method, _, request = etcd_request(write)
        return await is_accepted(getattr(EtcdStub(self.channel), method)(request, timeout=60))

    async def etcd_json(self, write):
        _, path, request = etcd_request(write)
        return await self._send(
            "POST", f"/v3/{path}", data=json.dumps(MessageToDict(request)).encode()
        )

    async def rest(self, write):
        (key, value), *others = write.pairs
        query = f"?ttl={write.ttl_seconds}" if write.ttl_seconds else ""
        path = f"/v1/kv/{key.decode()}{query}"
        return None if others else await self._send("PUT", path, data=value)

    async def dashboard(self, write):
        (key, value), *others = write.pairs
        if others or write.ttl_seconds:
            return None
        with contextlib.suppress(LimitExceeded):
            await self.kv.delete(key)
        path = f"/api/key?revision=0&key_base64={base64.urlsafe_b64encode(key).decode()}"
        return await self._send("PUT", path, data=value)

    async def _send(self, method, path, *, data):
        body = io.BytesIO(data)
        url = f"http://{self.address}{path}"
        async with self.http.request(method, url, data=body) as response:
            assert response.status in (200, 204, 400, 413), await response.text()
            return response.ok


async def check_writes(apis, limits):
    for name in ("library", "store", "etcd_grpc", "etcd_json", "rest", "dashboard"):
        for is_over in (False, True):
            for option, write in writes(limits, is_over).items():
                # As in etcd, one limit applies to a value and to a whole request.
                is_allowed = not is_over and not ("etcd" in name and option == "request_bytes_max")
                accepted = await getattr(apis, name)(write)
                assert accepted in (is_allowed, None), (name, option, is_over)


async def check_watch_limit(apis, limit):
    """Streams without watches count too, together with the watches of the other API."""
    store_watch = apis.channel.unary_stream("/kvorum.v1.Store/Watch")
    request = api.WatchRequest(key=b"k").SerializeToString()
    calls = [store_watch(request), *(EtcdStub(apis.channel).Watch() for _ in range(limit - 1))]
    await calls[0].read()
    for stream in calls[1:]:
        await stream.write(pb.WatchRequest(progress_request={}))
        await stream.read()
    assert await store_watch(request).code() is grpc.StatusCode.RESOURCE_EXHAUSTED
    calls.pop().cancel()

    async def has_capacity():
        with contextlib.suppress(grpc.aio.AioRpcError):
            calls.append(store_watch(request))
            return bool(await calls[-1].read())
        return False

    await eventually(has_capacity, "the cancelled stream is released")


@pytest.mark.parametrize("limits", [LOWERED, RAISED], ids=["lowered", "raised"])
async def test_limits_apply_alike_in_every_api_at_every_node(tmp_path, limits):
    options = [f"--{name.replace('_', '-')}={value}" for name, value in limits.items()]
    async with (
        running_cluster(tmp_path, options=[*options, "--dashboard-editing=on"]) as cluster,
        aiohttp.ClientSession() as http,
    ):
        leader = await cluster.leader()
        for node in (leader, next(one for one in cluster.nodes if one is not leader)):
            async with (
                AsyncClient(node.address, timeout=60) as kv,
                grpc.aio.insecure_channel(node.address, UNLIMITED) as channel,
            ):
                apis = Apis(node.address, kv, channel, http)
                await check_writes(apis, limits)
                if "client_watches_max" in limits:
                    await check_watch_limit(apis, limits["client_watches_max"])
