"""A follower handles disk snapshots, wrong clocks, damage and restarts without an operator."""

import shutil
from contextlib import suppress

import pytest

from kvorum._archive.clusters import locate
from kvorum._archive.lookup import NotCovered
from kvorum._archive.objects import Archive
from kvorum._archive.state import archived_state
from kvorum._archive.store import Damaged, DirectoryStore, StoreFailed
from kvorum_cli.archiver.upkeep import DAY_US, is_base_due, oldest_needed
from tests.integration.support.archive import Site, cluster, follower, following, now_us, site
from tests.integration.support.released import RELEASES, installed
from tests.kit.cluster import Cluster, run_program, running_cluster
from tests.kit.fork_server import KVORUM
from tests.kit.weak_disk import WeakDisk

pytestmark = pytest.mark.slow

__all__ = ["cluster", "follower", "site"]

SHIFTED_CLOCK = """
import pathlib, time
real, shift = time.time_ns, pathlib.Path(__file__).with_name("shift")
time.time_ns = lambda: real() + int(shift.read_text() or 0) * 10**9
time.time = lambda: time.time_ns() / 1e9
"""


class AppendOnlyDisk(DirectoryStore):
    def delete(self, name):
        raise StoreFailed(self.location, f"deleting {name} is forbidden")


def newest(site):
    return locate(str(site.root), None)[1]


async def save_with_release_0_5(cluster, site):
    release = next(one for one in RELEASES if one.version == "0.5.0")
    async with following(cluster, site, installed(release)):
        assert not newest(site).keep_us


async def copy_disk(cluster, source, target):
    cluster.end()
    shutil.rmtree(target, ignore_errors=True)
    shutil.copytree(source, target)
    cluster.start()
    await cluster.ready()


@pytest.mark.parametrize(("writes", "is_released"), [(1, False), (9, False), (9, True)])
@pytest.mark.rotated(after=2)
async def test_return_to_a_disk_snapshot_leaves_a_gap(tmp_path, writes, is_released):
    async with running_cluster(tmp_path, 1) as cluster:
        data, snapshot = cluster.nodes[0].data, tmp_path / "snapshot"
        await copy_disk(cluster, data, snapshot)
        async with cluster.client() as kv:
            site = Site(kv, tmp_path / "archive")
            await site.write(follower := await site.follower(), "0")
            for _ in range(4):
                lost = await kv.put("lost", "")
            before = now_us()
            await (save_with_release_0_5(cluster, site) if is_released else follower.step())
        await copy_disk(cluster, snapshot, data)
        async with cluster.client() as site.kv:
            for _ in range(writes):
                await site.kv.put("new", "")
            inside = now_us()
            await (await site.follower()).step()
    assert site.state(before)[1].keys() & {b"lost", b"new"} == {b"lost"}
    assert site.state()[1].keys() & {b"lost", b"new"} == {b"new"}
    with pytest.raises(NotCovered, match="has a gap"):
        site.state(inside)
    with archived_state(str(site.root), None, site.warnings.append) as state:
        assert state.sequel().last_revision >= lost.revision


async def test_running_follower_notices_a_disk_snapshot(tmp_path):
    async with running_cluster(tmp_path, 1) as cluster, cluster.client() as kv:
        data, snapshot = cluster.nodes[0].data, tmp_path / "snapshot"
        await copy_disk(cluster, data, snapshot)
        site = Site(kv, tmp_path / "archive")
        await site.write(follower := await site.follower(), "lost")
        await copy_disk(cluster, snapshot, data)
        async with cluster.client() as other:
            for _ in range(3):
                await other.put("new", "")
        await follower.step()
    assert site.state()[1].keys() & {b"k", b"new"} == {b"new"}


async def test_release_0_5_and_this_one_continue_each_other(tmp_path):
    options = ("--partitions", "2")
    async with running_cluster(tmp_path, 1, options=options) as cluster, cluster.client() as kv:
        site, moments = Site(kv, tmp_path / "archive"), []
        for value in "12":
            await kv.put("k", "released")
            await save_with_release_0_5(cluster, site)
            moments.append(await site.write(await site.follower(), value))
    report = site.report()
    assert (report.problems, report.bases, len(report.periods)) == ([], 1, 1)
    assert [site.value(moment) for moment in moments] == [b"1", b"2"]


async def test_clock_that_is_wrong_between_two_saves_leaves_a_gap(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(SHIFTED_CLOCK)
    (shift := tmp_path / "shift").touch()
    cluster = Cluster(tmp_path, 1)
    cluster.nodes[0].modules = tmp_path
    try:
        cluster.start()
        async with cluster.client() as kv:
            site = Site(kv, tmp_path / "archive")
            await site.write(follower := await site.follower(), "0")
            for seconds in (b"-604800", b"60"):
                before = now_us()
                shift.write_bytes(seconds)
                await kv.put("k", seconds)
                shift.write_bytes(b"")
                await follower.step()
                with pytest.raises(NotCovered, match="has a gap"):
                    site.state(before)
                assert site.value() == seconds
                assert "a clock was set" in site.warnings.pop()
    finally:
        cluster.end()


async def test_sigterm_saves_the_last_interval(cluster, site):
    async with following(cluster, site):
        await site.kv.put("k", "last")
        moment = now_us()
    assert site.value(moment) == b"last"


async def test_failed_last_save_warns(site, follower):
    shutil.rmtree(site.root)
    await follower.finish()
    assert "may not be saved: cannot access" in site.warnings[0]


@pytest.mark.parametrize("folder", ["bases", "segments"])
async def test_restarted_follower_replaces_a_damaged_chain(site, follower, folder):
    await site.write(follower, "1")
    victim = site.files(folder)[0]
    victim.write_bytes(victim.read_bytes()[:-1])
    restarted = await site.follower()
    for value in "23":
        await site.write(restarted, value)
    assert (site.value(), len(site.files("bases"))) == (b"3", 2)


async def test_store_that_forbids_deletes_causes_one_warning(site):
    follower = await site.follower(keep=0, store=AppendOnlyDisk(site.root, create=True))
    await site.write(follower, "0")
    await follower.renew_base()
    for value in "1234":
        await site.write(follower, value)
        await follower.expire()
    assert (site.value(), site.report().problems, len(site.warnings)) == (b"4", [], 1)


async def test_only_keep_shortens_the_retention(cluster, site):
    await site.write(await site.follower(keep=90 * 86_400), "0")
    async with following(cluster, site):
        await site.kv.put("k", "1")
    assert newest(site).keep_us == 90 * DAY_US
    await site.write(await site.follower(keep=86_400), "2")
    assert newest(site).keep_us == DAY_US


async def test_idle_cluster_needs_a_base_only_weekly(site, follower):
    def is_due(days):
        return is_base_due(newest(site), now_us() + days * DAY_US, 30 * DAY_US)

    assert (is_due(6), is_due(7)) == (False, True)
    await site.write(follower, "1")
    assert (is_due(0), is_due(1)) == (False, True)


@pytest.mark.usefixtures("follower")
async def test_restore_prints_its_source(site, tmp_path):
    done = run_program(KVORUM, "backup", "restore", str(site.root), "--data", str(tmp_path / "new"))
    assert done.returncode == 0, done.stderr
    assert f"restoring from {site.root}/{newest(site).cluster_id.hex()}" in done.stderr


async def test_inherited_retention_survives_segments_that_are_briefly_unreadable(site):
    await site.write(await site.follower(keep=90 * 86_400), "1")
    await site.write(follower := await site.follower(keep=None), "2")
    intact = {path: path.read_bytes() for path in site.files("segments")}
    for path in intact:
        path.write_bytes(b"")
    await site.write(follower, "3")  # finds the damage
    await follower.step()
    for path, content in intact.items():
        path.write_bytes(content)
    assert (site.value(), newest(site).keep_us) == (b"3", 90 * DAY_US)


async def test_retention_survives_starts_at_which_no_segment_is_readable(site):
    await site.write(await site.follower(keep=90 * 86_400), "1")
    intact = {}
    for value in "23":
        path = site.files("segments")[-1]
        intact[path] = path.read_bytes()
        path.write_bytes(b"")
        await site.write(await site.follower(keep=None), value)
    for path, content in intact.items():
        path.write_bytes(content)
    await site.write(await site.follower(keep=None), "4")
    assert newest(site).keep_us == 90 * DAY_US


async def test_temporary_read_errors_expire_no_segment_of_the_retention(site, follower):
    await follower.renew_base()
    for value in "123":
        await site.write(follower, value)
    cluster_id = newest(site).cluster_id.hex()
    for first in range(1, 10):
        for failures in range(4):
            archive = Archive(WeakDisk(site.root, range(first, first + failures)), cluster_id)
            with suppress(Damaged):
                assert oldest_needed(archive, DAY_US) == 1
