"""``backup restore --dry-run`` and ``--before``."""

import json

from kvorum._archive.lookup import time_text
from kvorum_cli.exits import Exit
from tests.integration.support.archive import Site
from tests.integration.support.restores import restore, restored_cluster
from tests.kit.cluster import running_cluster
from tests.unit.server.offline.restore_setup import file_of


def dry_run(cluster, source, *options):
    return restore(source, "--dry-run", "--endpoints", cluster.endpoints, *options)


def loss(cluster, source, *options):
    done = dry_run(cluster, source, "-o", "json", *options)
    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout)
    return result["lost_changes"], result["compared_with"]


def test_restore_to_several_partitions_lists_the_uses_that_stop_working(tmp_path):
    file = file_of(tmp_path / "a.kvb")
    done = restore(file, "--data", tmp_path / "new", "--partitions", "4", "--accept-loss")
    assert done.returncode == 0, done.stderr
    heading, *uses = done.stderr.splitlines()
    assert heading.endswith("with 4 partitions instead of one, these uses stop working:")
    assert len(uses) == 4


async def test_dry_run_counts_the_later_changes_and_creates_nothing(tmp_path):
    file = tmp_path / "a.kvb"
    async with (
        running_cluster(tmp_path, 1, options=("--partitions", "2")) as cluster,
        cluster.client() as kv,
    ):
        site = Site(kv, tmp_path / "archive")
        follower = await site.follower()
        await site.write(follower, "0")
        await kv.backup(file)
        for number in range(5):
            await kv.put(f"key/{number}", "x")
        await site.write(follower, "1")
        await site.write(follower, "2")
        await kv.put("unarchived", "x")
        (third,) = await kv.history("key/2")
        time = third.time.isoformat()
        assert loss(cluster, file, "--data", tmp_path / "new") == (8, "cluster")
        assert loss(cluster, site.root, "--to", time) == (5, "cluster")
        assert loss(cluster, site.root, "--before", time) == (6, "cluster")
        assert "would lose 1 later change of" in dry_run(cluster, site.root).stdout
        async with restored_cluster(tmp_path / "other", file) as (other, restored):
            await restored.put("k", "other")
            assert loss(other, file) == (None, None)
            assert "another cluster" in dry_run(other, file).stdout
    assert loss(cluster, site.root, "--before", time) == (5, "archive")
    assert "unknown" in dry_run(cluster, file).stdout
    assert not (tmp_path / "new").exists()

    for source in (file, site.root):
        assert "not a final backup" in dry_run(cluster, source, "--partitions", "3").stderr
        assert dry_run(cluster, source, "--partitions", "3", "--accept-loss").returncode == 0
    assert "it starts at" in dry_run(cluster, site.root, "--to", time_text(10**15)).stderr
    for option, value in (("--before", time), ("--access", "latest")):
        assert dry_run(cluster, file, option, value, "--nodes", "1").returncode == Exit.USAGE
    for options in (("--before", "7"), ("--before", time, "--to", time)):
        assert dry_run(cluster, site.root, *options).returncode == Exit.USAGE
    for source, damaged in ((file, file), (site.root, *site.files("bases"))):
        damaged.write_bytes(damaged.read_bytes()[:-1])
        assert dry_run(cluster, source).returncode == Exit.REFUSED


async def test_dry_run_rejects_new_partitions_after_a_resumed_cluster_has_changed(tmp_path):
    file = tmp_path / "final.kvb"
    async with running_cluster(tmp_path, 1) as cluster, cluster.client() as kv:
        await kv.backup(file, final=True)
        assert loss(cluster, file, "--partitions=3") == (0, "cluster")
        await kv.resume_writes()
        await kv.put("key", "later")
        rejected = dry_run(cluster, file, "--partitions=3")
        assert rejected.returncode == Exit.REFUSED
        assert "has continued since" in rejected.stderr
        assert loss(cluster, file, "--partitions=3", "--accept-loss") == (1, "cluster")
        assert loss(cluster, file) == (1, "cluster")


async def test_restore_before_a_change_omits_its_whole_transaction(tmp_path):
    keys = [f"key/{number}" for number in range(8)]
    async with (
        running_cluster(tmp_path, 1, options=("--partitions", "4")) as cluster,
        cluster.client() as kv,
    ):
        site = Site(kv, tmp_path / "archive")
        follower = await site.follower()
        await site.write(follower, "0")
        for key in keys:
            await kv.put(key, "good")
        async with kv.transaction() as transaction:
            for key in keys:
                transaction.put(key, "bad")
        for value in "12":
            await site.write(follower, value)
        (last,) = await kv.history(prefix="key/", limit=1)
    for option, value in (("--before", b"good"), ("--to", b"bad")):
        arguments = (tmp_path / option.strip("-"), site.root, option, last.time.isoformat())
        async with restored_cluster(*arguments) as (_, kv):
            assert [item.value async for item in kv.scan(prefix="key/")] == [value] * len(keys)
