"""An archive after small clock errors and hidden disk snapshots, in virtual time."""

import asyncio

import pytest

from kvorum._archive.errors import InvalidArchive
from kvorum._archive.lookup import NotCovered
from tests.archive_model.site import Site as SimulatedSite
from tests.integration.recovery.test_archive import Site


@pytest.fixture
def run(tmp_path):
    def run(program):
        """Run `program(cluster, site)` after the first save, at which the key `k` is "0"."""

        async def main(kv):
            site = Site(kv, tmp_path / "archive")
            await kv.put("k", "0")
            await save(site)
            await program(cluster, site)

        cluster = SimulatedSite(1, partitions=1)
        cluster.run(main)

    return run


async def save(site):
    """Save the changes with a new follower, which has no monotonic reference."""
    await asyncio.sleep(2)
    await (await site.follower()).step()
    await asyncio.sleep(2)


async def restart(cluster, snapshot=None):
    cluster.kill_node()
    await asyncio.sleep(1)
    if snapshot:
        cluster.mount(snapshot)
    cluster.start_node()


async def compact(kv):
    await kv.compact(await kv.current_revision())


@pytest.mark.parametrize("error", [-0.5, 0.5])
def test_write_that_is_misdated_by_half_a_second_leaves_a_gap(run, error):
    async def program(cluster, site):
        cluster.set_leader_error(error)
        await site.kv.put("k", "1")
        between_us = cluster.now_us + int(error / 2 * 1e6)
        cluster.set_leader_error(0)
        await save(site)
        with pytest.raises(NotCovered, match="has a gap"):
            site.state(between_us)
        assert site.value() == b"1"

    run(program)


def test_outage_is_not_a_wrong_clock(run):
    async def program(cluster, site):
        moments = []
        for value in "12":
            await site.kv.put("k", value)
            moments.append(cluster.now_us)
            await asyncio.sleep(1)
            await restart(cluster)
        await save(site)
        assert [site.value(moment) for moment in moments] == [b"1", b"2"]

    run(program)


@pytest.mark.parametrize("side", ["before", "after"], ids="{} a save".format)
def test_time_that_a_clock_repeats_between_two_saves_is_ambiguous(run, side):
    async def program(cluster, site):
        follower = await site.follower()
        await site.write(follower, "1")
        repeated_us = cluster.now_us + (-500_000 if side == "before" else 1_500_000)
        await asyncio.sleep(2)
        cluster.set_leader_error(-4)
        for value in "23":
            await asyncio.sleep(2)
            await site.write(follower, value)
        with pytest.raises(InvalidArchive, match="is ambiguous"):
            site.state(repeated_us)

    run(program)


def test_disk_snapshot_whose_last_change_is_compacted_leaves_a_gap(run):
    async def program(cluster, site):
        snapshot = cluster.snapshot()
        await site.kv.put("lost", "")
        await save(site)
        await restart(cluster, snapshot)
        await site.kv.put("new", "")
        await compact(site.kv)
        await save(site)
        assert site.state()[1].keys() == {b"k", b"new"}
        assert len(site.report().periods) == 2

    run(program)


def test_compacted_last_change_without_a_long_outage_leaves_no_gap(run):
    async def program(cluster, site):
        await compact(site.kv)
        for _ in range(2):
            await asyncio.sleep(300)
            await site.kv.grant_lease(1)  # stores the log time, from which a restart continues
            await save(site)
        await restart(cluster)
        await site.kv.put("k", "1")
        await save(site)
        report = site.report()
        assert (report.bases, len(report.periods), site.value()) == (1, 1, b"1")

    run(program)


async def follow_idle(site, follower, seconds):
    for _ in range(seconds // 10):
        await asyncio.sleep(10)
        await site.kv.grant_lease(1)  # stores the log time, from which a restart continues
        await follower.step()


@pytest.mark.parametrize("idle_seconds", [60, 300])
def test_outage_shorter_than_the_unsaved_idle_time_leaves_no_gap(run, idle_seconds):
    async def program(cluster, site):
        await compact(site.kv)
        follower = await site.follower()
        await follow_idle(site, follower, idle_seconds)
        await restart(cluster)
        await site.write(follower, "1")
        report = site.report()
        assert (report.bases, len(report.periods), site.value()) == (1, 1, b"1")

    run(program)


def test_disk_snapshot_after_unsaved_idle_time_leaves_a_gap(run):
    async def program(cluster, site):
        follower = await site.follower()
        snapshot = cluster.snapshot()
        await site.write(follower, "lost")
        await follow_idle(site, follower, 60)
        await restart(cluster, snapshot)
        await site.kv.put("new", "")
        await compact(site.kv)
        await follower.step()
        assert (len(site.report().periods), site.value()) == (2, b"0")

    run(program)


def test_time_just_before_a_base_has_its_own_remaining_ttl(run):
    async def program(cluster, site):
        follower = await site.follower()
        await site.kv.put("k", "1", ttl=100)
        for _ in range(2):
            await follower.step()
        await asyncio.sleep(10)
        moment = cluster.now_us
        await asyncio.sleep(30)
        await follower.renew_base()
        await follower.step()
        (lease,) = site.state(moment)[2].values()
        assert round(lease.remaining_ms / 1000) == 90

    run(program)


def test_key_that_follows_a_harmless_disk_snapshot_has_its_remaining_ttl(run):
    async def program(cluster, site):
        snapshot = cluster.snapshot()
        await asyncio.sleep(300)
        await save(site)
        await restart(cluster, snapshot)
        await site.kv.put("k", "1", ttl=100)
        moment = cluster.now_us + 1_000_000
        await save(site)
        (lease,) = site.state(moment)[2].values()
        assert round(lease.remaining_ms / 1000) == 99

    run(program)
