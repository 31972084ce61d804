"""Write a continuous backup to ``released_data``, with the node and the client of a release.

    python -m tests.integration.upgrades.write_stored_archive 0.6.0

Run this once for each release. ``test_stored_archive.py`` restores the result.
"""

import asyncio
import json
import os
import sys
import tarfile
import tempfile
from pathlib import Path

import kvorum
from kvorum._archive.lookup import time_text
from tests.integration.support.archive import Site, now_us
from tests.integration.support.released import Release, installed, release_of
from tests.integration.upgrades.write_released_data import ARCHIVES, MONTH_SECONDS, contents
from tests.kit.cluster import Cluster, python_path
from tests.kit.guarded import PASSWORD


async def _fill(site: Site) -> dict[str, object]:
    """Return the contents by time. Each time is inside a segment, and has its own base."""
    kv, follower, states = site.kv, await site.follower(), {}
    await kv.put("deleted", "x")
    await follower.step()
    await kv.add_user("ann", password=PASSWORD)
    await kv.delete("deleted")
    for name in ("first", "second"):
        await follower.step()
        await kv.put(f"ttl/{name}", b"\x00\xff", ttl=MONTH_SECONDS)
        async with kv.transaction() as tx:
            for number in range(6):
                tx.put(f"account/{number}", name)
        state = await contents(kv)
        states[time_text(now_us())] = state
        await site.write(follower, f"after the {name}")
        if name == "first":
            await follower.renew_base()
    return states


async def _write(release: Release, directory: Path) -> None:
    cluster = Cluster(directory, 1, options=("--partitions", "2"))
    (node,) = cluster.nodes
    node.modules = installed(release)
    try:
        cluster.start()
        await cluster.ready()
        async with cluster.client() as kv:
            assert (await kv.status(node.address)).version == release.version
            states = await _fill(Site(kv, directory / "archive"))
    finally:
        cluster.end()
    (directory / "contents.json").write_text(json.dumps(states))
    with tarfile.open(ARCHIVES / f"archive-{release.version}.tar.xz", "x:xz") as file:
        for name in ("archive", "contents.json"):
            file.add(directory / name, name)


if __name__ == "__main__":
    chosen = release_of(sys.argv[1])
    if kvorum.__version__ != chosen.version:
        # This process writes the archive, so it must import the release's client library.
        environment = os.environ | {"PYTHONPATH": python_path(installed(chosen))}
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], environment)
    with tempfile.TemporaryDirectory() as scratch:
        asyncio.run(_write(chosen, Path(scratch)))
