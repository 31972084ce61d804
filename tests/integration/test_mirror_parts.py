"""The parts of ``kvorum mirror`` between two kvorum clusters, with both protocols."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing
from pathlib import Path

import pytest

from kvorum import AsyncClient
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.mirror.etcd_connection import EtcdConnection
from kvorum_cli.mirror.kvorum_store import KvorumStore
from kvorum_cli.mirror.leases import Leases
from kvorum_cli.mirror.marker import Markers
from kvorum_cli.mirror.progress import Display, Progress
from kvorum_cli.mirror.runner import compare, connected
from kvorum_cli.mirror.scope import Scope
from kvorum_cli.mirror.session import Mirror, Session
from kvorum_cli.mirror.side import Side
from kvorum_cli.mirror.store import Entry, Rejected, Store
from kvorum_cli.mirror.writer import Writer
from kvorum_proto import etcd_pb2 as etcd
from tests.kit.cluster import (
    PATIENCE_SECONDS,
    UNREACHABLE,
    Cluster,
    reusable_cluster,
    running_cluster,
)

ALL = Scope()


class Done(Exception):
    """Ends the background tasks of a task group."""


@pytest.fixture(scope="module")
def second(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with reusable_cluster(tmp_path_factory.mktemp("second"), 1) as cluster:
        yield cluster


def side_of(endpoints: str, scheme: str = "") -> Side:
    return Side("source", scheme, tuple(endpoints.split(",")), PATIENCE_SECONDS)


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
            entries = await leases.prepare([Entry(b"a", b"", alive), Entry(b"b", b"", ended)])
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
        await old.write(1, [Entry(b"stale", b"")])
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
                async with asyncio.timeout(PATIENCE_SECONDS):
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
