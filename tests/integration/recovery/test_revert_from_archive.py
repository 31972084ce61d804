"""`revert` with an archive as its source, in the SDK and the CLI."""

import asyncio
import json
import os
import subprocess
import sys
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta

import pytest

from kvorum import ArchiveError, Client, Compacted, InvalidRequest, KeyNotFound
from kvorum._archive.objects import show_nothing
from kvorum._archive.store import DirectoryStore
from kvorum._undo.sources import ReadProgress
from kvorum_cli.archiver.archiver import Archiver
from kvorum_cli.archiver.options import Options
from kvorum_proto.runtime.threads import in_daemon_thread
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, reusable_cluster, run_program, running_cluster
from tests.kit.fork_server import KVORUM

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory):
    with reusable_cluster(tmp_path_factory.mktemp("node"), 1) as cluster:
        yield cluster


@pytest.fixture
def archive(tmp_path):
    return tmp_path / "archive"


async def archive_mistake(kv, archive):
    """Archive a good and a bad value of the key "k", and return a time between them."""
    options = Options(3600, 0.01, print, lambda _: nullcontext(show_nothing))
    follower = await Archiver.connect(kv, DirectoryStore(archive, create=True), options)
    await kv.put("k", "first")
    await follower.step()
    await kv.put("k", "good")
    good = datetime.now(UTC)
    await kv.put("k", "bad")
    await follower.step()
    return good


def recording(activities) -> ReadProgress:
    return lambda activity, _done, _total: activities.append(activity)


async def test_revert_from_archive_reports_exact_time_source_and_progress(kv, archive):
    good = await archive_mistake(kv, archive)
    activities = []
    plan = await kv.revert("k", from_backup=archive, to=good, read_progress=recording(activities))
    assert (await kv.get("k")).value == b"good"
    (folder,) = archive.iterdir()
    assert (plan.time, plan.source, plan.warnings) == (good, str(folder), ())
    assert "changes" in activities


async def test_blocking_revert_from_archive_reports_progress(kv, cluster, archive):
    good = await archive_mistake(kv, archive)
    activities = []

    def revert():
        with Client(cluster.endpoints, timeout=WAIT_TIMEOUT_SECONDS) as client:
            client.revert("k", from_backup=archive, to=good, read_progress=recording(activities))

    await asyncio.to_thread(revert)
    assert "changes" in activities


async def test_preview_to_the_delete_of_all_selected_keys_suggests_before(kv, archive):
    await archive_mistake(kv, archive)
    await kv.delete("k")
    (delete,) = await kv.history("k", limit=1)
    await archive_mistake(kv, archive)
    with pytest.raises(KeyNotFound, match=r"--before \S+ undoes it"):
        await kv.revert("k", from_backup=archive, to=delete.time, dry_run=True)


async def test_command_prints_exact_time_and_source(kv, cluster, archive):
    good = await archive_mistake(kv, archive)
    arguments = ("revert", "k", "--from-backup", str(archive), "--to", good.isoformat())
    done = run_program(
        KVORUM, *arguments, "--yes", "--output", "json", KVORUM_ENDPOINTS=cluster.endpoints
    )
    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout)
    (folder,) = archive.iterdir()
    assert datetime.fromisoformat(result["time"]) == good
    assert (result["source"], result["written"]) == (str(folder), 1)
    done = run_program(KVORUM, *arguments, KVORUM_ENDPOINTS=cluster.endpoints)
    assert str(folder) in done.stderr
    assert result["time"] in done.stdout


async def test_revert_from_archive_with_invalid_target_writes_nothing(kv, archive):
    good = await archive_mistake(kv, archive)
    for target in ({}, {"to": 2}, {"before": 2}):
        with pytest.raises(InvalidRequest, match="archive"):
            await kv.revert("k", from_backup=archive, **target)
    with pytest.raises(InvalidRequest, match="is not an archive"):
        await kv.revert("k", from_backup=archive / "missing", to=good)
    with pytest.raises(ArchiveError, match="it starts at"):
        await kv.revert("k", from_backup=archive, to=good - timedelta(days=1))
    with pytest.raises(KeyNotFound):
        await kv.revert("other", from_backup=archive, to=good)
    assert (await kv.get("k")).value == b"bad"


async def test_revert_from_archive_of_another_cluster_warns(kv, archive, tmp_path):
    good = await archive_mistake(kv, archive)
    async with running_cluster(tmp_path, 1) as cluster, cluster.client() as other:
        with pytest.warns(Warning, match="archive of another cluster"):
            await other.revert("k", from_backup=archive, to=good)
        await archive_mistake(other, archive)
        with pytest.warns(Warning, match="archive of another cluster"):
            await other.revert("k", from_backup=archive, to=good)
        assert (await other.get("k")).value == b"good"


async def test_hung_archive_blocks_neither_the_event_loop_nor_cancellation(kv, archive):
    good = await archive_mistake(kv, archive)
    (base,) = archive.glob("*/bases/*")
    base.unlink()
    os.mkfifo(base)
    revert = asyncio.create_task(kv.revert("k", from_backup=archive, to=good))
    # Opening a pipe waits for its reader.
    with await in_daemon_thread(lambda: base.open("wb")):
        assert (await kv.get("k")).value == b"bad"
        revert.cancel()
        await asyncio.gather(revert, return_exceptions=True)


async def test_revert_beyond_the_history_names_from_backup(kv):
    first = await kv.put("old", "1")
    await kv.put("old", "2")
    last = await kv.put("old", "3")
    await kv.compact(last.revision)
    for target, oldest in ((first.revision, last.revision), ("30d ago", 0)):
        with pytest.raises(Compacted, match="--from-backup") as raised:
            await kv.revert("old", to=target)
        assert raised.value.oldest_revision == oldest


def test_import_of_the_sdk_does_not_load_the_archive_reader():
    program = "import sys, kvorum; sys.exit('kvorum._archive.lookup' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0
