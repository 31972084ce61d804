"""The reports of `doctor` and the metrics about archives and backups."""

import io
import json
import shutil
from dataclasses import replace

import pytest

from kvorum import ClusterStatus, problems_of
from kvorum._archive.store import StoreFull
from tests.integration.support.archive import Site, SmallDisk
from tests.kit.cluster import run_program, running_cluster
from tests.kit.fork_server import KVORUM


async def findings(kv, days_later=0):
    nodes = (await kv.cluster_status()).nodes
    later = tuple(replace(one, wall_time=one.wall_time + days_later * 86_400) for one in nodes)
    problems = problems_of(ClusterStatus(later, ()))
    return [(one.severity, one.text) for one in problems if "continuous backup" in one.text]


async def test_damage_and_gap_of_one_archive_are_reported_until_dismissed(tmp_path):
    async with running_cluster(tmp_path, 1) as cluster, cluster.client() as kv:
        good, bad = Site(kv, tmp_path / "good"), Site(kv, tmp_path / "bad")
        healthy, follower = await good.follower(), await bad.follower()
        await good.write(healthy, "0")
        await bad.write(follower, "1")
        assert await findings(kv) == []

        bad.files("bases")[0].write_bytes(b"corrupt")
        await bad.write(await bad.follower(), "2")
        follower = await bad.follower()  # a restarted follower no longer finds the damage
        await bad.write(follower, "3")
        await good.write(healthy, "4")
        damage, gap = await findings(kv)
        assert f"{bad.root} is damaged" in damage[1]
        assert f"{bad.root} cannot restore" in gap[1]
        assert (damage[0], gap[0]) == ("warning", "warning")
        assert [severity for severity, _ in await findings(kv, 2)] == ["warning", "note"]

        unfollow = ("-o", "json", "backup", "unfollow", f"{bad.root}/")
        result = run_program(KVORUM, *unfollow, KVORUM_ENDPOINTS=cluster.endpoints)
        assert json.loads(result.stdout) == {"following": False}
        (node,) = (await kv.cluster_status()).nodes
        assert [one.location for one in node.archives] == [str(good.root)]
        await bad.write(follower, "5")
        assert await findings(kv) == []

        shutil.rmtree(next(good.root.iterdir()))
        await good.write(healthy, "6")
        ((_, text),) = await findings(kv)
        assert text.endswith("were lost")

        shutil.rmtree(bad.root)
        await bad.write(await bad.follower(), "7")
        assert "kvorum backup unfollow" in bad.warnings[-1]
        assert sum(text.endswith("were lost") for _, text in await findings(kv)) == 2


async def test_unfollow_accepts_the_folder_of_this_cluster_only(tmp_path):
    def unfollow(location):
        arguments = "backup", "unfollow", str(location)
        return run_program(KVORUM, *arguments, KVORUM_ENDPOINTS=cluster.endpoints)

    async with running_cluster(tmp_path, 1) as cluster, cluster.client() as kv:
        site = Site(kv, tmp_path / "archive")
        await site.write(await site.follower(), "0")
        error = unfollow(site.root / ("0" * 32)).stderr
        assert "no report of the archive" in error
        assert "backup follow" not in error
        (folder,) = site.root.iterdir()
        assert unfollow(folder).stdout.endswith(f"to {site.root}\n")
        (node,) = (await kv.cluster_status()).nodes
        assert not node.archives


async def test_backup_time_is_recorded_only_after_the_file_is_stored(tmp_path):
    async def is_recorded():
        (node,) = (await kv.cluster_status()).nodes
        return any(group.backup_at for group in node.groups)

    def fail():
        raise OSError("the upload failed")

    async with running_cluster(tmp_path, 1) as cluster, cluster.client() as kv:
        site = Site(kv, tmp_path / "archive")
        await kv.put("large", "x" * 10_000)
        follower = await site.follower(store=SmallDisk(site.root, 100))
        with pytest.raises(StoreFull):
            await follower.step()
        with pytest.raises(OSError, match="upload failed"):
            await kv.backup(io.BytesIO(), store=fail)
        target = tmp_path / "backup.kvb"
        with pytest.raises(IsADirectoryError):
            await kv.backup(target, progress=lambda *_: target.mkdir(exist_ok=True))
        assert not await is_recorded()
        await (await site.follower()).step()
        assert await is_recorded()
