"""Tests of etcd's Watch service on a kvorum cluster of several nodes.

They cover watches on followers, faults, permissions and old releases. They also cover nodes that
have no replica of the watched keys and must forward events from another node.
"""

import asyncio
import contextlib
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import grpc.aio
import pytest

from kvorum import AsyncClient, Put
from kvorum_proto import etcd_pb2 as pb
from kvorum_server.api.backend import statuses
from kvorum_server.api.etcd.watch_progress import NO_WATCH
from tests.integration.support.forwarders import (
    Network,
    cluster_behind,
    is_peer_stream_of_n3,
    tags_by_node,
)
from tests.integration.support.released import RELEASES, installed
from tests.kit.cluster import Cluster, NodeProcess, eventually, running_cluster
from tests.kit.etcd_stub import UNLIMITED, EtcdStub
from tests.kit.etcd_watch import ALL_KEYS, WatchClient, changes_of
from tests.kit.guarded import guarded_cluster
from tests.kit.local_etcd_api import failure

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]

KEYS = [b"k%d" % number for number in range(8)]
PREFIX = {"key": b"k", "range_end": b"l"}
WAIT = {"wait_for_ready": True}


@contextlib.asynccontextmanager
async def watching(address: str) -> AsyncIterator[WatchClient]:
    async with grpc.aio.insecure_channel(address, UNLIMITED) as channel:
        yield WatchClient(EtcdStub(channel), **WAIT)


async def restart(cluster: Cluster, node: NodeProcess, *options: str) -> None:
    node.signal(signal.SIGTERM)
    await asyncio.to_thread(node.wait)
    node.modules = None
    node.start(*options)

    async def serves() -> bool:
        status = await cluster.status(node)
        return status is not None and all(group.leader for group in status.groups)

    await eventually(serves, f"{node.name} serves")


@pytest.fixture(scope="module")
def release_0_2() -> Path:
    return installed(RELEASES[1])


async def write_forever(kv: AsyncClient, prefix: bytes = b"") -> None:
    """Write all KEYS in every revision."""
    while True:
        await kv.txn(then=[Put(prefix + key, "") for key in KEYS])


async def follow(client: WatchClient, changes: list[tuple[int, bytes]], first: int) -> None:
    """Request a progress notification, and append events to `changes` until it arrives.

    Assert that `changes` then covers exactly the revisions from `first` to the notification's
    revision, and that no revision was split across responses.
    """
    await client.request_progress()
    while (response := await client.read()).watch_id != NO_WATCH:
        assert len(response.events) % len(KEYS) == 0
        assert not response.canceled
        changes += changes_of(response)
    revisions = range(first, response.header.revision + 1)
    assert changes == [(revision, key) for revision in revisions for key in KEYS]


async def test_leader_kill_loses_and_repeats_no_event(tmp_path):
    async with running_cluster(tmp_path) as cluster, cluster.client() as kv:
        leader, first = await cluster.leader(), await kv.current_revision() + 1
        follower, other = (node for node in cluster.nodes if node is not leader)
        writers = [asyncio.create_task(write_forever(kv)) for _ in range(2)]
        on_leader, on_follower = [], []
        async with (
            watching(leader.address) as lost,
            watching(follower.address) as kept,
            watching(other.address) as resumed,
        ):
            for client in (lost, kept):
                await client.create(key=b"idle")
                await client.create(**PREFIX, start_revision=first)
            while len(on_leader) < 400:
                await follow(lost, on_leader, first)
                await follow(kept, on_follower, first)
            leader.kill()
            with pytest.raises(grpc.aio.AioRpcError):  # noqa: PT012 - reads until the stream ends
                while True:
                    on_leader += changes_of(await lost.read())
            await resumed.create(**PREFIX, start_revision=on_leader[-1][0] + 1)
            wanted = len(on_leader) + 400
            while min(len(on_leader), len(on_follower)) < wanted:
                await follow(resumed, on_leader, first)
                await follow(kept, on_follower, first)
        for writer in writers:
            writer.cancel()


async def test_follower_includes_acknowledged_writes_in_start_and_progress(cluster, kv):
    leader = await cluster.leader()
    follower = next(node for node in cluster.nodes if node is not leader)
    async with watching(follower.address) as client:
        for _ in range(20):
            revision = (await kv.put("k", "")).revision
            created = await client.create(key=b"k")
            assert created.header.revision == revision
            assert await client.until_progress() == ([], revision)
            await client.cancel(created.watch_id)
            assert (await client.read()).canceled


async def test_node_without_a_replica_relays_whole_revisions(tmp_path):
    cluster = Cluster(tmp_path, 2, options=["--partitions", "2", "--replicas", "1"])
    relay, _ = cluster.nodes
    with contextlib.ExitStack() as stack:
        stack.callback(cluster.end)
        cluster.start()
        await cluster.ready()
        _, tag = await tags_by_node(cluster)
        await restart(cluster, relay, "--etcd-tag", tag.strip(b"{}").decode())
        async with cluster.client() as kv, watching(relay.address) as client:
            for key in KEYS:
                await kv.put(tag + key, bytes(300_000))
            await client.create(key=b"idle")
            await client.create(**PREFIX, prev_kv=True)
            first = (await kv.txn(then=[Put(tag + key, "") for key in KEYS])).revision
            changes = changes_of(await client.read())
            assert changes == [(first, key) for key in KEYS]
            writer = asyncio.create_task(write_forever(kv, tag))
            while len(changes) < 400:
                await follow(client, changes, first)
            writer.cancel()


async def test_cut_off_node_relays_and_then_ends_the_stream_so_that_clients_resume(tmp_path):
    network = Network()
    async with (
        cluster_behind(network, tmp_path) as direct,
        grpc.aio.insecure_channel(direct["n1"], UNLIMITED) as healthy,
        watching(direct["n3"]) as client,
    ):
        await client.create(key=b"k")
        for number in range(4):
            if number == 1:
                network.block(is_peer_stream_of_n3)
            put = await EtcdStub(healthy).Put(pb.PutRequest(key=b"k"))
            assert changes_of(await client.read()) == [(put.header.revision, b"k")]
        assert await client.until_progress() == ([], put.header.revision)
        network.block(
            lambda destination, head: (
                is_peer_stream_of_n3(destination, head)
                or (destination != "n3" and b"KV/Watch" in head)
            )
        )
        status, message = await failure(client.read())
        assert status == "UNAVAILABLE"
        assert statuses.NO_LEADER.message not in message


async def test_events_that_release_0_2_has_deleted_are_reported_as_compacted(tmp_path, release_0_2):
    cluster = Cluster(tmp_path, 1)
    (node,) = cluster.nodes
    node.modules = release_0_2
    with contextlib.ExitStack() as stack:
        stack.callback(cluster.end)
        cluster.start()
        async with cluster.client() as kv:
            revision = (await kv.put("k", "")).revision
            await kv.compact(revision)
            lease = await kv.grant_lease(1)

            async def has_expired() -> bool:
                return await kv.lease_info(lease) is None

            # The cleanup runs at the next tick, and a lease needs many ticks to expire.
            await eventually(has_expired, "the node has deleted the compacted events")
        await restart(cluster, node)
        async with cluster.client() as kv, watching(node.address) as client:
            await client.create(key=b"k", start_revision=revision)
            canceled = await client.read()
            assert (canceled.canceled, canceled.compact_revision) == (True, revision + 1)
            await kv.compact((await kv.put("k", "")).revision)
            await client.create(key=b"k", start_revision=revision + 1)
            assert changes_of(await client.read()) == [(revision + 1, b"k")]


async def test_watch_needs_read_permission_for_as_long_as_it_runs(tmp_path):
    async with guarded_cluster(tmp_path, 1) as cluster, cluster.client() as kv:
        files = cluster.authority.user("team")
        credentials = grpc.ssl_channel_credentials(
            *(Path(path).read_bytes() for path in (files.ca, files.key, files.certificate))
        )
        async with grpc.aio.secure_channel(cluster.endpoints, credentials, UNLIMITED) as channel:
            client = WatchClient(EtcdStub(channel))
            for wanted in (ALL_KEYS, {"key": b"team/", "range_end": b"\0"}, {"key": b"other"}):
                denied = await client.create(**wanted, start_revision=1)
                assert (denied.canceled, denied.watch_id) == (True, NO_WATCH)
                assert denied.cancel_reason.endswith(statuses.PERMISSION_DENIED.message)
            assert (await client.create(key=b"team/", range_end=b"team0")).watch_id == 0
            revision = (await kv.put("team/a", "")).revision
            assert changes_of(await client.read()) == [(revision, b"team/a")]
            await kv.revoke("team", prefix="team/", read=True)
            canceled = await client.read()
            assert (canceled.canceled, canceled.watch_id) == (True, 0)
            assert canceled.cancel_reason == denied.cancel_reason
