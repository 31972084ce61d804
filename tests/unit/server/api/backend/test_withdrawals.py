"""In every API, a write that waits for admission is withdrawn when its caller gives up."""

import asyncio
import contextlib

import grpc.aio
import pytest

from kvorum import AsyncClient, UnknownOutcome
from kvorum_proto import command_pb2, etcd_pb2, store_pb2
from kvorum_server.replica.admission.work_limit import WorkLimit
from tests.kit.access import ANONYMOUS_CALLER
from tests.kit.cluster import eventually
from tests.kit.local_node import local_node

pytestmark = pytest.mark.interpreted

LONG_SECONDS = 60


async def library_put(kv, address, timeout):
    await kv.put("key", "late", timeout=timeout)


async def grpc_put(address, path, request, timeout):
    async with grpc.aio.insecure_channel(address) as channel:
        await channel.unary_unary(path)(request.SerializeToString(), timeout=timeout)


async def store_put(kv, address, timeout):
    request = store_pb2.PutRequest(key=b"key", value=b"late")
    await grpc_put(address, "/kvorum.v1.Store/Put", request, timeout)


async def etcd_put(kv, address, timeout):
    request = etcd_pb2.PutRequest(key=b"key", value=b"late")
    await grpc_put(address, "/etcdserverpb.KV/Put", request, timeout)


async def http_put(address, target, body, timeout):
    reader, writer = await asyncio.open_connection(*address.split(":"))
    with contextlib.closing(writer):
        head = f"{target} HTTP/1.1\r\nHost: {address}\r\nContent-Length: {len(body)}\r\n\r\n"
        writer.write(head.encode() + body)
        await asyncio.wait_for(reader.readline(), timeout)


async def rest_put(kv, address, timeout):
    await http_put(address, "PUT /v1/kv/key", b"late", timeout)


async def etcd_json_put(kv, address, timeout):
    await http_put(address, "POST /v3/kv/put", b'{"key": "a2V5", "value": "bGF0ZQ=="}', timeout)


@pytest.mark.parametrize("is_cancelled", [False, True], ids=["timeout", "cancelled"])
@pytest.mark.parametrize("put", [library_put, store_put, etcd_put, rest_put, etcd_json_put])
async def test_abandoned_write_is_never_applied(tmp_path, monkeypatch, put, is_cancelled):
    async with local_node(tmp_path) as node, AsyncClient(node.config.listen) as kv:
        address = node.config.listen
        await put(kv, address, LONG_SECONDS)  # opens the session
        assert (await kv.get("key")).value == b"late"
        await kv.put("key", "confirmed")
        admission = node.core.manager.replicas[1].admission

        async def is_waiting():
            return admission.has_waiting

        async def is_withdrawn():
            return not admission.has_waiting

        with monkeypatch.context() as overload:
            overload.setattr(WorkLimit, "free", lambda limit, unapplied: 0)
            call = asyncio.create_task(put(kv, address, LONG_SECONDS if is_cancelled else 2))
            await eventually(is_waiting, "the write to wait for admission")
            if is_cancelled:
                call.cancel()
            failures = (asyncio.CancelledError, TimeoutError, UnknownOutcome, grpc.aio.AioRpcError)
            with pytest.raises(failures):
                await call
            await eventually(is_withdrawn, "the withdrawal")
        await kv.put("other", "")
        assert (await kv.get("key")).value == b"confirmed"


@pytest.mark.parametrize("sessions", [True, False])
async def test_write_after_a_suspend_of_the_client_is_retried_and_applied_once(tmp_path, sessions):
    async with (
        local_node(tmp_path) as node,
        AsyncClient(node.config.listen, sessions=sessions) as kv,
    ):
        await kv.increment("count")
        link = kv._caller.dispatcher.directory.link(node.config.listen)
        offset = link.clock_offset
        link.clock_offset -= 3600  # the client's clock has stopped for an hour
        assert await kv.increment("count") == 2
        assert link.clock_offset > offset - 60


async def test_local_write_at_its_deadline_is_withdrawn_with_an_unknown_outcome(
    tmp_path, monkeypatch
):
    async with local_node(tmp_path) as node, AsyncClient(node.config.listen) as kv:
        backend = node.backends.backend(ANONYMOUS_CALLER)

        def put(value, timeout):
            batch = command_pb2.CommandBatch(submissions=[{"put": {"key": b"key", "value": value}}])
            return backend.command(1, batch, timeout)

        await put(b"confirmed", LONG_SECONDS)
        with monkeypatch.context() as overload:
            overload.setattr(WorkLimit, "free", lambda limit, unapplied: 0)
            with pytest.raises(UnknownOutcome, match="was sent and not answered"):
                await put(b"late", 0.3)
        await kv.put("other", "")
        assert (await kv.get("key")).value == b"confirmed"
