"""etcd's API at the followers of a cluster."""

import asyncio
import contextlib
import io
import signal

import aiohttp
import grpc.aio
import pytest

from kvorum_proto import etcd_pb2 as pb
from kvorum_server.api.backend import statuses
from kvorum_server.api.etcd.watch_progress import NO_WATCH
from tests.kit.cluster import NodeProcess, loopback, running_cluster
from tests.kit.etcd_stub import UNLIMITED, EtcdStub
from tests.kit.etcd_watch import WatchClient
from tests.kit.local_etcd_api import failure

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]


@contextlib.asynccontextmanager
async def at_follower(cluster):
    leader = await cluster.leader()
    node = next(one for one in cluster.nodes if one is not leader)
    async with grpc.aio.insecure_channel(node.address, UNLIMITED) as channel:
        yield node, EtcdStub(channel)


async def test_serializable_read_includes_the_writes_that_its_node_acknowledged(cluster, kv):
    async with at_follower(cluster) as (_, etcd):
        for number in range(30):
            value = b"%d" % number
            revision = (await etcd.Put(pb.PutRequest(key=b"k", value=value))).header.revision
            end = b"l" if number % 2 else b""
            read = await etcd.Range(pb.RangeRequest(key=b"k", range_end=end, serializable=True))
            assert (read.kvs[0].value, read.header.revision) == (value, revision)
        for is_serializable in (True, False):
            future = pb.RangeRequest(key=b"k", revision=revision + 9, serializable=is_serializable)
            assert (await failure(etcd.Range(future)))[1] == statuses.FUTURE_REVISION.message


async def test_serializable_read_without_quorum_includes_the_last_acknowledged_write(tmp_path):
    # With long ticks, the leader stops before it sends the commit index separately.
    async with (
        running_cluster(tmp_path, options=["--tick-ms=50"]) as cluster,
        at_follower(cluster) as (node, etcd),
        contextlib.AsyncExitStack() as stack,
    ):
        await cluster.caught_up()
        for _ in range(3):
            revision = (await etcd.Put(pb.PutRequest(key=b"k"))).header.revision
        for other in cluster.nodes:
            if other is not node:
                other.signal(signal.SIGSTOP)
                stack.callback(other.signal, signal.SIGCONT)
        await asyncio.sleep(1)
        read = await etcd.Range(pb.RangeRequest(key=b"k", serializable=True), timeout=5)
        assert read.kvs[0].mod_revision == revision


async def test_serializable_read_finds_a_revision_that_the_leader_acknowledged(cluster, kv):
    async with at_follower(cluster) as (_, etcd):
        for _ in range(10):
            revision = (await kv.put("k", "v")).revision
            read = await etcd.Range(pb.RangeRequest(key=b"k", revision=revision, serializable=True))
            assert read.kvs[0].mod_revision == revision


async def test_backups_and_leader_transfer_do_not_wait_for_a_silent_follower(cluster, kv):
    await kv.put("k", "saved value")
    await cluster.caught_up()
    async with at_follower(cluster) as (node, etcd), contextlib.AsyncExitStack() as stack:
        leader = await cluster.leader()
        (silent,) = (one for one in cluster.nodes if one not in (node, leader))
        silent.signal(signal.SIGSTOP)
        stack.callback(silent.signal, signal.SIGCONT)
        blobs = [one.blob async for one in etcd.Snapshot(pb.SnapshotRequest())]
        assert b"saved value" in b"".join(blobs)
        async with asyncio.timeout(30):
            for source in ("", node.name):
                await kv.backup(io.BytesIO(), source=source, timeout=600)
            await kv.transfer_leadership(1, node.name, timeout=600)


async def test_read_only_txn_is_not_a_log_entry(cluster, kv):
    await kv.put("k", "v")
    leader, request = (
        await cluster.leader(),
        pb.TxnRequest(success=[{"request_range": {"key": b"k"}}]),
    )
    async with at_follower(cluster) as (_, etcd):
        before = await cluster.applied(leader)
        for _ in range(50):
            assert (await etcd.Txn(request)).responses[0].response_range.kvs[0].value == b"v"
        assert await cluster.applied(leader) - before < 50


async def test_progress_is_not_older_than_the_start_of_a_watch(cluster, kv):
    async with at_follower(cluster) as (_, etcd):
        client = WatchClient(etcd)
        await client.create(key=b"a")
        for _ in range(20):
            known = (await kv.put("b", "")).revision
            await client.create(key=b"c", start_revision=known + 1)
            await client.request_progress()
            response = await client.read()
            assert response.watch_id == NO_WATCH
            assert response.header.revision >= known


async def test_burst_of_large_puts_waits_for_admission(cluster, kv):
    async with at_follower(cluster) as (_, etcd):
        puts = [pb.PutRequest(key=b"k%d" % n, value=bytes(1 << 20)) for n in range(16)]
        responses = await asyncio.gather(*map(etcd.Put, puts))
        assert len({response.header.revision for response in responses}) == 16


async def test_outage_ends_the_stream_instead_of_cancelling_watches(tmp_path):
    """Relays share one connection, whose limit is lower than that of the node."""
    options = ["--client-watches-max=3", "--watch-silence-ms-max=2000"]
    async with (
        running_cluster(tmp_path, options=options) as cluster,
        contextlib.AsyncExitStack() as stack,
    ):
        leader = await cluster.leader()
        node = next(one for one in cluster.nodes if one is not leader)
        clients = []
        for _ in range(2):
            separate = (*UNLIMITED, ("grpc.use_local_subchannel_pool", 1))
            channel = await stack.enter_async_context(
                grpc.aio.insecure_channel(node.address, separate)
            )
            clients.append(WatchClient(EtcdStub(channel)))
            for key in (b"a", b"b", b"c"):
                await clients[-1].create(key=key)
        for other in cluster.nodes:
            if other is not node:
                other.signal(signal.SIGSTOP)
                stack.callback(other.signal, signal.SIGCONT)
        for client in clients:
            assert (await failure(client.read()))[0] == "UNAVAILABLE"


REQUIRE_LEADER = {"metadata": [("hasleader", "true")]}
NO_LEADER = ("UNAVAILABLE", statuses.NO_LEADER.message)


async def test_hasleader_survives_a_failover_but_not_the_loss_of_the_quorum(tmp_path):
    async with running_cluster(tmp_path) as cluster, at_follower(cluster) as (node, etcd):
        leader = await cluster.leader()
        early, late = WatchClient(etcd, **REQUIRE_LEADER), WatchClient(etcd, **REQUIRE_LEADER)
        await early.create(key=b"k")
        leader.kill()
        await late.create(key=b"k")
        await etcd.Put(pb.PutRequest(key=b"k"))
        assert (await early.read()).events
        assert (await late.read()).events

        renewals, patient = etcd.LeaseKeepAlive(**REQUIRE_LEADER), etcd.LeaseKeepAlive()
        for stream in (renewals, patient):
            await stream.write(pb.LeaseKeepAliveRequest(ID=1))
            await stream.read()
        next(one for one in cluster.nodes if one not in (node, leader)).kill()
        while "no leader" not in "".join((await etcd.Status(pb.StatusRequest())).errors):
            await asyncio.sleep(0.05)
        # The Go client logs in before it resumes a watch, possibly during an election.
        login = etcd.Authenticate(pb.AuthenticateRequest(name="ann"), **REQUIRE_LEADER)
        assert "authentication is not enabled" in (await failure(login))[1]
        for stream in (early, late, renewals):
            assert await failure(stream.read()) == NO_LEADER
        assert not patient.done()
        assert await failure(WatchClient(etcd, **REQUIRE_LEADER).create(key=b"k")) == NO_LEADER
        read = pb.RangeRequest(key=b"k", serializable=True)
        assert await failure(etcd.Range(read, **REQUIRE_LEADER)) == NO_LEADER
        assert (await etcd.Range(read)).kvs
        url = f"http://{node.address}/v3/kv/range"
        async with aiohttp.ClientSession(headers={"Grpc-Metadata-Hasleader": "true"}) as session:
            response = await session.post(url, json={"key": "aw==", "serializable": True})
            assert (await response.json())["message"] == NO_LEADER[1]


async def test_serializable_read_below_acknowledged_compaction_fails(cluster, kv):
    async with at_follower(cluster) as (_, etcd):
        for _ in range(10):
            revision = (await etcd.Put(pb.PutRequest(key=b"k"))).header.revision
            await etcd.Range(pb.RangeRequest(key=b"k"))
            await etcd.Compact(pb.CompactionRequest(revision=revision))
            past = pb.RangeRequest(key=b"k", revision=revision - 1, serializable=True)
            assert (await failure(etcd.Range(past)))[1] == statuses.COMPACTED.message


async def test_serializable_read_at_restarted_full_follower_is_current(cluster, kv):
    async with at_follower(cluster) as (node, etcd):
        await kv.put("k", "old")
        await etcd.Range(pb.RangeRequest(key=b"k"))
    node.kill()
    revision = (await kv.put("k", "new")).revision
    node.start("--disk-reserve-bytes", str(1 << 50))
    async with grpc.aio.insecure_channel(node.address) as channel, asyncio.timeout(60):
        await channel.channel_ready()
        request = pb.RangeRequest(key=b"k", serializable=True)
        while (read := await EtcdStub(channel).Range(request)).header.revision < revision:
            await asyncio.sleep(0.1)  # the node has not reached its leader yet
    assert [one.value for one in read.kvs] == [b"new"]


async def test_login_at_a_node_that_has_not_joined_fails_with_an_error_that_go_retries(tmp_path):
    location, absent = loopback(2)
    node = NodeProcess("n2", location, tmp_path, ["--join", absent.address])
    node.start()
    try:
        async with grpc.aio.insecure_channel(node.address) as channel:
            request = pb.AuthenticateRequest(name="ann")
            login = EtcdStub(channel).Authenticate(request, wait_for_ready=True, **REQUIRE_LEADER)
            status, message = await failure(login)
    finally:
        node.end()
    assert status == "UNAVAILABLE"
    assert "has not joined" in message
