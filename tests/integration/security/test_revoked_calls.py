"""Calls that are open while their credentials or permissions are revoked."""

import asyncio
import contextlib

import pytest

from kvorum_proto import etcd_pb2 as etcd
from kvorum_proto import store_pb2 as store
from kvorum_proto.cluster_pb2 import BackupRequest
from kvorum_proto.net.tls import Tls, TlsFiles
from kvorum_proto.wire.stream import StreamBroken, dial
from kvorum_server.transport.status import Status
from tests.integration.support.secure_node import logged_in
from tests.kit.cluster import eventually
from tests.kit.http2 import WINDOW_MAX, connected, message
from tests.kit.local_etcd_api import failure

UNAUTHENTICATED = Status.UNAUTHENTICATED.value
REVOCATIONS = {
    "password": lambda kv: kv.set_password("app", "another"),
    "signing key": lambda kv: kv.rotate_token_key(),
    "user": lambda kv: kv.remove_user("app"),
    "read and write": lambda kv: kv.revoke("app", everything=True, read=True, write=True),
    "write": lambda kv: kv.revoke("app", everything=True, write=True),
}


async def revoke_token(kind, kv, stub, metadata):
    async def is_rejected():
        call = stub.Range(etcd.RangeRequest(key=b"none"), metadata=metadata)
        return (await call.code()).name == "UNAUTHENTICATED"

    if kind != "expiry":
        await REVOCATIONS[kind](kv)
    await eventually(is_rejected, "the token is rejected")


@pytest.mark.parametrize("kind", ["password", "signing key"])
async def test_request_that_arrives_after_the_revocation_is_rejected(tmp_path, kind):
    put = store.PutRequest(key=b"k").SerializeToString()
    paths = ("/kvorum.v1.Store/Get", "/kvorum.v1.Store/Put", "/kvorum.v1.Cluster/Backup")
    paths += ("/etcdserverpb.KV/Put", "/etcdserverpb.Lease/LeaseKeepAlive")
    lines = ("PUT /v1/kv/k", "POST /v3/kv/put", "PUT /api/key?key_base64=aw==&revision=0")
    async with (
        logged_in(tmp_path, dashboard_editing="on") as (node, kv, stub, metadata),
        connected(node.config.listen, ca=node.config.tls_ca) as client,
        contextlib.AsyncExitStack() as stack,
    ):
        address, tls, token = node.config.listen, Tls(TlsFiles(node.config.tls_ca)), metadata[0][1]
        backup = await dial(address, "Cluster/Backup", tls=tls, token=token)
        stack.push_async_callback(backup.close)
        uploads, body = [], b'{"key":"aw=="}'
        for line in lines:
            reader, writer = await asyncio.open_connection(*address.split(":"), ssl=tls.client())
            stack.callback(writer.transport.abort)
            writer.write(
                f"{line} HTTP/1.1\r\nHost: {address}\r\nAuthorization: Bearer {token}\r\n"
                f"Content-Length: {len(body)}\r\nExpect: 100-continue\r\n\r\n".encode()
            )
            assert b" 100 " in await reader.readuntil(b"\r\n\r\n")
            uploads.append((reader, writer))
        calls = [client.start(path, metadata) for path in paths]
        await client.round_trip()

        await revoke_token(kind, kv, stub, metadata)

        for call in calls:
            client.send(call, message(put), end=True)
        await client.wait_for_all()
        assert [call.status for call in calls] == [UNAUTHENTICATED] * len(calls)
        for reader, writer in uploads:
            writer.write(body)
            assert b" 401 " in await reader.readline()
        await backup.write(b"")
        with pytest.raises(StreamBroken, match="log in again"):
            await backup.read()
        assert await kv.get("k") is None


async def test_late_request_survives_a_change_of_another_user(tmp_path):
    async with (
        logged_in(tmp_path) as (node, kv, _, metadata),
        connected(node.config.listen, ca=node.config.tls_ca) as client,
    ):
        call = client.start("/kvorum.v1.Store/Put", metadata)
        await client.round_trip()
        await kv.add_user("other")
        client.send(call, message(store.PutRequest(key=b"k").SerializeToString()), end=True)
        await client.wait_for_all()
        assert call.status == 0


async def test_read_that_waits_for_a_slow_client_returns_no_later_value(tmp_path):
    span = etcd.RangeRequest(key=b"k", range_end=b"l")
    reads = [("/kvorum.v1.Store/Get", store.GetRequest(key=b"k"))] * 30
    reads += [("/etcdserverpb.KV/Range", span)]
    reads += [("/etcdserverpb.KV/Txn", etcd.TxnRequest(success=[{"request_range": span}]))]
    async with (
        logged_in(tmp_path) as (node, kv, stub, metadata),
        connected(node.config.listen, ca=node.config.tls_ca, window=0) as client,
    ):
        await kv.put("k", bytes(1 << 20))
        for path, request in reads:
            client.call(path, request.SerializeToString(), metadata)
            await client.round_trip()
        await revoke_token("signing key", kv, stub, metadata)
        await kv.put("k", "later")
        client.set_window(WINDOW_MAX)
        await client.wait_for_all()
        assert not any(b"later" in call.body for call in client.responses.values())
        assert {call.status for call in client.responses.values()} == {0, UNAUTHENTICATED}


@pytest.mark.parametrize("kind", REVOCATIONS)
async def test_waiter_without_access_leaves_the_queue(tmp_path, kind):
    async def has_keys(count):
        return len([item async for item in kv.scan(prefix="q/")]) == count

    async with logged_in(tmp_path) as (_, kv, stub, metadata):
        await kv.put("q/owner", "")
        for lease in (1, 2):
            await stub.LeaseGrant(etcd.LeaseGrantRequest(ID=lease, TTL=600), metadata=metadata)
        lock = stub.Lock(etcd.LockRequest(name=b"q", lease=1), metadata=metadata)
        campaign = stub.Campaign(etcd.CampaignRequest(name=b"q", lease=2), metadata=metadata)
        await eventually(lambda: has_keys(3), "both calls wait")
        await REVOCATIONS[kind](kv)
        await eventually(lambda: has_keys(1), "only the owner remains")
        expected = "PERMISSION_DENIED" if "write" in kind else "UNAUTHENTICATED"
        assert [(await failure(call))[0] for call in (lock, campaign)] == [expected] * 2
        assert await kv.get("q/owner") is not None


@pytest.mark.parametrize("kind", ["password", "signing key", "user", "capability", "expiry"])
async def test_running_backup_ends_at_a_revocation_but_not_at_token_expiry(tmp_path, kind):
    request = BackupRequest(group=1, can_confirm=True).SerializeToString()
    async with (
        logged_in(tmp_path, backup_slice_rows=1) as (node, kv, stub, metadata),
        connected(node.config.listen, ca=node.config.tls_ca, window=0) as client,
    ):
        await kv.put_many({**dict.fromkeys("abcdef", bytes(1 << 20)), "z": b"last value"})
        access = node.core.manager.access
        if kind == "expiry":
            metadata = [("token", access.issue(access.identify("app", ""), 3))]
        backup = client.call("/kvorum.v1.Cluster/Backup", request, metadata)
        await client.wait_until(lambda: backup.header_blocks)
        if kind == "capability":
            await kv.revoke("app", capabilities=["backup"])
        else:
            await revoke_token(kind, kv, stub, metadata)
        client.set_window(WINDOW_MAX)
        await client.wait_for_all()
        statuses = {"capability": Status.PERMISSION_DENIED.value, "expiry": 0}
        assert backup.status == statuses.get(kind, UNAUTHENTICATED)
        assert (b"last value" in backup.body) == (kind == "expiry")
        assert await kv.get("z") is not None
