"""A cluster older than the previous release stops all nodes, and restarts on the same data."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import kvorum
from kvorum_proto.levels import FEATURE_LEVEL, OLDEST_LEVEL
from tests.integration.support.released import (
    RELEASES,
    Release,
    check_replicas_agree,
    raise_level,
    stop_all_and_upgrade,
    stop_for_upgrade,
)
from tests.kit.cases import rotated_after
from tests.kit.cluster import Cluster, Program, eventually

pytestmark = pytest.mark.timeout(300)

KEYS = 50
OLD_WRITER = f"""
for number in range({KEYS}):
    kv.put(f"old/{{number:02}}", str(number) * 1000)
print("written", flush=True)
"""
WRITTEN = {b"old/%02d" % number: b"%d" % number * 1000 for number in range(KEYS)}
REMEDY = "runs a release that is too old to connect to n1; stop all nodes that run the old release"


def from_releases(releases: tuple[Release, ...]) -> pytest.MarkDecorator:
    newest_first = rotated_after(1, releases[::-1])
    return pytest.mark.parametrize(
        "release", newest_first, ids=lambda one: one.version, indirect=True
    )


@pytest.fixture
async def old_cluster(old: Path, tmp_path: Path) -> AsyncIterator[Cluster]:
    """Run three nodes of the release, with keys that its own client has written."""
    cluster = Cluster(tmp_path)
    for node in cluster.nodes:
        node.modules = old
    try:
        cluster.start()
        await cluster.ready()
        with Program(cluster, OLD_WRITER, modules=old) as program:
            assert await program.line() == "written"
        yield cluster
    finally:
        cluster.end()


async def check_behaves_like_a_new_cluster(cluster: Cluster) -> None:
    async with cluster.client() as kv:
        assert {item.key: item.value async for item in kv.scan(prefix="old/")} == WRITTEN
        assert (await kv.membership()).level == OLDEST_LEVEL
        # At the first level, the catalog has no users, and a partition rejects this delete.
        await kv.add_user("ann")
        await kv.put_many({f"many/{number}": "" for number in range(1100)})
        await kv.delete_range(prefix="many/", atomic=True)
        assert await kv.count(prefix="many/") == 0


@from_releases(RELEASES[:-1])
async def test_stopped_cluster_starts_with_its_data_at_the_oldest_level(
    old_cluster: Cluster,
) -> None:
    cluster = old_cluster
    await stop_all_and_upgrade(cluster)
    await check_behaves_like_a_new_cluster(cluster)
    for node in cluster.nodes:
        async with cluster.client() as kv:
            assert (await kv.status(node.address)).version == kvorum.__version__
    await cluster.caught_up()
    await check_replicas_agree(cluster)
    await raise_level(cluster, FEATURE_LEVEL)
    await check_replicas_agree(cluster)


@from_releases(RELEASES[:1])
async def test_member_that_never_starts_again_blocks_nothing_and_is_removed(
    old_cluster: Cluster,
) -> None:
    cluster = old_cluster
    for node in cluster.nodes:
        await stop_for_upgrade(node)
    for node in cluster.nodes[:2]:
        node.start()
    await check_behaves_like_a_new_cluster(cluster)
    async with cluster.client() as kv:
        await kv.remove_member("n3")

        async def is_removed() -> bool:
            return sorted(member.name for member in await kv.members()) == ["n1", "n2"]

        await eventually(is_removed, "n3 is removed")


@from_releases(RELEASES[:-1])
async def test_rolling_restart_from_too_old_a_release_logs_the_remedy_on_both_sides(
    old_cluster: Cluster,
) -> None:
    cluster = old_cluster
    first = cluster.nodes[0]
    await stop_for_upgrade(first)
    first.start()

    async def is_logged() -> bool:
        return all(REMEDY in node.log for node in cluster.nodes)

    await eventually(is_logged, "every node has logged the remedy")
    assert all(node.running for node in cluster.nodes)
    await stop_all_and_upgrade(cluster)
    await check_behaves_like_a_new_cluster(cluster)
    await cluster.caught_up()
    await check_replicas_agree(cluster)
