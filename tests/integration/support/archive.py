"""Fixtures and helpers for tests of continuous backup."""

import asyncio
import io
import os
import sys
import time
from contextlib import asynccontextmanager, nullcontext

import pytest

from kvorum._archive.clusters import locate
from kvorum._archive.inspection import inspect_archive
from kvorum._archive.lookup import open_archives
from kvorum._archive.merge import Merge
from kvorum._archive.objects import show_nothing
from kvorum._archive.store import DirectoryStore, StoreFull
from kvorum_cli.archiver.archiver import Archiver
from kvorum_cli.archiver.options import Options
from kvorum_proto.wire.backup_file import BackupReader, ItemsBlock, LeasesBlock
from tests.kit.cluster import python_path, reusable_cluster


def now_us():
    return time.time_ns() // 1000


def contents(file):
    """Return the header, the items by key and the leases by id of a backup."""
    reader = BackupReader(file, "backup")
    blocks = list(reader.blocks())
    items = {one.key: one for b in blocks if isinstance(b, ItemsBlock) for one in b.items()}
    leases = {one.lease: one for b in blocks if isinstance(b, LeasesBlock) for one in b.leases()}
    return reader.header, items, leases


class Site:
    """A client and an archive."""

    def __init__(self, kv, root):
        self.kv, self.root, self.events, self.warnings = kv, root, [], []

    async def follower(self, keep=3600, interval=0.01, store=None):
        options = Options(keep, interval, self._report, self._progress)
        store = store or DirectoryStore(self.root, create=True)
        return await Archiver.connect(self.kv, store, options)

    def _progress(self, activity):
        return nullcontext(lambda *_: self.events.append(activity))

    def _report(self, event, text):
        self.events.append(event)
        self.warnings += [text] * (event == "warning")

    async def write(self, follower, value):
        """Archive a put, and return a time at which it is the last write."""
        await self.kv.put("k", value)
        moment = now_us()
        await follower.step()
        return moment

    def state(self, time_us=None):
        index, target = locate(str(self.root), time_us)
        file = io.BytesIO()
        Merge(index.archive, target, time_us or target.time_us).write(file, self.warnings.append)
        return contents(file)

    def value(self, time_us=None):
        return self.state(time_us)[1][b"k"].value

    def report(self):
        return inspect_archive(*open_archives(str(self.root)), show_nothing)

    def files(self, folder):
        return sorted(self.root.glob(f"*/{folder}/*"))


class SmallDisk(DirectoryStore):
    """A directory with space for `free` more bytes."""

    def __init__(self, root, free):
        super().__init__(root, create=True)
        self._capacity = self._used() + free

    def _used(self):
        return sum(path.stat().st_size for path in self._root.rglob("*.kv?"))

    def create(self, name, file):
        if self._used() + file.seek(0, io.SEEK_END) > self._capacity:
            raise StoreFull(self.location)
        return super().create(name, file)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with reusable_cluster(tmp_path_factory.mktemp("n"), 1, options=("--partitions", "4")) as one:
        yield one


@pytest.fixture
async def site(cluster, tmp_path):
    async with cluster.client() as kv:
        await kv.delete_range(everything=True)
        yield Site(kv, tmp_path / "archive")


@pytest.fixture
async def follower(site):
    follower = await site.follower()
    await site.write(follower, "0")
    return follower


@asynccontextmanager
async def following(cluster, site, modules=None):
    """Run the command until its first save, and send SIGTERM after the block."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "kvorum", "backup", "follow", site.root, "--interval", "300"),
        env=os.environ
        | {"KVORUM_ENDPOINTS": cluster.endpoints, "PYTHONPATH": python_path(modules)},
        stdout=asyncio.subprocess.PIPE,
    )
    try:
        while b"saving the changes" not in (line := await process.stdout.readline()):
            assert line
        yield
    finally:
        process.terminate()
        await process.communicate()
    assert process.returncode == 0
