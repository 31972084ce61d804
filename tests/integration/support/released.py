"""Earlier releases, built from the Git history, to run beside the current code."""

import asyncio
import compileall
import fcntl
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.kit.cluster import Cluster, NodeProcess, eventually, run_program
from tests.kit.fork_server import KVORUM


@dataclass(frozen=True)
class Release:
    """A released version, its commit, and the highest feature level that it supports."""

    version: str
    commit: str
    level: int


RELEASES = (
    Release("0.1.0", "16ccd3826d182f2061d208918a8141cf694648e6", 1),
    Release("0.2.0", "590b530f2f8cdb78d0f10a9ed1c6a6ba74f73053", 4),
    Release("0.3.0", "8615064fe1987199e6cef6a8e76e6079d5af1aa0", 5),
    Release("0.4.0", "58dc97cddbc7753427ba169f342a911875418ffb", 6),
    Release("0.5.0", "127bbef1a6e01d94dc719b9f2e1a6e9e9305f9e6", 7),
    Release("0.6.0", "9d536643c1bb825fbb058ca0c390e731baddb996", 8),
    Release("0.7.0", "5c8fa25126335b97237602bb3db6bdf37aa46304", 8),
    Release("0.8.0", "84c441a51e466ad34d357f0d2f82b4928e9d571a", 8),
    Release("0.9.0", "68c1fb965bfc711e0a6f547505343790d11b0201", 9),
)
PREVIOUS = RELEASES[-1]
"""The only release that runs in one cluster with the current code."""

ROOT = Path(__file__).resolve().parents[3]
INSTALLED = ROOT / "build" / "releases"


def release_of(version: str) -> Release:
    (release,) = (release for release in RELEASES if release.version == version)
    return release


def rotated_by_level(releases: Sequence[Release]) -> list[object]:
    """Return `releases` as pytest parameters, all rotated but the newest of each feature level."""
    newest = {release.level: release for release in releases}.values()
    return [
        pytest.param(one, id=one.version, marks=[pytest.mark.rotated] * (one not in newest))
        for one in releases
    ]


def installed(release: Release) -> Path:
    """Return the directory of the modules of `release`, which is built on first use.

    If the clone lacks the commit, skip the test, or fail it in CI.
    """
    modules = INSTALLED / release.commit
    INSTALLED.mkdir(parents=True, exist_ok=True)
    with modules.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not modules.exists():
            unpacked = modules.with_suffix(".new")
            with tempfile.TemporaryDirectory() as source:
                shutil.unpack_archive(_build_wheel(release, Path(source)), unpacked, "zip")
            compileall.compile_dir(unpacked, quiet=1)
            unpacked.rename(modules)
    return modules


def _build_wheel(release: Release, source: Path) -> Path:
    archive = subprocess.run(
        ["git", "archive", release.commit], cwd=ROOT, capture_output=True, check=False
    )
    if archive.returncode:
        reason = f"{release.version} is not in this clone; run 'git fetch --unshallow'"
        if os.environ.get("CI") == "true":
            pytest.fail(reason)
        pytest.skip(reason)
    subprocess.run(["tar", "-x", "-C", str(source)], input=archive.stdout, check=True)
    command = [sys.executable, "-m", "hatchling", "build", "-t", "wheel"]
    interpreted = os.environ | {"KVORUM_COMPILE": "0"}
    subprocess.run(command, cwd=source, env=interpreted, check=True, capture_output=True)
    (wheel,) = source.glob(f"dist/kvorum-{release.version}-*.whl")
    return wheel


def cluster_for_old_rows(directory: Path, count: int, options: Sequence[str] = ()) -> Cluster:
    """Return an unstarted cluster that stores large values in their keys' rows, as level 5 did.

    It runs release 0.8, the last that can write such rows, until ``stop_all_and_upgrade``.
    """
    cluster = Cluster(directory, count, options=[*options, "--initial-level", "5"])
    for node in cluster.nodes:
        node.modules = installed(release_of("0.8.0"))
    return cluster


async def stop_for_upgrade(node: NodeProcess) -> None:
    """Stop `node`, and let its next start run the current code."""
    node.signal(signal.SIGTERM)
    assert await asyncio.to_thread(node.wait) == 0, node.log[-2000:]
    node.modules = None


async def stop_all_and_upgrade(cluster: Cluster) -> None:
    """Stop the nodes that run an earlier release, and then start them with the current code."""
    for node in cluster.nodes:
        if node.modules is not None:
            await stop_for_upgrade(node)
    cluster.start()


async def raise_level(cluster: Cluster, level: int) -> None:
    """Raise the cluster's feature level (format version) once all members support `level`."""
    async with cluster.client() as kv:

        async def is_supported() -> bool:
            return (await kv.membership()).supported_level >= level

        await eventually(is_supported, f"all members support level {level}")
        await kv.raise_level(level)


async def wait_for_level(cluster: Cluster, level: int) -> None:
    """Return when the cluster is at exactly this feature level."""
    async with cluster.client() as kv:

        async def is_reached() -> bool:
            return (await kv.membership()).level == level

        await eventually(is_reached, f"the feature level is {level}")


async def check_replicas_agree(cluster: Cluster) -> None:
    """Fail if the replicas of any group, the catalog included, have different rows."""
    shell = await asyncio.to_thread(
        run_program, KVORUM, "verify", KVORUM_ENDPOINTS=cluster.endpoints
    )
    assert shell.returncode == 0, shell.stdout + shell.stderr
