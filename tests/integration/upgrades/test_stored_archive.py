"""Continuous backups of every archive format stay restorable."""

import json

import pytest

from kvorum._archive.segment_file import FORMAT
from tests.integration.upgrades.test_released_data import unpack_file
from tests.integration.upgrades.write_released_data import MONTH_SECONDS, contents
from tests.kit.cluster import Cluster, run_program
from tests.kit.fork_server import KVORUM

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("base", [0, 1])
@pytest.mark.parametrize("number", range(1, FORMAT + 1))
async def test_stored_archive_is_restored(tmp_path, number, base):
    archive = str(tmp_path / "archive")
    time, expected = sorted(unpack_file(f"archive-{number}", tmp_path).items())[base]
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
