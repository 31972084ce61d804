"""The previous release and the current code in one cluster: bootstrap, limits and transports."""

import asyncio
import signal
from pathlib import Path

import pytest

import kvorum
from kvorum_proto.levels import OLDEST_LEVEL
from tests.integration.support.leaders import lead_once
from tests.integration.support.released import (
    PREVIOUS,
    check_replicas_agree,
    installed,
    wait_for_level,
)
from tests.kit.cluster import (
    Cluster,
    NodeProcess,
    Program,
    eventually,
    running_cluster,
)
from tests.kit.guarded import PASSWORD, guarded_cluster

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

OLD_PRODUCER = """
import time
kv = Client(sys.argv[1], timeout=30)
queue, added = kv.queue("mail"), 0
while kv.get("stop") is None:
    queue.put(str(2 * added))
    with kv.transaction() as transaction:
        transaction.increment("added")
        transaction.enqueue(queue, str(2 * added + 1))
    added += 1
    if added == 1:
        print("started", flush=True)
    time.sleep(0.02)
print(added, flush=True)
"""


@pytest.fixture
def old() -> Path:
    return installed(PREVIOUS)


async def replace(cluster: Cluster, node: NodeProcess, modules: Path | None) -> None:
    """Restart `node` with the release in `modules` or the current one, and let it catch up."""
    node.signal(signal.SIGTERM)
    assert await asyncio.to_thread(node.wait) == 0, node.log[-2000:]
    node.modules = modules
    node.start()

    version = kvorum.__version__ if modules is None else PREVIOUS.version

    async def has_rejoined() -> bool:
        status = await cluster.status(node)
        if status is None:
            return False
        assert status.version == version
        return all(group.leader and group.lag < 1000 for group in status.groups)

    await eventually(has_rejoined, f"{node.name} has rejoined")


@pytest.mark.parametrize("old_node", [0, 2], ids=["old node first", "old node last"])
async def test_bootstrap_with_an_old_initial_node_uses_a_level_that_it_supports(
    old_node: int, old: Path, tmp_path: Path
) -> None:
    cluster = Cluster(tmp_path)
    cluster.nodes[old_node].modules = old
    try:
        cluster.start()
        await cluster.ready()
        await wait_for_level(cluster, PREVIOUS.level)
        await lead_once(cluster, cluster.nodes[old_node])
        await check_replicas_agree(cluster)
    finally:
        cluster.end()


async def test_old_follower_and_client_accept_writes_at_the_current_limits(
    old: Path, tmp_path: Path
) -> None:
    cluster = Cluster(tmp_path)
    follower = cluster.nodes[2]
    try:
        follower.modules = old
        cluster.start()
        await cluster.ready()
        async with cluster.client() as kv:
            await kv.transfer_leadership(1, "n1")
        with Program(cluster, OLD_CLIENT_AT_LIMITS, modules=old) as program:
            assert await program.line() == "128"
        async with cluster.client() as kv:
            errors = {node.name: node.error for node in await kv.reclaim_space()}
        assert errors == {"n1": "", "n2": "", "n3": ""}
        await check_replicas_agree(cluster)
    finally:
        cluster.end()


async def test_old_node_serves_put_many_and_get_many(old: Path, tmp_path: Path) -> None:
    values = {b"%03d" % number: b"%d" % number for number in range(200)}
    cluster = Cluster(tmp_path, 1)
    cluster.nodes[0].modules = old
    try:
        cluster.start()
        await cluster.ready()
        async with cluster.client() as kv:
            results = await kv.put_many(values)
            assert len({result.revision for result in results.values()}) == 2
            for staleness in (None, 0, 60):
                found = await kv.get_many([*values, b"absent"], max_staleness=staleness)
                assert found.pop(b"absent") is None
                assert {key: item and item.value for key, item in found.items()} == values
    finally:
        cluster.end()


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


async def test_old_client_uses_grpc_with_new_nodes(old: Path, tmp_path: Path) -> None:
    async with guarded_cluster(tmp_path) as cluster:
        code = OLD_GRPC_CLIENT.format(ca=cluster.ca, password=PASSWORD)
        with Program(cluster, code, modules=old) as program:
            assert await program.line() == f"{PREVIOUS.version} n1 n2 n3 True"


async def test_cluster_with_a_lower_initial_level_rolls_back_to_the_old_release(
    old: Path, tmp_path: Path
) -> None:
    cluster = Cluster(tmp_path)
    try:
        cluster.nodes[1].start("--initial-level", str(PREVIOUS.level))
        cluster.start()
        await cluster.ready()
        await wait_for_level(cluster, PREVIOUS.level)
        for node in cluster.nodes:
            await replace(cluster, node, old)
            await check_replicas_agree(cluster)
        await wait_for_level(cluster, PREVIOUS.level)
        async with cluster.client() as kv:
            assert await kv.get("ready") is not None
            await kv.put("after", "the rollback")
    finally:
        cluster.end()


async def test_cluster_below_the_oldest_level_is_raised_by_its_first_upgraded_node(
    old: Path, tmp_path: Path
) -> None:
    """The old producer changes its commands with the level, and must not get an error."""
    options = ["--initial-level", str(OLDEST_LEVEL - 1), "--preferred-leader-wait-ms", "3600000"]
    cluster = Cluster(tmp_path, options=options)
    first, *others = cluster.nodes
    for node in cluster.nodes:
        node.modules = old
    try:
        cluster.start()
        await wait_for_level(cluster, OLDEST_LEVEL - 1)
        with Program(cluster, OLD_PRODUCER, modules=old) as producer:
            assert await producer.line() == "started"
            async with cluster.client() as kv:
                await kv.transfer_leadership(0, others[-1].name)
            await replace(cluster, first, None)
            await wait_for_level(cluster, OLDEST_LEVEL)
            assert await cluster.leader(0) is not first
            for node, modules in [(others[0], None), (others[1], None), (first, old)]:
                await replace(cluster, node, modules)
                await lead_once(cluster, node)
                await check_replicas_agree(cluster)
            async with cluster.client() as kv:
                await kv.put("stop", "")
                added = int(await producer.line())
                assert await kv.increment("added", 0) == added
                queue = kv.queue("mail")
                assert [int(job.value) async for job in queue.jobs()] == list(range(2 * added))
                assert (await kv.membership()).level == OLDEST_LEVEL
    finally:
        cluster.end()
    assert not any("states differ" in node.log for node in cluster.nodes)


async def test_initial_level_below_the_oldest_level_means_that_level(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 1, options=["--initial-level", "1"]) as cluster:
        await wait_for_level(cluster, OLDEST_LEVEL)
