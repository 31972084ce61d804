"""Write a continuous backup in the current archive format to ``released_data``.

    python -m tests.integration.upgrades.write_stored_archive

Run this once for each format. ``test_stored_archive.py`` restores the result.
"""

import asyncio
import json
import tarfile
import tempfile
from pathlib import Path

from kvorum._archive.lookup import time_text
from kvorum._archive.segment_file import FORMAT
from tests.integration.support.archive import Site, now_us
from tests.integration.upgrades.write_released_data import ARCHIVES, MONTH_SECONDS, contents
from tests.kit.cluster import running_cluster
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


async def _write(directory: Path) -> None:
    async with (
        running_cluster(directory, 1, options=("--partitions", "2")) as cluster,
        cluster.client() as kv,
    ):
        states = await _fill(Site(kv, directory / "archive"))
    (directory / "contents.json").write_text(json.dumps(states))
    with tarfile.open(ARCHIVES / f"archive-{FORMAT}.tar.xz", "x:xz") as file:
        for name in ("archive", "contents.json"):
            file.add(directory / name, name)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        asyncio.run(_write(Path(scratch)))
