"""A few images of each scenario, controls that must fail, and unreadable sectors."""

import random
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum._archive.lookup import time_text
from tests.integration.support.archive import Site
from tests.kit import programs
from tests.kit.cluster import eventually, run_program, running_cluster
from tests.kit.fork_server import KVORUM, SERVER
from tests.power_loss import scenarios
from tests.power_loss.images import Data, Names
from tests.power_loss.nodes import Nodes, last_line, listening
from tests.power_loss.recording import Recording, preloaded_processes
from tests.power_loss.workload import WRITERS, check_keys, write


@pytest.fixture(scope="module", autouse=True)
def _preloaded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    programs.require("cc")
    with preloaded_processes(tmp_path_factory.mktemp("library")):
        yield


@pytest.mark.parametrize(
    ("scenario", "images"),
    [
        (scenarios.first_start, 8),
        (scenarios.load, 16),
        (scenarios.recovery, 6),
        (scenarios.snapshot, 4),
        (scenarios.certificates, 200),
    ],
)
async def test_power_loss_keeps_everything_acknowledged(scenario, images: int, tmp_path: Path):
    rng = random.Random(1)
    outcome = await scenario(tmp_path, rng)
    assert await scenarios.failures(outcome, images, rng, tmp_path) == []


@pytest.mark.parametrize("call", ["sync *.wal", "write *.sst", "sync */MANIFEST-*"])
async def test_disk_error_stops_the_node_and_loses_nothing(call: str, tmp_path: Path):
    rng = random.Random(1)
    outcome = await scenarios.disk_error(tmp_path, rng, call)
    assert await scenarios.failures(outcome, 1, rng, tmp_path) == []


async def test_check_fails_if_the_disk_ignores_syncs_of_a_node(tmp_path: Path):
    outcome = await scenarios.load(tmp_path, random.Random(1))
    for ignored, error in (
        ("*", "has 0 of 121 acknowledged txns"),
        ("*.wal", "n1 exited"),
        ("*.sst", "n1 exited"),
    ):
        with pytest.raises(AssertionError, match=error):
            await outcome.check(outcome.recording.last_image(Data.NONE, Names.NONE, ignored))


@pytest.mark.parametrize("ignored", [".", "new", "new/certificates", "new/certificates/*"])
async def test_check_fails_if_the_disk_ignores_syncs_of_certificates(ignored: str, tmp_path: Path):
    outcome = await scenarios.certificates(tmp_path, random.Random(1))
    with pytest.raises(AssertionError, match="is missing or incomplete"):
        await outcome.check(outcome.recording.last_image(Data.NONE, Names.NONE, ignored))


async def test_node_with_an_unreadable_sector_is_repaired_from_its_peers(tmp_path: Path):
    recording = Recording(tmp_path)
    # The comparison of the replicas reads every row, unless a part of the history is compacted.
    options = ("--state-hash-interval-ms=500", "--history-revisions-max=100000")
    with Nodes(tmp_path, 3, *options).recorded(recording) as cluster:
        cluster.start()
        await listening(cluster)
        async with cluster.client() as kv:
            await write(kv, recording.trace, 30)
            await cluster.caught_up()
            await kv.reclaim_space()
        node = cluster.nodes[0]
        node.signal(signal.SIGTERM)  # a kill could leave obsolete tables
        assert node.wait() == 0
        table = max(node.data.glob("state/*.sst"), key=lambda path: path.stat().st_size)
        (tmp_path / "table").hardlink_to(table)  # so that no new file reuses the inode
        node.variables["DISK_BAD_SECTOR"] = f"{table.stat().st_ino} {table.stat().st_size // 2}"
        node.start()

        async def is_repaired() -> bool:
            if not node.running:
                assert "Input/output error" in last_line(node)
                node.start()
            async with cluster.client() as kv:
                await kv.put("log time", "passes")
            return "snapshot installed" in node.log.partition("state damaged")[2]

        await eventually(is_repaired, "the node has replaced its state")
        await cluster.caught_up()
        async with cluster.client() as kv:
            await check_keys(kv, dict.fromkeys(WRITERS, b"30"))
        assert node.running


async def test_archive_with_an_unreadable_sector_uses_its_other_objects(tmp_path: Path):
    async with running_cluster(tmp_path, 1) as cluster, cluster.client() as kv:
        site = Site(kv, tmp_path / "archive")
        follower = await site.follower()
        await site.write(follower, "first")
        await follower.renew_base()
        moment = time_text(await site.write(follower, "wanted"))
        revert = ("revert", "k", f"--from-backup={site.root}", f"--to={moment}", "--yes")
        for folder in ("bases", "segments"):
            await site.write(follower, "wrong")
            path = site.files(folder)[-1]
            variables = {
                "DISK_BAD_SECTOR": f"{path.stat().st_ino} 50",
                "KVORUM_ENDPOINTS": cluster.endpoints,
            }
            result = run_program(KVORUM, *revert, **variables)
            assert (await kv.get("k")).value == b"wanted", result.stderr
            result = run_program(KVORUM, "backup", "inspect", str(site.root), **variables)
            assert f"{path.name} is unreadable" in result.stderr


async def test_error_of_an_unreadable_log_names_the_file(tmp_path: Path):
    async with running_cluster(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        node.kill()
        path = min(node.data.glob("log/*.wal"))
        node.variables["DISK_BAD_SECTOR"] = sector = f"{path.stat().st_ino} 50"
        node.start()
        assert node.wait() == 1
        assert str(path) in last_line(node)
        result = run_program(SERVER, "verify", f"--data={node.data}", DISK_BAD_SECTOR=sector)
        assert str(path) in result.stderr
