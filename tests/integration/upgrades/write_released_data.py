"""Write the archives in ``released_data``: a data directory and a backup made by a release.

    python -m tests.integration.upgrades.write_released_data 0.2.0

Run this once for each release. ``test_released_data.py`` opens the archives.
"""

import asyncio
import json
import os
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from kvorum import AsyncClient, Transaction
from tests.integration.support.released import Release, installed, raise_level, release_of
from tests.kit.cluster import Cluster, python_path
from tests.kit.guarded import PASSWORD, GuardedCluster

ARCHIVES = Path(__file__).with_name("released_data")
OPTIONS = ("--partitions", "2", "--segment-bytes", "64KiB", "--checkpoint-entries", "50")
"""Small segments keep the archive small. Frequent checkpoints put rows into the engine's files."""

MONTH_SECONDS = 30 * 86_400


def cluster_for(release: Release, directory: Path) -> Cluster:
    """Return an unstarted one-node cluster, with TLS if `release` supports user accounts."""
    kind = GuardedCluster if release.version != "0.1.0" else Cluster
    return kind(directory, 1, options=OPTIONS)


async def contents(kv: AsyncClient) -> dict[str, object]:
    """Return all items and leases in a form that JSON preserves."""
    items = [
        [item.key.hex(), item.value.hex(), item.version, item.mod_revision, item.lease]
        async for item in kv.scan()
    ]
    return {"items": items, "leases": sorted(lease.id for lease in await kv.leases())}


async def _fill(kv: AsyncClient) -> None:
    for number in range(120):
        await kv.put(f"team/{number % 40}", f"value {number}")
    await kv.put(b"binary\x00\xff", bytes(range(256)))
    await kv.put("empty", "")
    await kv.put("large", b"0123456789" * 2000)
    await kv.delete("team/7")
    await kv.put("expiring", "later", ttl=MONTH_SECONDS)
    lease = await kv.grant_lease(MONTH_SECONDS)
    for number in range(4):
        await kv.put(f"leased/{number}", "held", lease=lease)
    await kv.put("leased/large", b"9876543210" * 200, lease=lease)
    await kv.increment("counter", 42)

    async def write_accounts(txn: Transaction) -> None:
        for number in range(6):
            txn.put(f"account/{number}", "100")

    await kv.run_transaction(write_accounts)


def _save_backup(cluster: Cluster, modules: Path, file: Path) -> None:
    """Save a backup with the release's own command line."""
    variables = {"PYTHONPATH": python_path(modules), "KVORUM_ENDPOINTS": cluster.endpoints}
    if isinstance(cluster, GuardedCluster):
        variables |= {"KVORUM_TLS_CA": cluster.ca, "KVORUM_USER": "root"}
        variables |= {"KVORUM_PASSWORD": PASSWORD}
    program = [sys.executable, "-c", "from kvorum_cli.main import main; main()"]
    subprocess.run([*program, "backup", "save", str(file)], env=os.environ | variables, check=True)


async def _write(release: Release, directory: Path) -> None:
    cluster = cluster_for(release, directory)
    (node,) = cluster.nodes
    node.modules = modules = installed(release)
    try:
        cluster.start()
        if isinstance(cluster, GuardedCluster):
            await raise_level(cluster, release.level)
        await cluster.ready()
        async with cluster.client() as kv:
            await _fill(kv)
            (directory / "contents.json").write_text(json.dumps(await contents(kv)))
        _save_backup(cluster, modules, directory / "backup.kvb")
        node.kill()  # The last entries are then only in the write-ahead log.
    finally:
        cluster.end()
    (node.data / "state" / "LOG").unlink()  # RocksDB's diagnostics describe the writing machine.
    with tarfile.open(ARCHIVES / f"{release.version}.tar.xz", "w:xz") as archive:
        for name in (node.name, "backup.kvb", "contents.json"):
            archive.add(directory / name, name)


if __name__ == "__main__":
    chosen = release_of(sys.argv[1])
    with tempfile.TemporaryDirectory() as scratch:
        asyncio.run(_write(chosen, Path(scratch)))
