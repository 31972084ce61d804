"""Continuous backups of earlier releases stay restorable, and survive an upgrade."""

import json

import pytest

from kvorum_proto.levels import FEATURE_LEVEL, OLDEST_LEVEL
from tests.integration.support.archive import Site, following, now_us
from tests.integration.support.released import RELEASES, raise_level, rotated_by_level
from tests.integration.support.released_data import unpack_file
from tests.integration.upgrades.write_released_data import MONTH_SECONDS, contents
from tests.kit.cases import rotated_after
from tests.kit.cluster import Cluster, run_program
from tests.kit.fork_server import KVORUM

pytestmark = pytest.mark.slow

WITH_ARCHIVES = RELEASES[4:]
"""The releases that have continuous backup."""


@pytest.mark.parametrize("base", [0, 1])
@pytest.mark.parametrize("release", rotated_by_level(WITH_ARCHIVES))
async def test_stored_archive_is_restored(tmp_path, release, base):
    archive = str(tmp_path / "archive")
    time, expected = sorted(unpack_file(f"archive-{release.version}", tmp_path).items())[base]
    done = run_program(KVORUM, "backup", "inspect", archive, "--output", "json")
    (report,) = json.loads(done.stdout)["clusters"]
    assert (report["problems"], report["bases"], len(report["periods"])) == ([], 2, 1)

    cluster = Cluster(tmp_path, 1, options=("--partitions", "2"))
    done = run_program(
        *(KVORUM, "backup", "restore", archive, "--to", time, "--revision-min", "1000"),
        *("--data", str(cluster.nodes[0].data), "--name", "n1", "--token", "t"),
        *("--initial-cluster", cluster.initial),
    )
    assert done.returncode == 0, done.stderr
    try:
        cluster.start()
        async with cluster.client() as kv:
            assert await contents(kv) == expected
            assert {lease.ttl for lease in await kv.leases()} == {MONTH_SECONDS}
            assert [user.name for user in (await kv.accounts()).users] == ["ann"]
    finally:
        cluster.end()


@pytest.mark.parametrize(
    "release", rotated_after(1, WITH_ARCHIVES[::-1]), ids=lambda one: one.version, indirect=True
)
async def test_archive_of_a_release_is_continued_after_an_upgrade(tmp_path, release, old):
    cluster = Cluster(tmp_path, 1, options=("--partitions", "2"))
    cluster.nodes[0].modules = old
    moments = {}

    async def archive_a_put(value, modules):
        async with following(cluster, site, modules):
            await site.kv.put("k", value, ttl=MONTH_SECONDS)
            moments[value] = now_us()
        # Release 0.5 saves at its start, but not at SIGTERM.
        async with following(cluster, site, modules):
            pass

    try:
        cluster.start()
        async with cluster.client() as kv:
            site = Site(kv, tmp_path / "archive")
            await archive_a_put(b"old follower", old)
            if release.level >= OLDEST_LEVEL:  # the current client rejects older clusters
                await archive_a_put(b"old node", None)
            cluster.end()
            cluster.nodes[0].modules = None
            cluster.start()
            await raise_level(cluster, FEATURE_LEVEL)
            await archive_a_put(b"upgraded", None)
    finally:
        cluster.end()
    report = site.report()
    assert (report.problems, report.bases, len(report.periods)) == ([], 1, 1)
    for value, moment in moments.items():
        _, items, leases = site.state(moment)
        item = items[b"k"]
        assert (item.value, leases[item.lease].ttl_ms) == (value, MONTH_SECONDS * 1000)
