"""Write ``released_data/killed-VERSION.tar.xz``: three nodes of a release that were killed.

    python -m tests.integration.upgrades.write_killed_clusters VERSION [LEVEL]

LEVEL holds the cluster below the release's feature level, and adds ``-level-LEVEL`` to the name.

The nodes have different checkpoints and different ends of their logs. Each must therefore apply a
different part of the log when it starts again. ``test_killed_clusters.py`` opens the archives.
"""

import asyncio
import contextlib
import json
import sys
import tarfile
import tempfile
import zlib
from pathlib import Path

from kvorum import AsyncClient, DeleteRange, KvorumError, Transaction
from kvorum._operations import RecipeKey
from kvorum_proto.wire.queue_keys import STEM, digits_of
from tests.integration.support.released import Release, installed, raise_level, release_of
from tests.integration.upgrades.write_released_data import ARCHIVES, MONTH_SECONDS
from tests.kit.cluster import Cluster

CHECKPOINT_ENTRIES = (10, 100_000, 25)
UNACKNOWLEDGED = b"unacknowledged/"


def new_cluster(directory: Path) -> Cluster:
    return Cluster(directory, 3, options=("--partitions", "2", "--segment-bytes", "64KiB"))


async def acknowledged_items(kv: AsyncClient) -> dict[str, list[int]]:
    """Return the checksum, version, revision and lease of each key, in a form that JSON keeps."""
    items = [item async for item in kv.scan()]
    items += [item async for item in kv.scan(prefix=RecipeKey(STEM))]
    return {
        item.key.decode(): [zlib.crc32(item.value), item.version, item.mod_revision, item.lease]
        for item in items
        if not item.key.startswith(UNACKNOWLEDGED)
    }


async def _run_commands(kv: AsyncClient, name: str, level: int) -> None:
    """Run commands whose results or rows depend on the feature level."""
    for number in range(12):
        await kv.put(f"expiring/{name}/{number}", "later", ttl=MONTH_SECONDS)
        await kv.put(f"large/{number}", name * 400)
    await kv.delete(f"expiring/{name}/0")
    prefix = f"{{{name}}}/"  # the tag keeps these keys in one partition
    await kv.put_many({f"{prefix}{number}": "" for number in range(1010)})
    with contextlib.suppress(KvorumError):  # too many keys below level 6
        await kv.txn(then=[DeleteRange(prefix=prefix)])

    async def write_accounts(txn: Transaction) -> None:
        for number in range(4):
            txn.put(f"account/{number}", name)
            if level >= 8:
                txn.increment(f"total/{number}")  # level 9 records the addend

    await kv.run_transaction(write_accounts)
    queue = kv.queue(name)
    if level == 8:  # level 9 rejects a claim in a paused queue
        await kv.put(queue._keys.paused, "")
        await kv.put(queue._keys.held + digits_of(1), "")
    elif level > 8:
        await queue.put_many(["finished", "unblocked", "blocked"], group="g")
        await queue.put("delayed", key="k", delay=MONTH_SECONDS)
        async with queue.take(), kv.lock(name):
            await kv.put_many({f"fenced/{number}": name for number in range(4)})


async def _run_and_kill(cluster: Cluster, level: int) -> dict[str, list[int]]:
    """Kill the nodes one after another between writes, and return the acknowledged items."""
    first, second, third = cluster.nodes
    async with cluster.client() as kv, cluster.client() as idle:
        await _run_commands(kv, "early", level)
        third.kill()
        await _run_commands(kv, "later", level)
        with contextlib.suppress(KvorumError):  # the session keeps this error, with its old text
            await idle.increment("large/0")
        for number in range(60):  # until the first node's checkpoint includes the error
            await kv.delete(f"absent/{number}")
        items = await acknowledged_items(kv)
        await asyncio.sleep(1)
        second.kill()
        with contextlib.suppress(KvorumError):
            await kv.put_many({UNACKNOWLEDGED + b"%d" % n: "" for n in range(4)}, timeout=0.5)
        first.kill()
    return items


async def _write(release: Release, level: int, directory: Path) -> None:
    cluster = new_cluster(directory)
    held = ["--initial-level", str(level)] if level < release.level else []
    try:
        for node, entries in zip(cluster.nodes, CHECKPOINT_ENTRIES, strict=True):
            node.modules = installed(release)
            node.start("--checkpoint-entries", str(entries), *held)
        await cluster.ready()
        if level > 1:
            await raise_level(cluster, level)
        items = await _run_and_kill(cluster, level)
    finally:
        cluster.end()
    (directory / "contents.json").write_text(json.dumps(items))
    name = f"killed-{release.version}" + (f"-level-{level}" if held else "")
    with tarfile.open(ARCHIVES / f"{name}.tar.xz", "w:xz") as archive:
        archive.add(directory / "contents.json", "contents.json")
        for node in cluster.nodes:
            (node.data / "state" / "LOG").unlink()  # it describes the writing machine
            archive.add(node.data, node.name)


if __name__ == "__main__":
    chosen = release_of(sys.argv[1])
    chosen_level = int(sys.argv[2]) if sys.argv[2:] else chosen.level
    with tempfile.TemporaryDirectory() as scratch:
        asyncio.run(_write(chosen, chosen_level, Path(scratch)))
