"""Undo on a cluster whose history is full, or has many deleted keys."""

import time

from kvorum import risks_of
from tests.kit.cluster import eventually, running_cluster


async def test_small_undo_budget_is_reported_as_a_risk(tmp_path):
    options = ("--history-age-ms", "1ms", "--undo-age-ms", "7d", "--undo-bytes-max", "20000")
    async with running_cluster(tmp_path, 1, options=options) as cluster, cluster.client() as kv:

        async def is_reported():
            await kv.put("k", bytes(900))
            risks = risks_of(await kv.cluster_status(), time.time())
            return any("instead of 7 days" in one.text for one in risks)

        assert not await is_reported()
        await eventually(is_reported, "the short history is reported")


async def test_scan_of_an_old_revision_continues_after_empty_pages(tmp_path):
    options = ("--scan-slice-rows", "2")
    async with running_cluster(tmp_path, 1, options=options) as cluster, cluster.client() as kv:
        revision = (await kv.put("k/100-", "old")).revision
        await kv.put_many({f"k/{number:03}": "" for number in range(200)})
        await kv.delete_range(prefix="k/")
        for reverse in (False, True):
            items = kv.scan(prefix="k/", revision=revision, reverse=reverse)
            assert [one.key async for one in items] == [b"k/100-"]
        assert (await kv.revert(prefix="k/", to=revision)).restored == 1
