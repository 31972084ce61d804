"""New certificate and data directories are ignored by git."""

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

from tests.kit.cluster import loopback, running_cluster


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    directory = tmp_path / "project"
    subprocess.run(["git", "init", "--quiet", str(directory)], check=True)
    monkeypatch.chdir(directory)
    return directory


def run(arguments: list[str]) -> int:
    return subprocess.run([sys.executable, "-m", "kvorum", *arguments], check=False).returncode


def untracked() -> list[str]:
    command = ["git", "ls-files", "--others", "--exclude-standard"]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.split()


def test_new_certificate_directory_is_ignored_but_the_project_is_not(project: Path) -> None:
    assert run(["cert", "ca"]) == run(["cert", "client", "system:shop"]) == 0
    assert (project / "kvorum-certs/system_shop.key").exists()
    assert untracked() == []
    assert run(["cert", "ca", "--directory", "."]) == 0
    assert untracked() == ["ca.key", "ca.pem"]


@pytest.mark.usefixtures("project")
def test_directory_of_a_local_cluster_is_ignored() -> None:
    port = loopback(1)[0].address.rpartition(":")[2]
    try:
        assert run(["up", "--nodes", "1", "--base-port", port, "--detach"]) == 0
    finally:
        run(["down"])
    assert untracked() == []


async def test_data_directory_is_ignored_and_accepts_a_restore_once_emptied(project: Path) -> None:
    backup = str(project.parent / "a.kvb")
    async with running_cluster(project, 1) as cluster:
        save = ["backup", "save", backup, "--endpoints", cluster.endpoints]
        assert await asyncio.to_thread(run, save) == 0
    assert untracked() == ["n1.log"]

    machine = ["--name", "n1", "--initial-cluster", "n1=127.0.0.1:7400", "--token", "t"]
    machine += ["--revision-min", "1"]
    for data, options in (("n1", machine), ("n1", []), ("new", [])):
        await asyncio.to_thread(subprocess.run, f"rm -rf {data}/*", shell=True, check=True)
        restore = ["backup", "restore", backup, "--data", data, *options]
        assert await asyncio.to_thread(run, restore) == 0
        assert untracked() == ["n1.log"]
