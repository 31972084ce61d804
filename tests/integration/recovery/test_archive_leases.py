"""The leases of a state that is restored from an archive."""

import asyncio
import io

import pytest

from kvorum._archive.clusters import locate
from kvorum._archive.leases import decode_lease
from kvorum._archive.merge import Merge
from kvorum._recipes.contender import contend
from kvorum_proto.wire.backup_file import BackupLease, BackupReader, LeasesBlock
from tests.integration.support.archive import Site, now_us
from tests.integration.support.released import installed, release_of
from tests.kit.cluster import Cluster, running_cluster

PARTITIONS = 4


@pytest.fixture
async def site(tmp_path):
    options = ["--partitions", str(PARTITIONS)]
    async with running_cluster(tmp_path, 1, options=options) as cluster, cluster.client() as kv:
        yield Site(kv, tmp_path / "archive")


@pytest.fixture
async def old_site(tmp_path):
    """A site whose history has no leases, as in release 0.5."""
    cluster = Cluster(
        tmp_path, 1, options=["--partitions", str(PARTITIONS), "--initial-level", "7"]
    )
    cluster.nodes[0].modules = await asyncio.to_thread(installed, release_of("0.8.0"))
    try:
        cluster.start()
        async with cluster.client() as kv:
            yield Site(kv, tmp_path / "archive")
    finally:
        cluster.end()


async def test_refreshed_key_in_an_old_archive_gets_the_ttl_of_its_nearest_version(old_site):
    site = old_site
    kv = site.kv
    follower = await site.follower()
    await kv.put("in the base", "", ttl=7200)
    await follower.step()
    await kv.put("refreshed", "", ttl=60)
    await follower.step()
    await kv.put("refreshed", "wanted", ttl=3600)
    await kv.put("in the base", "wanted", ttl=7200)
    await kv.put("written once", "", ttl=3600)
    # A key like that of a lock, which this level does not allow.
    holder = await contend(kv._recipes.leases, kv._recipes.prefix_of("lock", "held"), ttl_ms=10_000)
    moment = now_us()
    await holder.leave()
    await kv.put("refreshed", "later", ttl=3600)
    await kv.delete("in the base")
    await kv.delete("written once")
    await follower.step()
    _, items, leases = site.state(moment)
    for key, ttl_ms in ((b"refreshed", 3_600_000), (b"in the base", 7_200_000)):
        assert items[key].value == b"wanted"
        assert leases[items[key].lease][1:4] == (ttl_ms, False, True)
    guessed, dropped = site.warnings
    assert "the TTL of 2 of the keys" in guessed
    assert "lease or TTL of 1 of the keys" in dropped


async def test_granted_lease_is_restored_in_every_partition(site):
    follower = await site.follower()
    await follower.step()
    lease = await site.kv.grant_lease(ttl=3600)
    await site.kv.put("worker", "", lease=lease)
    await follower.step()
    index, target = locate(str(site.root), None)
    file = io.BytesIO()
    Merge(index.archive, target, target.time_us).write(file, pytest.fail)
    blocks = BackupReader(file, "backup").blocks()
    leases = [decode_lease(block.payload) for block in blocks if isinstance(block, LeasesBlock)]
    assert leases == [BackupLease(lease, 3_600_000, False, False, 0)] * PARTITIONS


async def test_keys_have_their_remaining_time_although_their_leases_have_ended(site):
    kv = site.kv
    follower = await site.follower()
    started_us = now_us()
    await kv.put("in the base", "", ttl=100)
    await follower.step()
    await kv.put("refreshed", "", ttl=200)
    await kv.put("deleted", "", ttl=300)
    async with kv.transaction() as t:
        t.put("transaction", "", ttl=400)
    granted = await kv.grant_lease(ttl=500)
    await kv.put("revoked", "", lease=granted)
    await asyncio.sleep(1)
    moment = now_us()
    await kv.put("refreshed", "later", ttl=5)
    await kv.revoke_lease(granted)
    await kv.delete_range(everything=True)
    await follower.step()
    _, items, leases = site.state(moment)
    age_ms_max = (now_us() - started_us) // 1000
    ttls = {b"in the base": 100, b"refreshed": 200, b"deleted": 300, b"transaction": 400}
    for key, ttl in ttls.items():
        lease = leases[items[key].lease]
        assert lease[1:4] == (ttl * 1000, False, True)
        assert 800 <= lease.ttl_ms - lease.remaining_ms <= age_ms_max + 200
    assert leases[granted][1:4] == (500_000, False, False)
    assert not leases[granted].remaining_ms
    assert site.warnings == []


async def test_key_that_a_keep_alive_may_have_renewed_gets_its_full_ttl(site):
    kv = site.kv
    follower = await site.follower()
    await follower.step()
    await kv.put("{a}renewed", "", ttl=100)
    await follower.step()
    await kv.keep_alive((await kv.get("{a}renewed")).lease)
    await asyncio.sleep(0.05)
    await kv.put("{a}later", "", ttl=100)
    await follower.step()
    _, items, leases = site.state()
    assert leases[items[b"{a}renewed"].lease].remaining_ms == 0
    assert leases[items[b"{a}later"].lease].remaining_ms > 90_000
    (warning,) = site.warnings
    assert "may have renewed the TTL of 1 of the keys" in warning


async def test_later_lease_with_the_same_id_does_not_change_the_restored_ttl(site):
    async def grant(ttl):
        await site.kv.grant_lease(ttl, lease=7)
        await site.kv.put("worker", "", lease=7)

    await grant(100)
    follower = await site.follower()
    await follower.step()
    moment = now_us()
    await site.kv.revoke_lease(7)
    await grant(200)
    await follower.step()
    assert [site.state(time_us)[2][7].ttl_ms for time_us in (moment, None)] == [100_000, 200_000]
