"""Tests of calls that involve several partitions and fail in only one of them.

Either that partition is down, or its copy of a lease has expired while the other copies are alive.
"""

from collections.abc import AsyncIterator, Iterator

import pytest

from kvorum import (
    AsyncClient,
    DeadlineExceeded,
    LeaseExists,
    LeaseNotFound,
    Unavailable,
    UnknownOutcome,
)
from kvorum._core.results import LEASE_REVOKE
from kvorum_proto.command_pb2 import CommandBatch, LeaseRevoke, Submission
from tests.kit.cluster import Cluster, reusable_cluster, running_cluster

OPTIONS = ("--partitions", "3", "--replicas", "1")
NOT_APPLIED = (Unavailable, DeadlineExceeded)
"""The latter is raised if the deadline passes while the client is asking another node."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with reusable_cluster(tmp_path_factory.mktemp("partial"), 1, options=OPTIONS) as cluster:
        yield cluster


async def key_in_each_group(kv: AsyncClient) -> dict[int, str]:
    return {(await kv.partition_of(key)).group: key for key in map(str, range(50))}


async def end_in_group(kv: AsyncClient, lease: int, group: int) -> None:
    """Revoke `lease` only in the partition that `group` serves, to simulate its expiry there.

    Each partition has its own copy of a lease, and the other copies stay alive.
    """
    batch = CommandBatch(submissions=[Submission(lease_revoke=LeaseRevoke(lease=lease))])
    await kv._caller.command(kv._caller.dispatcher.route(group), batch, LEASE_REVOKE, None)


async def test_keep_alive_of_partly_ended_lease_ends_it_everywhere(kv: AsyncClient) -> None:
    lease, keys = await kv.grant_lease(600), await key_in_each_group(kv)
    await kv.put(keys[1], "value", lease=lease)
    await end_in_group(kv, lease, 2)
    info = await kv.lease_info(lease)
    assert info is not None
    assert info.ending
    with pytest.raises(LeaseNotFound, match="was revoked in some partitions"):
        await kv.keep_alive(lease)
    assert await kv.get(keys[1]) is None
    assert await kv.lease_info(lease) is None


async def test_keep_alive_of_single_partition_lease_succeeds(kv: AsyncClient) -> None:
    async with kv.lease(ttl=600) as managed:
        await kv.put("managed", "value", lease=managed)
        await kv.put("private", "value", ttl=600)
        for key in ("managed", "private"):
            item = await kv.get(key)
            assert item is not None
            assert await kv.keep_alive(item.lease) == 600
            info = await kv.lease_info(item.lease)
            assert info is not None
            assert (info.ending, info.keys) == (False, (key.encode(),))


async def test_grant_of_partly_ended_lease_does_not_revive_it(kv: AsyncClient) -> None:
    lease = await kv.grant_lease(600)
    await end_in_group(kv, lease, 2)
    with pytest.raises(LeaseExists):
        await kv.grant_lease(600, lease=lease)
    with pytest.raises(LeaseNotFound):
        await kv.keep_alive(lease)


@pytest.fixture
async def degraded(
    tmp_path_factory: pytest.TempPathFactory,
) -> AsyncIterator[tuple[AsyncClient, int, str, str]]:
    """Yield a client, a lease, a reachable key and an unreachable key."""
    async with running_cluster(tmp_path_factory.mktemp("degraded"), options=OPTIONS) as cluster:
        async with cluster.client() as kv:
            lease, keys = await kv.grant_lease(600), await key_in_each_group(kv)
            holders = {part.replicas[0]: keys[part.group] for part in await kv.partitions()}
        first, _, last = cluster.nodes
        last.kill()
        async with cluster.client(timeout=1.0) as kv:
            yield kv, lease, holders[first.address], holders[last.address]


async def test_write_to_several_partitions_with_one_down_has_unknown_outcome(
    degraded: tuple[AsyncClient, int, str, str],
) -> None:
    kv, lease, reachable, unreachable = degraded
    await kv.put(reachable, "value", lease=lease, timeout=30)
    with pytest.raises(UnknownOutcome):
        await kv.keep_alive(lease)
    with pytest.raises(UnknownOutcome):
        await kv.revoke_lease(lease)
    assert await kv.get(reachable, timeout=30) is None
    with pytest.raises(UnknownOutcome, match="lease 77"):
        await kv.grant_lease(600, lease=77)
    with pytest.raises(UnknownOutcome):
        await kv.put_many({unreachable: "value", reachable: "value"})
    with pytest.raises(UnknownOutcome):
        await kv.delete_range(everything=True)
    assert await kv.get(reachable, timeout=30) is None
    with pytest.raises(NOT_APPLIED):
        await kv.put_many({unreachable: "value"})
    with pytest.raises(NOT_APPLIED):
        await kv.get_many([reachable, unreachable])
