"""The leases of a state that is restored from an archive."""

import io

import pytest

from kvorum._archive.leases import decode_lease
from kvorum._archive.lookup import locate
from kvorum._archive.merge import Merge
from kvorum_proto.wire.backup_file import BackupReader, LeasesBlock
from tests.integration.recovery.test_archive import Site, now_us
from tests.kit.cluster import running_cluster

PARTITIONS = 4


@pytest.fixture
async def site(tmp_path):
    options = ["--partitions", str(PARTITIONS)]
    async with running_cluster(tmp_path, 1, options=options) as cluster, cluster.client() as kv:
        yield Site(kv, tmp_path / "archive")


async def test_refreshed_key_gets_the_ttl_of_its_nearest_version(site):
    kv = site.kv
    follower = await site.follower()
    await kv.put("in the base", "", ttl=7200)
    await follower.step()
    await kv.put("refreshed", "", ttl=60)
    await follower.step()
    await kv.put("refreshed", "wanted", ttl=3600)
    await kv.put("in the base", "wanted", ttl=7200)
    await kv.put("written once", "", ttl=3600)
    async with kv.lock("held"):
        moment = now_us()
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
    assert leases == [(lease, 3_600_000, False, False, 0)] * PARTITIONS
