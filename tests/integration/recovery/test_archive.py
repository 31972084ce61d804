"""Continuous backup to a directory. The tests run the follower's steps one at a time."""

import asyncio
import io
import json
import random
import shutil
from contextlib import suppress

import pytest

from kvorum import Put
from kvorum._archive.errors import ArchiveError
from kvorum._archive.lookup import NotCovered, open_archives, open_store, time_text
from kvorum._archive.store import Damaged, StoreFailed, StoreFull
from kvorum_cli.archiver.upkeep import oldest_needed
from kvorum_cli.main import run
from tests.integration.support.archive import (
    SmallDisk,
    cluster,
    contents,
    follower,
    now_us,
    site,
)
from tests.kit.cluster import run_program
from tests.kit.fork_server import KVORUM

__all__ = ["cluster", "follower", "site"]

pytestmark = pytest.mark.slow


async def test_any_time_equals_a_backup_of_that_time(site, follower):
    kv, chance, saved = site.kv, random.Random(1), {}
    for number in range(8):
        await kv.put(f"large/{number % 2}", chance.randbytes(900_000))
        await kv.put(f"ttl/{number % 3}", "x", ttl=3600)
        await kv.txn(then=[Put(f"{{{number % 2}}}/{n}", "y" * 900) for n in range(100)])
        await kv.delete_range(prefix=f"{{{number % 3}}}/{number}")
        await kv.queue("jobs").put(str(number))
        await kv.backup(file := io.BytesIO())
        saved[now_us()] = contents(file)[1]
        if number in (0, 6, 7):
            await follower.step()
    assert len(site.files("bodies")) == 1
    assert all(site.state(moment)[1] == items for moment, items in saved.items())
    site.warnings[:] = [one for one in site.warnings if "lacks the TTL" not in one]
    await follower.renew_base()
    assert site.warnings == site.report().problems == []
    assert {path.stat().st_mode & 0o077 for path in site.root.rglob("*")} == {0}


async def test_leases_and_users_are_those_of_the_time(site, follower):
    await site.kv.put("long", "", ttl=3600)
    await site.kv.add_user("ann", password="correct horse", reuse_name=True)
    await follower.step()
    await site.kv.put("short", "", ttl=60)
    before = now_us()
    await site.kv.delete_range(everything=True)
    await site.kv.remove_user("ann")
    await follower.step()
    header, items, leases = site.state(before)
    assert leases[items[b"long"].lease][1:4] == (3_600_000, False, True)
    assert leases[items[b"short"].lease][1:4] == (60_000, False, True)
    assert [user.name for user in header.users.users] == ["ann"]
    header, items, leases = site.state()
    assert (list(header.users.users), b"long" in items, leases) == ([], False, {})


async def test_users_are_not_those_of_a_later_base(site, follower):
    await site.kv.add_user("ann", password="correct horse", reuse_name=True)
    await site.write(follower, "1")
    await follower.step()
    before = now_us()
    await site.kv.remove_user("ann")
    await follower.renew_base()
    await follower.step()
    assert len(site.files("bases")) == 2
    header, _, _ = site.state(before)
    assert [user.name for user in header.users.users] == ["ann"]


async def test_idle_cluster_adds_no_segment(site, follower):
    await follower.step()
    await (await site.follower()).step()
    assert (len(site.files("segments")), len(site.files("bases"))) == (1, 1)


async def test_racing_followers_write_one_chain(site):
    moments = []
    for number in range(5):
        followers = [await site.follower() for _ in range(3)]
        await site.kv.put("k", str(number))
        moments.append(now_us())
        await asyncio.gather(*(one.step() for one in followers))
    report = site.report()
    assert (report.problems, report.segments, len(report.periods)) == ([], 5, 1)
    assert [site.value(moment) for moment in moments[1:]] == [b"1", b"2", b"3", b"4"]


async def test_compaction_of_unsaved_changes_leaves_a_gap(
    cluster, site, follower, tmp_path, capsys
):
    before = await site.write(follower, "1")
    await site.kv.put("k", "lost")
    inside = now_us()
    await site.kv.put("k", "2")
    done = run_program(KVORUM, "compact", "--keep", "1", KVORUM_ENDPOINTS=cluster.endpoints)
    assert done.returncode == 0, done.stderr
    await follower.step()
    assert (site.value(before), site.value()) == (b"1", b"2")
    assert run(["backup", "inspect", str(site.root), "--output", "json"]) == 0
    (found,) = json.loads(capsys.readouterr().out)["clusters"]
    assert (len(found["periods"]), len(found["gaps"])) == (2, 1)
    for moment, words in ((inside, "has a gap from"), (1, "starts at"), (now_us(), "ends at")):
        restore = ["backup", "restore", str(site.root), "--data", str(tmp_path / "new")]
        assert run([*restore, "--to", time_text(moment)]) == 5
        assert words in capsys.readouterr().err
        assert not (tmp_path / "new").exists()


@pytest.mark.parametrize("damage", ["deleted", "truncated", "misnamed"])
async def test_damaged_segment_is_named_and_a_new_base_follows(site, follower, damage):
    moments = [await site.write(follower, str(number)) for number in range(1, 4)]
    _, other, victim, _ = site.files("segments")
    victim.write_bytes(other.read_bytes() if damage == "misnamed" else victim.read_bytes()[:-1])
    if damage == "deleted":
        victim.unlink()
    assert site.value(moments[0]) == b"1"
    for moment in (*moments[1:], None):
        with pytest.raises(Damaged, match=victim.name):
            site.state(moment)
    await follower.renew_base()
    assert site.value(await site.write(follower, "4")) == b"4"
    report = site.report()
    assert [victim.name in line for line in report.problems + site.warnings] == [True, True]
    assert len(report.periods) == 2


async def test_mislabelled_base_is_named_and_the_previous_one_is_used(site, follower):
    await site.write(follower, "1")
    await follower.renew_base()
    for _ in range(3):
        await site.write(follower, "2")
    old, new = site.files("bases")
    shutil.copy(old, new)
    assert site.value() == b"2"
    assert [new.name in line for line in site.report().problems + site.warnings] == [True, True]
    with pytest.raises(Damaged, match=new.name):
        oldest_needed(*open_archives(str(site.root)), 0)


async def test_retention_keeps_the_newest_state_and_foreign_files(site):
    follower = await site.follower(keep=0)
    await site.write(follower, "0")
    expired = await site.write(follower, "1")
    foreign = site.files("bases")[0].with_name("000000000001-mine.kvb")
    foreign.touch()
    await follower.renew_base()
    await site.write(follower, "2")
    await site.write(follower, "3")
    assert oldest_needed(*open_archives(str(site.root)), 3600 * 10**6) == 1
    for number in range(4, 7):
        await site.write(follower, str(number))
        await follower.expire()
        assert (site.value(), site.report().problems) == (b"%d" % number, [])
    assert [int(path.name[:12]) for path in site.files("bases")] == [1, 3]
    assert site.files("bases")[0] == foreign
    assert int(site.files("segments")[0].stem) == 3
    with pytest.raises(NotCovered, match="starts at"):
        site.state(expired)


async def test_deleted_archive_is_started_again_but_not_its_directory(site, follower):
    shutil.rmtree(site.root)
    with pytest.raises(StoreFailed):
        await site.write(follower, "1")
    site.root.mkdir()
    await follower.step()
    assert (site.value(), site.report().problems) == (b"1", [])


async def test_failing_full_backups_are_spaced_out(site):
    follower = await site.follower(interval=300, store=SmallDisk(site.root, 10))
    for words in ("is full", "is full", "waiting 600 s", "waiting 600 s"):
        with pytest.raises(ArchiveError, match=words):
            await follower.step()
    assert site.files("bases") == []


@pytest.mark.parametrize("free", [0, 10])
async def test_shorter_keep_frees_a_full_disk(site, follower, free):
    await site.write(follower, "1" * 5000)
    await follower.renew_base()
    await site.write(follower, "2")
    restarted = await site.follower(keep=0, store=SmallDisk(site.root, free))
    with suppress(StoreFull):
        await site.write(restarted, "3")
    await restarted.step()
    assert (site.value(), site.report().problems, len(site.files("bases"))) == (b"3", [], 1)


async def test_running_follower_notices_a_deleted_segment(site, follower):
    for value in "123":
        await site.write(follower, value)
    site.files("segments")[1].unlink()
    await follower.expire()
    await follower.step()
    assert site.value() == b"3"


async def test_follower_catches_up_in_the_folder_of_its_cluster(site, follower):
    (folder,) = site.root.iterdir()
    site.events.clear()
    await site.write(await site.follower(store=open_store(str(folder))[0]), "1")
    assert (site.value(), site.events) == (b"1", ["catching up", "following"])
    with pytest.raises(ArchiveError, match="name it after the cluster ID"):
        open_archives(str(folder.rename(site.root / "copy")))


async def test_revert_reads_a_time_of_the_archive(cluster, site, follower):
    good = time_text(await site.write(follower, "good"))
    await site.write(follower, "bad")
    arguments = ("revert", "k", "--from-backup", str(site.root), "--to", good, "--yes")
    done = run_program(KVORUM, *arguments, KVORUM_ENDPOINTS=cluster.endpoints)
    assert (done.returncode, (await site.kv.get("k")).value) == (0, b"good"), done.stderr
