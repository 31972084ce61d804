"""Tests of the classes behind ``kvorum mirror``, which copies keys between clusters.

Both sides are kvorum clusters, accessed through kvorum's own API or through the etcd API.
"""

import asyncio
import signal
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from kvorum import AsyncClient, Watch
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.mirror.etcd_connection import EtcdConnection
from kvorum_cli.mirror.etcd_store import EtcdStore
from kvorum_cli.mirror.kvorum_store import KvorumStore
from kvorum_cli.mirror.leases import Leases
from kvorum_cli.mirror.marker import Markers
from kvorum_cli.mirror.progress import Display, Progress
from kvorum_cli.mirror.runner import compare, connected
from kvorum_cli.mirror.scope import Scope
from kvorum_cli.mirror.session import ForeignWrite, Mirror, Session
from kvorum_cli.mirror.side import Side
from kvorum_cli.mirror.store import KeyState, Rejected, Revisions, Store
from kvorum_cli.mirror.writer import Writer
from kvorum_proto import etcd_pb2 as etcd
from kvorum_proto.wire.grpc_stream import dial
from kvorum_proto.wire.stream import StreamBroken
from tests.kit.cluster import (
    UNREACHABLE,
    WAIT_TIMEOUT_SECONDS,
    Cluster,
    reusable_cluster,
    running_cluster,
)

ALL = Scope()


class Done(Exception):
    """An exception that a test raises inside a task group to cancel the group's tasks."""


class StalledTasks(asyncio.TaskGroup):
    """A task group that discards its tasks instead of running them.

    A test uses it to keep the mirror's background watch from seeing any write.
    """

    def create_task(self, coro: Any, **options: Any) -> Any:
        coro.close()


@pytest.fixture(scope="module")
def second(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with reusable_cluster(tmp_path_factory.mktemp("second"), 1) as cluster:
        yield cluster


def side_of(endpoints: str, scheme: str = "") -> Side:
    return Side("source", scheme, tuple(endpoints.split(",")), WAIT_TIMEOUT_SECONDS)


@asynccontextmanager
async def connecting(*stores: Store) -> AsyncIterator[None]:
    async with AsyncExitStack() as stack:
        for store in stores:
            stack.push_async_callback(store.close)
            await store.connect()
        yield


@pytest.fixture(params=["", "http"], ids=["kvorum", "etcd"])
async def stores(
    request: pytest.FixtureRequest, cluster: Cluster, second: Cluster
) -> AsyncIterator[list[Store]]:
    """Connections to the shared cluster and to a second, empty one."""
    sides = (side_of(one.endpoints, request.param) for one in (cluster, second.emptied()))
    async with connected(*sides, ALL) as stores:
        yield stores


async def test_session_copies_keys_with_a_ttl(stores: list[Store], kv: AsyncClient) -> None:
    source, destination = stores
    await kv.put("expiring", "1", ttl=600)
    await kv.put("lasting", "2")
    mirror = Mirror(*stores, ALL, Markers(destination, ALL, 1), Progress(), Display(as_json=True))
    with pytest.RaisesGroup(Done):
        async with asyncio.TaskGroup() as tasks:
            await Session(mirror, tasks).copy(overwrite=False)
            raise Done
    assert await compare(source, destination, ALL) == ({"": 2}, [])
    copy = await destination.get(b"expiring")
    assert (await destination.lease(copy.lease)).ttl == 600


async def test_writer_restores_an_expired_lease(
    stores: list[Store], kv: AsyncClient, second: Cluster
) -> None:
    source, destination = stores
    alive, ended = await kv.grant_lease(600), await kv.grant_lease(600)
    await (markers := Markers(destination, ALL, 1)).claim({1: 0})
    with pytest.RaisesGroup(Done):
        async with asyncio.TaskGroup() as tasks, second.client() as other:
            leases = Leases(source, destination, ALL, tasks)
            entries = await leases.prepare([KeyState(b"a", b"", alive), KeyState(b"b", b"", ended)])
            for client, lease in ((other, alive), (other, ended), (kv, ended)):
                await client.revoke_lease(lease)
            await Writer(destination, markers, leases, Progress()).write(entries)
            raise Done
    assert (await destination.get(b"a")).lease == alive
    assert await destination.get(b"b") is None


async def test_replaced_mirror_cannot_write_or_release(stores: list[Store]) -> None:
    destination = stores[1]
    old, new = Markers(destination, ALL, 1), Markers(destination, ALL, 1)
    for markers in (old, new):
        await markers.claim({1: 0})
    with pytest.raises(Stop) as stop:
        await old.write(1, [KeyState(b"stale", b"")])
    assert (stop.value.code, await destination.get(b"stale")) == (Exit.LOST, None)
    await old.release()
    await new.check_claim()


async def test_watch_position_passes_unrelated_writes(tmp_path: Path) -> None:
    options = ("--watch-progress-interval-ms", "3600000")
    async with running_cluster(tmp_path, 1, options=options) as quiet, quiet.client() as kv:
        store = KvorumStore(side_of(quiet.endpoints))
        try:
            async with aclosing(store.watch(b"a/", await store.revisions(b"a/"))) as watch:
                await anext(watch)
                revision = (await kv.put("unrelated", "1")).revision
                async with asyncio.timeout(WAIT_TIMEOUT_SECONDS):
                    while (changes := await anext(watch)).position != {1: revision}:
                        assert not changes.entries
        finally:
            await store.close()


async def test_failover_to_another_cluster_is_rejected(tmp_path: Path, second: Cluster) -> None:
    read = "KV/Range", etcd.RangeRequest(key=b"a"), etcd.RangeResponse
    async with running_cluster(tmp_path, 1) as first:
        endpoints = f"{UNREACHABLE},{first.endpoints},{second.endpoints}"
        connection = EtcdConnection(side_of(endpoints, "http"))
        await connection.call(*read)
    with pytest.raises(Rejected, match="list only the endpoints of one cluster"):
        await connection.call(*read)
    await connection.close()


@pytest.mark.slow
async def test_grpc_streams_to_a_silent_node_end(second: Cluster) -> None:
    """The kernel of a paused node still acknowledges packets, so only pings detect the silence."""

    async def requests() -> AsyncIterator[bytes]:
        yield etcd.WatchRequest(create_request={"key": b"a"}).SerializeToString()
        await asyncio.Event().wait()

    (node,) = second.nodes
    async with AsyncExitStack() as stack:
        connection = EtcdConnection(side_of(node.address, "http"))
        stack.push_async_callback(connection.close)
        stream = await dial(node.address, "KV/Session")
        stack.push_async_callback(stream.close)
        watch = connection.watch(requests())
        assert (await anext(watch)).created
        node.signal(signal.SIGSTOP)
        stack.callback(node.signal, signal.SIGCONT)
        async with asyncio.timeout(WAIT_TIMEOUT_SECONDS):
            assert await anext(watch, None) is None
            with pytest.raises(StreamBroken):
                await stream.read()


async def test_watch_failover_to_another_cluster_is_rejected(
    tmp_path: Path, second: Cluster
) -> None:
    async with second.emptied().client() as other:
        await other.put("unrelated", "1")
    async with running_cluster(tmp_path, 1) as first:
        store = EtcdStore(side_of(f"{first.endpoints},{second.endpoints}", "http"), b"")
        await store.connect()
    try:
        with pytest.raises(Rejected, match="list only the endpoints of one cluster"):
            await anext(store.watch(b"", {1: 1}))
    finally:
        await store.close()


async def test_next_start_finds_a_foreign_write_before_the_last_own_write(
    stores: list[Store],
) -> None:
    destination = stores[1]
    await (markers := Markers(destination, ALL, 1)).claim(await destination.revisions(b""))
    await destination.put(KeyState(b"kvorum-mirror/unrelated", b""))
    await markers.write(1, [KeyState(b"copied", b"")])
    await destination.put(KeyState(b"foreign", b""))
    await markers.write(1, [KeyState(b"later", b"")])
    with pytest.raises(Stop, match="'foreign', which this mirror did not write"):
        await Markers(destination, ALL, 1).check_destination(await destination.revisions(b""))


async def test_writes_of_a_replaced_mirror_are_not_foreign(stores: list[Store]) -> None:
    destination = stores[1]
    old, new = Markers(destination, ALL, 1), Markers(destination, ALL, 1)
    await old.claim(await destination.revisions(b""))
    checked = await destination.revisions(b"")
    await old.write(1, [KeyState(b"copied", b"")])
    await new.claim(checked)
    await Markers(destination, ALL, 1).check_destination(await destination.revisions(b""))


async def test_copy_keeps_a_key_that_was_written_after_the_check(stores: list[Store]) -> None:
    destination = stores[1]

    class RacingMarkers(Markers):
        async def claim(self, revisions: Revisions) -> None:
            await destination.put(KeyState(b"foreign", b""))
            await super().claim(revisions)

    markers = RacingMarkers(destination, ALL, 1)
    mirror = Mirror(*stores, ALL, markers, Progress(), Display(as_json=True))
    with pytest.raises(ForeignWrite):
        await Session(mirror, StalledTasks()).copy(overwrite=False)
    assert await destination.get(b"foreign") is not None


async def test_lease_that_exists_in_one_partition_is_found(tmp_path: Path) -> None:
    options = ("--partitions", "2", "--etcd-tag", "etcd")
    async with running_cluster(tmp_path, 1, options=options) as wide:
        native = KvorumStore(side_of(wide.endpoints))
        adapter = EtcdStore(side_of(wide.endpoints, "http"), b"")
        async with connecting(native, adapter):
            await adapter.grant(7, 600)
            assert await native.lease(7) == (600, ())


async def test_watch_can_be_cancelled_as_a_progress_request_completes(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    request_progress, cancelled = Watch.request_progress, asyncio.Event()

    async def request_then_cancel(watch: Watch) -> None:
        await request_progress(watch)
        asyncio.get_running_loop().call_soon(reader.cancel)
        cancelled.set()

    async def read() -> None:
        async with aclosing(store.watch(b"", await store.revisions(b""))) as watch:
            async for _ in watch:
                assert not cancelled.is_set(), "the cancellation was lost"

    monkeypatch.setattr(Watch, "request_progress", request_then_cancel)
    async with connecting(store := KvorumStore(side_of(cluster.endpoints))):
        reader = asyncio.create_task(read())
        with pytest.raises(asyncio.CancelledError):
            await reader
