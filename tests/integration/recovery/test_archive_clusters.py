"""An archive keeps working after a restore has added a second cluster to it."""

import json

import pytest

from kvorum import ArchiveError
from kvorum._archive.lookup import time_text
from kvorum_cli.exits import Exit
from kvorum_proto.text.times import from_microseconds
from tests.integration.support.archive import Site, now_us
from tests.integration.support.restores import restore, restored_cluster
from tests.kit.cluster import running_cluster


async def archive_values(kv, root, *values):
    """Return a time at which each of `values` is current."""
    site = Site(kv, root)
    follower = await site.follower()
    await site.write(follower, "first")
    return [await site.write(follower, value) for value in values]


async def archive_old_cluster(tmp_path):
    root = tmp_path / "archive"
    async with running_cluster(tmp_path, 1) as cluster, cluster.client() as kv:
        await kv.add_user("dan")
        good, _ = await archive_values(kv, root, "good", "bad")
    return root, good


async def test_time_selects_the_cluster_for_restore_revert_and_history(tmp_path):
    root, good = await archive_old_cluster(tmp_path)
    between = now_us()
    async with restored_cluster(tmp_path / "b", root, "--to", time_text(good)) as (cluster, kv):
        new, _ = await archive_values(kv, root, "new", "newest")
        site = Site(kv, root)
        assert [site.value(time) for time in (good, new, None)] == [b"good", b"new", b"newest"]
        with pytest.raises(ArchiveError, match="it ends at"):
            site.value(between)

        with pytest.warns(Warning, match="earlier cluster"):
            events = await kv.history("k", from_backup=root)
        values = [event.value for event in events if event.value != b"first"]
        assert values == [b"newest", b"new", b"bad", b"good"]
        assert await kv.history("k", from_backup=root, limit=2) == events[:2]
        assert await kv.history("k", from_backup=root, since=events[1].revision) == events[:2]

        options = ("--to", time_text(good), "--endpoints", cluster.endpoints, "-o", "json")
        assert json.loads(restore(root, "--dry-run", *options).stdout)["lost_changes"] >= 3

        await kv.revert("k", from_backup=root, to=from_microseconds(new))
        assert (await kv.get("k")).value == b"new"
        with pytest.warns(Warning, match="another cluster"):
            await kv.revert("k", from_backup=root, to=from_microseconds(good))
        assert (await kv.get("k")).value == b"good"


async def test_restore_of_the_old_cluster_considers_its_successor(tmp_path):
    root, good = await archive_old_cluster(tmp_path)
    (old,) = root.iterdir()
    future = now_us() + 10**12
    async with restored_cluster(tmp_path / "b", root, "--revision-min", future) as (_, kv):
        await kv.remove_user("dan")
        await kv.add_user("eve")
        await archive_values(kv, root, "new")
    options = ("--to", time_text(good), "--data", tmp_path / "c")
    for source in (root, old):
        assert "user dan was removed" in restore(source, *options).stderr
    done = restore(old, *options, "--access", "latest", "-o", "json")
    assert json.loads(done.stdout)["revisions"]["1"] > future
    chosen = ("--to", time_text(good), "--access", "latest", "--revision-min", 2 * future)
    async with restored_cluster(tmp_path / "d", root, *chosen) as (_, kv):
        assert [user.name for user in (await kv.accounts()).users] == ["eve"]


async def test_cluster_that_started_empty_is_not_the_latest_state(tmp_path):
    root, good = await archive_old_cluster(tmp_path)
    (tmp_path / "b").mkdir()
    async with running_cluster(tmp_path / "b", 1) as cluster, cluster.client() as kv:
        await archive_values(kv, root, "empty")
    refused = restore(root, "--data", tmp_path / "c")
    assert refused.returncode == Exit.USAGE
    assert all(str(folder) in refused.stderr for folder in root.iterdir())
    assert restore(root, "--to", time_text(good), "--data", tmp_path / "c").returncode == 0


async def test_time_of_two_clusters_is_rejected(tmp_path):
    root = tmp_path / "archive"
    async with running_cluster(tmp_path, 1) as cluster, cluster.client() as kv:
        await kv.add_user("dan")
        site = Site(kv, root)
        follower = await site.follower()
        await site.write(follower, "0")
        alone = await site.write(follower, "1")
        (old,) = root.iterdir()
        async with restored_cluster(tmp_path / "b", root) as (_, copy):
            await copy.remove_user("dan")
            (both,) = await archive_values(copy, root, "copy")
        await site.write(follower, "2")
        assert site.value(alone) == b"1"
        for time in (both, None):
            with pytest.raises(ArchiveError, match=f"several clusters.*{old}"):
                site.value(time)
        with pytest.raises(ArchiveError, match="several clusters"):
            await kv.history("k", from_backup=root)
    options = ("--to", time_text(alone), "--data", tmp_path / "c")
    assert "user dan was removed" in restore(root, *options).stderr
    assert "ambiguous" in restore(root, *options, "--access", "latest").stderr
    assert restore(old, *options, "--access", "latest").returncode == 0
