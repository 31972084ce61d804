"""Earlier releases, built from the Git history, to run beside the current code."""

import os
import subprocess
import sys
import zipfile
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.kit.cluster import Cluster, eventually


@dataclass(frozen=True)
class Release:
    """A released version, its commit, and the highest feature level that it supports."""

    version: str
    commit: str
    level: int


RELEASES = (
    Release("0.1.0", "16ccd3826d182f2061d208918a8141cf694648e6", 1),
    Release("0.2.0", "590b530f2f8cdb78d0f10a9ed1c6a6ba74f73053", 4),
)

ROOT = Path(__file__).resolve().parents[2]


def build_release(release: Release, directory: Path) -> Path:
    """Build and unpack the wheel of `release`, and return the directory of its modules.

    Skip the test if the clone lacks the commit.
    """
    source, modules = directory / "source", directory / "modules"
    source.mkdir()
    archive = subprocess.run(
        ["git", "archive", release.commit], cwd=ROOT, capture_output=True, check=False
    )
    if archive.returncode:
        pytest.skip(f"{release.version} is not in this clone; run 'git fetch --unshallow'")
    subprocess.run(["tar", "-x", "-C", str(source)], input=archive.stdout, check=True)
    command = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", str(directory)]
    interpreted = os.environ | {"KVORUM_COMPILE": "0"}
    subprocess.run(command, cwd=source, env=interpreted, check=True, capture_output=True)
    (wheel,) = directory.glob(f"kvorum-{release.version}-*.whl")
    with zipfile.ZipFile(wheel) as opened:
        opened.extractall(modules)
    return modules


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
