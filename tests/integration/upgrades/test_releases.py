"""Each earlier release and the current code in one cluster: bootstrap, limits and transports."""

import asyncio
import os
import re
import signal
from importlib import metadata
from pathlib import Path

import pytest

from tests.integration.support.leaders import lead_once
from tests.integration.support.released import (
    RELEASES,
    Release,
    check_replicas_agree,
    installed,
    wait_for_level,
)
from tests.kit.cluster import (
    Cluster,
    NodeProcess,
    Program,
    eventually,
    python_path,
)
from tests.kit.guarded import PASSWORD, guarded_cluster
from tests.kit.tiers import rotated_after

pytestmark = pytest.mark.timeout(300)

OLD_GRPC_CLIENT = """
import io, kvorum
endpoints = sys.argv[1]
kv = Client(endpoints, transport="grpc", timeout=30, tls={ca!r}, user="root", password={password!r})
watch = kv.watch("old", from_revision=kv.put("old", b"x" * 1_000_000).revision)
assert next(watch).item == kv.get("old")
names = [kv.status(address).name for address in endpoints.split(",")]
file = io.BytesIO()
kv.backup(file)
try:
    Client(endpoints, transport="grpc", tls={ca!r}, user="root", password="wrong").get("old")
except kvorum.Unauthenticated:
    print(kvorum.__version__, *names, file.tell() > 1000, flush=True)
"""

OLD_CLIENT_AT_LIMITS = """
from kvorum import Put, Txn
value = b"v" * (1536 << 10)
watch = kv.watch("large", from_revision=kv.put("large", value).revision, previous=True)
operation = Put("large", value, ttl=9_000_000_000)
for _ in range(31):
    operation = Txn(then=[operation])
kv.txn(then=[operation])
assert next(watch).item.value == next(watch).previous.value == kv.get("large").value == value
puts = [Put(f"wide/{number}", "1") for number in range(128)]
print(len(kv.txn(then=puts, otherwise=puts).results), flush=True)
"""


async def replace(cluster: Cluster, node: NodeProcess, modules: Path) -> None:
    """Restart `node` with the release in `modules`, and wait until it catches up."""
    node.signal(signal.SIGTERM)
    assert await asyncio.to_thread(node.wait) == 0, node.log[-2000:]
    node.modules = modules
    node.start()

    path = python_path(modules).split(os.pathsep)
    package = next(iter(metadata.distributions(name="kvorum", path=path)))

    async def has_rejoined() -> bool:
        status = await cluster.status(node)
        if status is None:
            return False
        assert status.version == package.version
        return all(group.leader and group.lag < 1000 for group in status.groups)

    await eventually(has_rejoined, f"{node.name} has rejoined")


@pytest.mark.parametrize("old_node", [0, 2], ids=["old node first", "old node last"])
async def test_bootstrap_with_an_old_initial_node_uses_a_level_that_it_supports(
    old_node: int, release: Release, old: Path, tmp_path: Path
) -> None:
    cluster = Cluster(tmp_path)
    cluster.nodes[old_node].modules = old
    try:
        cluster.start()
        await cluster.ready()
        # The first node writes the bootstrap record, and before 0.3.0 it knows only level 1.
        await wait_for_level(cluster, release.level if old_node or release.level >= 5 else 1)
        await lead_once(cluster, cluster.nodes[old_node])
        await check_replicas_agree(cluster)
    finally:
        cluster.end()


async def test_old_follower_and_client_accept_writes_at_the_current_limits(
    release: Release, old: Path, tmp_path: Path
) -> None:
    cluster = Cluster(tmp_path)
    follower = cluster.nodes[2]
    try:
        for node in cluster.nodes[:2]:
            node.start("--initial-level", "1")
        follower.modules = old
        follower.start()
        await cluster.ready()
        async with cluster.client() as kv:
            await kv.transfer_leadership(1, "n1")
        with Program(cluster, OLD_CLIENT_AT_LIMITS, modules=old) as program:
            assert await program.line() == "128"
        async with cluster.client() as kv:
            errors = {node.name: node.error for node in await kv.reclaim_space()}
        assert (errors["n1"], errors["n2"]) == ("", "")
        if release.level < 5:
            assert "upgrade it to 0.3.0" in errors["n3"]
        else:
            assert errors["n3"] == ""
        await check_replicas_agree(cluster)
    finally:
        cluster.end()


@pytest.mark.parametrize(
    "release", rotated_after(1, RELEASES[:0:-1]), ids=lambda one: one.version, indirect=True
)
async def test_old_and_new_nodes_form_a_cluster_over_grpc(old: Path, tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, options=["--peer-transport", "grpc"])
    cluster.transport = "grpc"
    cluster.nodes[1].modules = old
    try:
        cluster.start()
        await cluster.ready()
        for node in cluster.nodes:
            await lead_once(cluster, node)
        # Without one of the new nodes, the quorum needs both releases.
        for node in cluster.nodes[::2]:
            node.signal(signal.SIGTERM)
            assert await asyncio.to_thread(node.wait) == 0
            await cluster.ready()
            node.start()
        await lead_once(cluster, node)
        await check_replicas_agree(cluster)
    finally:
        cluster.end()


@pytest.mark.parametrize(
    "release", rotated_after(1, RELEASES[:0:-1]), ids=lambda one: one.version, indirect=True
)
async def test_old_client_uses_grpc_with_new_nodes(
    release: Release, old: Path, tmp_path: Path
) -> None:
    async with guarded_cluster(tmp_path) as cluster:
        code = OLD_GRPC_CLIENT.format(ca=cluster.ca, password=PASSWORD)
        with Program(cluster, code, modules=old) as program:
            assert await program.line() == f"{release.version} n1 n2 n3 True"


async def test_cluster_with_a_lower_initial_level_rolls_back_to_the_old_release(
    release: Release, old: Path, tmp_path: Path
) -> None:
    cluster = Cluster(tmp_path)
    try:
        cluster.nodes[1].start("--initial-level", str(release.level))
        cluster.start()
        await cluster.ready()
        await wait_for_level(cluster, release.level)
        for node in cluster.nodes:
            await replace(cluster, node, old)
            await check_replicas_agree(cluster)
        await wait_for_level(cluster, release.level)
        async with cluster.client() as kv:
            assert await kv.get("ready") is not None
            await kv.put("after", "the rollback")
    finally:
        cluster.end()


async def test_old_follower_catches_up_from_retained_log_that_a_downgrade_deletes(
    tmp_path: Path,
) -> None:
    old = installed(RELEASES[2])  # the last release without a retained log
    small = ["--checkpoint-entries", "10", "--log-tail-entries", "0", "--segment-bytes", "16384"]
    cluster = Cluster(tmp_path, options=small)
    follower = cluster.nodes[2]
    follower.modules = old

    def retained(node: NodeProcess) -> list[Path]:
        return list(node.data.glob("log/retained-*"))

    async def miss_writes() -> NodeProcess:
        await cluster.caught_up()
        follower.kill()

        async def is_retaining() -> bool:
            await kv.put("missed", bytes(2000))
            return any(len(retained(node)) > 3 for node in cluster.nodes)

        async with cluster.client() as kv:
            await eventually(is_retaining, "a leader retains segments")
        return max(cluster.nodes, key=lambda node: len(retained(node)))

    try:
        cluster.start()
        await cluster.ready()
        await miss_writes()
        follower.start()
        await cluster.caught_up()
        assert not re.search(r"snapshot installed.* group=1", follower.log)
        leader = await miss_writes()
        await replace(cluster, leader, old)
        assert not retained(leader)
        follower.start()
        await check_replicas_agree(cluster)
    finally:
        cluster.end()
