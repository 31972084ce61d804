"""An archive after small clock errors and hidden disk snapshots, in virtual time."""

import asyncio

import pytest

from kvorum import InvalidRequest, WrongCluster
from kvorum._archive.errors import InvalidArchive
from kvorum._archive.lookup import NotCovered, open_archives
from kvorum._archive.segment_file import SegmentWriter
from kvorum._archive.state import archived_state
from kvorum._archive.store import DirectoryStore
from kvorum_cli.archiver.upkeep import oldest_needed
from kvorum_proto.text.times import MICROSECOND
from tests.archive_model.site import Site as SimulatedSite
from tests.integration.support.archive import Site, contents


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


async def restart(cluster):
    cluster.kill_node()
    await asyncio.sleep(1)
    cluster.start_node()


async def return_to(snapshot, cluster, site):
    """Restart the node from `snapshot`, and give `site` a new client. Followers keep theirs."""
    cluster.kill_node()
    await asyncio.sleep(1)
    cluster.mount(snapshot)
    cluster.start_node()
    site.kv = await site.kv.successor()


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
        await return_to(snapshot, cluster, site)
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
        await follower.step()


@pytest.mark.parametrize("idle_seconds", [100, 300])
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


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_archive_without_digests_has_a_gap_only_after_a_disk_snapshot(run, has_snapshot):
    async def program(cluster, site):
        snapshot = cluster.snapshot()
        await site.kv.put("k", "1")
        site = Site(site.kv, site.root / "of release 0.5")
        await save(site)
        (path,) = site.files("segments")
        header = open_archives(str(site.root))[0].segment(1).header
        for field in ("change_digest", "log_origin_us"):
            header.groups[0].ClearField(field)
        with path.open("wb") as file:
            SegmentWriter(file, header).finish()
        await (return_to(snapshot, cluster, site) if has_snapshot else restart(cluster))
        await site.kv.put("k", "2")
        await save(site)
        assert (len(site.report().periods), site.value()) == (1 + has_snapshot, b"2")

    run(program)


def test_undo_after_a_restart_without_leases_does_not_revive_an_expired_key(run):
    async def program(cluster, site):
        written = await site.kv.put("token", "", ttl=30)
        await site.kv.delete("token")
        await asyncio.sleep(100)
        await restart(cluster)
        assert not (await site.kv.revert("token", to=written.revision, with_ttl=True)).writes

    run(program)


def test_disk_snapshot_after_unsaved_idle_time_leaves_a_gap(run):
    async def program(cluster, site):
        follower = await site.follower()
        snapshot = cluster.snapshot()
        await site.write(follower, "lost")
        await follow_idle(site, follower, 60)
        await return_to(snapshot, cluster, site)
        await site.kv.put("new", "")
        await compact(site.kv)
        await follower.step()
        assert (len(site.report().periods), site.value()) == (2, b"0")

    run(program)


def test_follower_that_exits_after_a_disk_snapshot_saves_the_idle_time(run):
    async def program(cluster, site):
        snapshot = cluster.snapshot()
        follower = await site.follower()
        await site.write(follower, "lost")
        await follow_idle(site, follower, 60)
        moment = cluster.now_us - 1_000_000
        await return_to(snapshot, cluster, site)
        with pytest.raises(WrongCluster, match="went back"):
            await follower.step()
        await save(site)
        assert len(site.report().periods) == 2
        assert (site.value(moment), site.value()) == (b"lost", b"0")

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
        assert remaining_seconds(site, moment) == 90

    run(program)


def test_key_that_follows_a_harmless_disk_snapshot_has_its_remaining_ttl(run):
    async def program(cluster, site):
        snapshot = cluster.snapshot()
        await asyncio.sleep(300)
        await save(site)
        await return_to(snapshot, cluster, site)
        await site.kv.put("k", "1", ttl=100)
        moment = cluster.now_us + 1_000_000
        await save(site)
        assert remaining_seconds(site, moment) == 99

    run(program)


def test_latest_state_after_a_restart_without_leases_has_the_remaining_ttl(run):
    async def program(cluster, site):
        await asyncio.sleep(45)
        await (await site.follower()).finish()
        await restart(cluster)
        await site.kv.put("k", "1", ttl=30)
        await save(site)
        assert remaining_seconds(site, None) == 28

    run(program)


def remaining_seconds(site, moment):
    (lease,) = site.state(moment)[2].values()
    return round(lease.remaining_ms / 1000)


@pytest.mark.parametrize("cause", ["step", "misdated write", "compaction", "disk snapshot"])
def test_idle_time_before_a_gap_is_restorable(run, cause):
    async def program(cluster, site):
        snapshot = cluster.snapshot()
        follower = await site.follower()
        await site.write(follower, "1")
        await follow_idle(site, follower, 60)
        moment = cluster.now_us - 1_000_000
        if cause == "disk snapshot":
            await return_to(snapshot, cluster, site)
        cluster.set_leader_error(30 if cause in ("step", "misdated write") else 0)
        await site.kv.put("k", "2")
        if cause == "misdated write":
            cluster.set_leader_error(0)
        if cause == "compaction":
            await compact(site.kv)
        await follower.step()
        assert len(site.report().periods) == 2
        assert (site.value(moment), site.value()) == (b"1", b"2")

    run(program)


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_time_that_a_measured_step_has_skipped_is_not_ambiguous(run, has_snapshot):
    async def program(cluster, site):
        snapshot = cluster.snapshot()
        follower = await site.follower()
        await site.write(follower, "1")
        await follow_idle(site, follower, 60)
        if has_snapshot:
            await return_to(snapshot, cluster, site)
        for error in (30, 0):
            cluster.set_leader_error(error)
            await site.write(follower, "2")
        await asyncio.sleep(15)
        moment = cluster.now_us
        await site.write(follower, "3")
        assert site.value(moment - 1_000_000) == b"2"

    run(program)


def test_write_after_a_step_back_limits_the_ambiguous_times(run):
    async def program(cluster, site):
        follower = await site.follower()
        cluster.set_leader_error(30)
        await site.write(follower, "1")
        cluster.set_leader_error(0)
        start_us = cluster.now_us
        await asyncio.sleep(5)
        await site.kv.put("k", "2")
        for _ in range(2):
            await asyncio.sleep(25)
            await follower.step()
        await site.write(follower, "3")
        # The clock may have been 30 s ahead until the write, but not until the next save.
        with pytest.raises(InvalidArchive, match="is ambiguous"):
            site.state(start_us + 33_000_000)
        assert site.value(start_us + 37_000_000) == b"2"

    run(program)


def test_time_of_a_clock_that_only_a_write_has_shown_is_ambiguous(run):
    async def program(cluster, site):
        follower = await site.follower()
        cluster.set_leader_error(15)
        await site.write(follower, "1")
        await asyncio.sleep(20)
        await site.write(follower, "2")
        cluster.set_leader_error(0)
        await site.kv.put("k", "3")
        await asyncio.sleep(1)
        moment = cluster.now_us - 500_000
        cluster.set_leader_error(3600)
        await follower.step()
        with pytest.raises(InvalidArchive, match="is ambiguous"):
            site.state(moment)

    run(program)


def test_misdated_write_after_a_harmless_disk_snapshot_leaves_a_gap(run):
    async def program(cluster, site):
        snapshot = cluster.snapshot()
        await asyncio.sleep(300)
        await save(site)
        await return_to(snapshot, cluster, site)
        cluster.set_leader_error(5)
        await site.kv.put("k", "1")
        moment = cluster.now_us + 1_000_000
        cluster.set_leader_error(0)
        await save(site)
        with pytest.raises(NotCovered, match="has a gap"):
            site.state(moment)

    run(program)


def test_step_back_that_an_outage_hides_restores_the_state_that_the_clock_has_shown(run):
    async def program(cluster, site):
        await site.kv.put("k", "1")
        shown_us = cluster.now_us + 100_000
        await asyncio.sleep(0.4)
        await site.kv.put("k", "2")
        cluster.set_leader_error(-0.7)
        await restart(cluster)
        await save(site)
        assert site.value(shown_us) == b"1"

    run(program)


@pytest.mark.parametrize("cause", ["outage", "step"])
def test_remaining_ttl_is_exact_until_the_last_write_before_a_pause(run, cause):
    async def program(cluster, site):
        await site.kv.put("k", "1", ttl=100)
        start_us = cluster.now_us
        await asyncio.sleep(10)
        await site.kv.put("other", "")
        await asyncio.sleep(10)
        if cause == "step":
            cluster.set_leader_error(30)
        else:
            cluster.kill_node()
            await asyncio.sleep(30)
            cluster.start_node()
        await save(site)
        # After that write, the pause may have started at any time, so no time is deducted.
        times = [start_us + seconds * 1_000_000 for seconds in (5, 15)]
        assert [remaining_seconds(site, moment) for moment in times] == [95, 90]

    run(program)


def test_follower_does_not_continue_a_segment_that_was_replaced(run):
    async def program(_cluster, site):
        first, second = await site.follower(), await site.follower()
        await site.write(first, "1")
        site.files("segments")[-1].unlink()
        await site.write(second, "2")
        for value in "34":
            await site.write(first, value)
        assert (site.report().problems, site.value()) == ([], b"4")

    run(program)


def test_downtime_of_the_follower_is_restorable_if_only_the_newest_base_is_corrupt(run):
    async def program(cluster, site):
        await follow_with_wrong_clocks(cluster, site, [0])
        site.files("bases")[-1].write_bytes(b"corrupt")
        await site.kv.put("k", "4")
        moment = cluster.now_us + 1_000_000
        await asyncio.sleep(2)
        await site.kv.put("k", "5")
        await save(site)
        assert (site.value(moment), site.value(), len(site.files("bases"))) == (b"4", b"5", 3)

    run(program)


async def follow_with_wrong_clocks(cluster, site, errors):
    """Save a second base, and then a segment with each of `errors` on both machines."""
    follower = await site.follower()
    await site.write(follower, "1")
    await follower.renew_base()
    await site.write(follower, "2")
    for seconds in errors:
        cluster.set_leader_error(seconds)
        cluster.follower_error = seconds
        await site.write(follower, "3")
    return follower


@pytest.mark.parametrize("errors", [[-86_400] * 8 + [0], [86_400] * 3], ids=["behind", "ahead"])
def test_wrong_clocks_do_not_shorten_the_retention(run, errors):
    async def program(cluster, site):
        await follow_with_wrong_clocks(cluster, site, errors)
        assert oldest_needed(open_archives(str(site.root))[0], 3600_000_000) == 1

    run(program)


def test_segments_that_are_dated_in_the_future_expire(run):
    async def program(cluster, site):
        follower = await follow_with_wrong_clocks(cluster, site, [86_400] * 8 + [0])
        await follower.renew_base()
        for _ in range(3):
            await site.write(follower, "4")
            await asyncio.sleep(20)
        assert oldest_needed(open_archives(str(site.root))[0], 10_000_000) > 11

    run(program)


class LostResponses(DirectoryStore):
    """Behaves like an S3 client that has repeated each successful upload of a segment."""

    def create(self, name, file):
        return super().create(name, file) and "/segments/" not in name


def test_follower_recognizes_its_segment_after_a_lost_response(run):
    async def program(cluster, site):
        follower = await site.follower(store=LostResponses(site.root))
        await site.write(follower, "1")
        cluster.set_leader_error(5)
        for value in "23":
            await site.write(follower, value)
        assert "standby" not in site.events
        assert ["a clock was set" in text for text in site.warnings] == [True]

    run(program)


@pytest.mark.parametrize("partitions", [1, 4])
def test_revert_from_archive_before_a_bulk_change_undoes_all_of_it(tmp_path, partitions):
    async def program(kv):
        site, keys = Site(kv, tmp_path), [f"app/{number}" for number in range(40)]
        await kv.put_many(dict.fromkeys(keys, "good"))
        await save(site)
        for half in (keys[:20], keys[20:]):
            async with kv.transaction() as transaction:
                for key in half:
                    transaction.put(key, "bad")
        await save(site)
        changes = await site.kv.history(prefix="app/", limit=40)
        first = min(change.time for change in changes)
        kept = await kv.revert(prefix="app/", from_backup=site.root, to=first, dry_run=True)
        assert kept.changed == 20
        assert ["--before" in warning for warning in kept.warnings] == [True]
        assert (await kv.revert(prefix="app/", from_backup=site.root, before=first)).changed == 40

    SimulatedSite(1, partitions).run(program)


def test_distant_follower_of_many_partitions_saves_the_last_changes(tmp_path):
    async def program(kv):
        site = Site(kv, tmp_path)
        await kv.put_many({f"key/{number}": "" for number in range(100)})
        follower = await site.follower()
        await follower.step()
        await kv.put("k", "last")
        cluster.set_round_trip(0.2)
        await follower.finish()
        assert site.warnings == []
        assert site.value() == b"last"

    cluster = SimulatedSite(1, partitions=16)
    cluster.run(program)


def test_last_save_that_times_out_in_a_cancelled_task_warns(run):
    async def program(cluster, site):
        follower = await site.follower()

        async def follow():
            try:
                await follower.run()
            finally:
                await follower.finish()

        task = asyncio.create_task(follow())
        await asyncio.sleep(1)
        cluster.kill_node()
        task.cancel()
        await asyncio.wait([task])
        assert site.warnings == [
            "the last changes may not be saved: the attempt took more than 8 s"
        ]

    run(program)


@pytest.mark.parametrize("protocol", ["2pc", "3pc"])
def test_revert_before_concurrent_transactions_follows_the_history(tmp_path, protocol):
    async def main(kv):
        async def write(number):
            await asyncio.sleep(number / 3000)
            async with kv.transaction(protocol=protocol) as transaction:
                transaction.put(f"audit/{number}", "")
                transaction.put(f"orders/{number}", "")

        site = Site(kv, tmp_path / "archive")
        await kv.put("orders/old", "")
        await save(site)
        await asyncio.gather(*map(write, range(12)))
        await save(site)
        events = await kv.history(prefix="orders/", limit=12)
        for time in sorted({event.time for event in events}):
            later = {event.key for event in events if event.time >= time}
            for source in (None, site.root):
                plan = await kv.revert(
                    prefix="orders/", from_backup=source, before=time, dry_run=True
                )
                assert {step.key for step in plan.steps()} == later

    SimulatedSite(1, partitions=4).run(main)


@pytest.mark.parametrize("error", [-0.2, 0.2])
def test_time_of_a_change_that_is_dated_in_another_segment_follows_the_history(run, error):
    async def program(cluster, site):
        kv = site.kv
        cluster.store_delay = 0.0001
        follower = await site.follower()
        await kv.put("other", "")
        await asyncio.sleep(1)
        await follower.step()
        cluster.set_leader_error(error)
        await kv.put("k", "good")
        await kv.put("k", "bad")
        cluster.set_leader_error(0)
        await follower.step()
        await follower.renew_base()
        await asyncio.sleep(1)
        await kv.delete("k")
        await follower.step()
        _, mistake, good = await kv.history("k", limit=3)
        await kv.revert("k", from_backup=site.root, before=mistake.time)
        assert (await kv.get("k")).value == b"good"
        for to in (good.time, mistake.time - MICROSECOND):
            assert not (await kv.revert("k", from_backup=site.root, to=to)).writes

    run(program)


def test_restore_to_a_change_that_commits_after_a_save_includes_it(run):
    async def program(cluster, site):
        kv = site.kv
        follower = await site.follower()
        await site.write(follower, "1")
        await kv.put("k", "2")
        cluster.node.sync_delay = 500_000
        await asyncio.gather(kv.put("k", "good", ttl=100), follower.step())
        cluster.node.sync_delay = 0
        await site.write(follower, "bad")
        _, good = await kv.history("k", limit=2)
        with archived_state(str(site.root), good.time, site.warnings.append) as state:
            _, items, leases = contents(state.file)
        assert items[b"k"].value == b"good"
        assert leases[items[b"k"].lease].remaining_ms == pytest.approx(100_000, abs=10)

    run(program)


@pytest.mark.parametrize("is_archive", [False, True])
def test_revert_before_a_change_whose_successor_is_dated_earlier_is_rejected(tmp_path, is_archive):
    async def program(kv):
        site = Site(kv, tmp_path / "archive")
        source = site.root if is_archive else None
        keys = [f"a/{number}" for number in range(8)]
        await kv.put_many(dict.fromkeys(keys, "0"))
        await save(site)
        cluster.set_leader_error(0.2)
        await kv.put("a/0", "666")
        (mistake,) = await kv.history("a/0", limit=1)
        await kv.increment("a/0")
        cluster.set_leader_error(0)
        async with kv.transaction() as t:
            for key in keys:
                t.increment(key, 1)
        await save(site)
        with pytest.raises(InvalidRequest, match="choose an earlier time"):
            await kv.revert(prefix="a/", from_backup=source, before=mistake.time)
        await kv.revert("a/0", from_backup=source, before=mistake.time)
        assert (await kv.get("a/0")).value == b"0"

    cluster = SimulatedSite(1, partitions=2)
    cluster.run(program)


@pytest.mark.parametrize("sync_delay", [0, 500_000])
def test_later_saves_do_not_alter_the_state_at_the_time_of_a_change(run, sync_delay):
    # Each machine of a restore derives the cluster id from this file.
    async def program(cluster, site):
        kv = site.kv
        cluster.store_delay = 0.0001
        follower = await site.follower()
        await site.write(follower, "1")
        await kv.put("k", "2")
        cluster.node.sync_delay = sync_delay
        await asyncio.gather(kv.put("k", "good", ttl=100), follower.step())
        cluster.node.sync_delay = 0
        (good,) = await kv.history("k", limit=1)
        files = set()
        for value in "abc":
            await site.write(follower, value)
            with archived_state(str(site.root), good.time, site.warnings.append) as state:
                files.add(state.file.read())
        assert len(files) == 1

    run(program)


def test_restore_to_a_change_that_commits_during_the_last_save_warns(run):
    async def program(cluster, site):
        kv = site.kv
        cluster.store_delay = 0.0001
        follower = await site.follower()
        await site.write(follower, "1")
        # One of these delays lets the put commit between the last two rounds of the save.
        for delay in range(4000, 12_000, 50):
            cluster.node.sync_delay = delay
            await asyncio.gather(kv.put("k", str(delay)), follower.step())
            (last,) = await kv.history("k", limit=1, from_backup=site.root)
            warnings = []
            with archived_state(str(site.root), last.time, warnings.append) as state:
                _, items, _ = contents(state.file)
            assert bool(warnings) == (items[b"k"].value != last.value)
            if warnings:
                return
        pytest.fail("no put committed during the save")

    run(program)


def test_revert_before_any_write_undoes_a_transaction_that_an_outage_has_split(tmp_path):
    async def program(kv):
        site = Site(kv, tmp_path)
        keys = [f"a/{number}" for number in range(4)]
        await kv.put_many(dict.fromkeys(keys, "good"))
        await save(site)
        async with kv.transaction() as transaction:
            for key in keys:
                transaction.put(key, "bad")
        cluster.kill_node()
        await asyncio.sleep(90)
        cluster.start_node()
        await save(site)
        last, *_, first = await kv.history(prefix="a/", limit=len(keys))
        assert (last.time - first.time).total_seconds() > 90
        for source in (site.root, None):
            for time in (first.time, last.time):
                plan = await kv.revert(prefix="a/", before=time, from_backup=source, dry_run=True)
                assert plan.changed == len(keys)

    cluster = SimulatedSite(1, partitions=3)
    cluster.run(program)
