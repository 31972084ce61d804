"""aetcd over gRPC, and etcd3gw and tooz over JSON, on a three-node cluster."""

import asyncio
import contextlib
import queue

from google.protobuf import descriptor_pool

from kvorum_proto import etcd_pb2
from tests.etcd.python_clients import require_module
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS


def host_and_port(node):
    host, _, port = node.address.rpartition(":")
    return {"host": host, "port": int(port)}


def test_aetcd_and_kvorum_share_the_descriptor_pool():
    theirs = require_module("aetcd.rpc").RangeRequest(key=b"a", limit=3)
    pool = descriptor_pool.Default()
    assert theirs.DESCRIPTOR.file.pool is etcd_pb2.DESCRIPTOR.pool is pool
    assert etcd_pb2.RangeRequest.FromString(theirs.SerializeToString()).limit == 3


async def test_aetcd_reads_writes_watches_and_locks(cluster, kv):
    aetcd = require_module("aetcd")
    async with (
        aetcd.Client(**host_and_port(cluster.nodes[0])) as one,
        aetcd.Client(**host_and_port(cluster.nodes[1])) as other,
    ):
        watch, lease = await other.watch_prefix(b"app/", prev_kv=True), await one.lease(600)
        await one.put(b"app/a", b"1")
        await one.put(b"app/b", b"2", lease=lease)
        assert (await other.get(b"app/a")).value == (await kv.get("app/a")).value == b"1"
        assert not await other.replace(b"app/a", b"0", b"3")
        assert await other.replace(b"app/a", b"1", b"3")
        assert [item.value for item in await one.get_prefix(b"app/")] == [b"3", b"2"]
        assert ((await lease.refresh()).TTL, await lease.keys()) == (600, [b"app/b"])
        await lease.revoke()
        events = aiter(watch)
        seen = [await anext(events) for _ in range(4)]
        assert [(event.kind, event.kv.key) for event in seen] == [
            ("PUT", b"app/a"),
            ("PUT", b"app/b"),
            ("PUT", b"app/a"),
            ("DELETE", b"app/b"),
        ]
        assert seen[-1].prev_kv.value == b"2"
        await watch.cancel()

        async with one.lock(b"lock"):
            assert not await other.lock(b"lock").acquire(timeout=0)
            waiter = asyncio.create_task(other.lock(b"lock").acquire(timeout=WAIT_TIMEOUT_SECONDS))
        assert await waiter
        assert sorted([member.name async for member in one.members()]) == ["n1", "n2", "n3"]
        assert (await one.status()).leader.name in ("n1", "n2", "n3")


def test_etcd3gw_reads_writes_watches_and_locks(cluster):
    etcd3gw, watch = require_module("etcd3gw"), require_module("etcd3gw.watch")
    one, other = (etcd3gw.client(**host_and_port(node)) for node in cluster.nodes[:2])
    with contextlib.ExitStack() as stack:
        stack.enter_context(one.session)
        stack.enter_context(other.session)
        events = queue.Queue()
        stack.callback(watch.Watcher(other, "app/", events.put, range_end="app0").stop)
        lease, large = one.lease(600), b"x" * 1_000_000
        assert one.create("app/a", "1")
        assert not other.create("app/a", "2")
        assert other.replace("app/a", "1", "3")
        one.put("app/b", large, lease=lease)
        assert [value for value, _ in other.get_prefix("app/")] == [b"3", large]
        assert (lease.refresh(), lease.keys()) == (600, [b"app/b"])
        lease.revoke()
        seen = [events.get(timeout=WAIT_TIMEOUT_SECONDS) for _ in range(4)]
        assert [event["kv"].get("value") for event in seen] == [b"1", b"3", large, None]
        assert seen[-1]["type"] == "DELETE"

        with one.lock("lock"):
            assert not other.lock("lock").acquire()
        assert other.lock("lock").acquire()
        assert len(one.members()) == 3
        assert one.status()["version"] == "3.6.5"


def test_tooz_coordinates_groups_and_locks(cluster):
    coordination = require_module("tooz.coordination")
    one, other = (
        coordination.get_coordinator(f"etcd3+http://{node.address}", node.name.encode())
        for node in cluster.nodes[:2]
    )
    with contextlib.ExitStack() as stack:
        for coordinator in (one, other):
            coordinator.start()
            stack.enter_context(coordinator.client.session)
            stack.callback(coordinator.stop)
        one.create_group(b"workers").get()
        for coordinator in (one, other):
            coordinator.join_group(b"workers").get()
            coordinator.heartbeat()
        assert one.get_members(b"workers").get() == {b"n1", b"n2"}
        other.leave_group(b"workers").get()
        assert one.get_members(b"workers").get() == {b"n1"}
        with one.get_lock(b"job"):
            assert not other.get_lock(b"job").acquire(blocking=False)
        with other.get_lock(b"job") as lock:
            assert lock.acquired
