"""Disk space returns without `--reclaim` on a node that receives no further writes."""

import os

import pytest

from kvorum_server.config.options import KIB, MIB
from tests.integration.support.disk_full import raises_disk_full
from tests.integration.support.released import cluster_for_old_rows, stop_all_and_upgrade
from tests.kit.cluster import Cluster, eventually, running_cluster

pytestmark = pytest.mark.slow


async def file_bytes(cluster, kv):
    return (await kv.status(cluster.nodes[0].address)).storage_used_bytes


@pytest.mark.parametrize(
    ("make_cluster", "value_bytes"),
    [(Cluster, 50_000), (cluster_for_old_rows, 50_000), (Cluster, 1000)],
)
async def test_space_of_compacted_deletes_returns_on_a_quiet_node(
    tmp_path, make_cluster, value_bytes
):
    cluster = make_cluster(tmp_path, 1)
    try:
        cluster.start()
        async with cluster.client() as kv:
            count = 12 * MIB // value_bytes
            await kv.put_many({f"old/{number}": os.urandom(value_bytes) for number in range(count)})
            await stop_all_and_upgrade(cluster)
            await kv.compact((await kv.put("kept", "value")).revision, reclaim=True)
            assert await file_bytes(cluster, kv) > 11 * MIB
            await kv.delete_range(prefix="old/")
            await kv.compact((await kv.put("kept", "value")).revision)

            async def has_returned():
                return await file_bytes(cluster, kv) < MIB

            await eventually(has_returned, "the space has returned")
    finally:
        cluster.end()


async def test_space_of_a_state_that_a_snapshot_replaced_returns(tmp_path):
    options = ["--log-retention-bytes", "0", "--log-tail-entries", "0"]
    async with running_cluster(tmp_path, options=options) as cluster, cluster.client() as kv:
        await kv.put_many({f"old/{number}": os.urandom(400 * KIB) for number in range(30)})
        await cluster.caught_up()
        await kv.reclaim_space()
        assert await file_bytes(cluster, kv) > 11 * MIB
        cluster.nodes[0].kill()
        await kv.delete_range(prefix="old/")
        await kv.compact((await kv.put("kept", "value")).revision)
        await kv.reclaim_space()
        cluster.start()
        await cluster.caught_up()

        async def has_returned():
            return await file_bytes(cluster, kv) < MIB

        await eventually(has_returned, "the space has returned")
        assert "snapshot installed" in cluster.nodes[0].log


async def test_queue_that_filled_the_quota_can_be_drained(tmp_path):
    options = ["--storage-quota-bytes", "1MiB"]
    async with running_cluster(tmp_path, 1, options=options) as cluster, cluster.client() as kv:
        queue, jobs = kv.queue("jobs"), [os.urandom(400 * KIB) for _ in range(3)]
        await queue.put_many(jobs)

        async def is_exceeded():
            return (await kv.status(cluster.nodes[0].address)).storage_quota_exceeded

        await eventually(is_exceeded, "the quota is exceeded")
        with raises_disk_full(kv):
            await queue.put(b"")
        with raises_disk_full(kv):
            await kv.put("key", b"")
        for value in jobs:
            async with queue.take(timeout=10) as job:
                assert job.value == value
        await kv.compact(await kv.current_revision())
        await queue.put(b"accepted again", timeout=30)
