"""Install only the client with pip, outside the clone, and use a server from PATH.

No package index is needed, because the new environment has links to this one's packages.
"""

import os
import re
import shutil
import subprocess
import sys
import sysconfig
from dataclasses import dataclass
from pathlib import Path

import pytest

from kvorum import __version__
from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_proto.runtime.server_extra import OLDEST_RELEASE
from tests.integration.support.released import RELEASES, installed
from tests.kit.cluster import free_ports
from tests.kit.docs import ROOT, completed

SERVER_DIRECTORY = Path(sys.executable).parent
SOURCES = "client server cli proto tools pyproject.toml README.md LICENSE .gitignore"
ABSENT = ("kvorum", "_kvorum", "rocksdict", "cryptography", "__pycache__")
"""The prefixes of the packages that the new environment does not get."""


@dataclass(frozen=True)
class Application:
    """A directory with the virtual environment ``.venv``."""

    directory: Path

    def run(self, command: str, *path: Path) -> subprocess.CompletedProcess[str]:
        """Run `command` with the environment's programs, followed by those in `path`."""
        directories = [self.directory / ".venv/bin", *path, self.directory / "tools"]
        return completed(
            ["/bin/sh", "-c", command],
            self.directory,
            PATH=os.pathsep.join(map(str, directories)),
            PYTHONPATH="",
            PIP_NO_INDEX="1",
            PIP_NO_DEPS="1",
            PIP_NO_BUILD_ISOLATION="0",  # for pip, 0 enables a negative option
            PIP_COMPILE="0",
        )

    def check(self, command: str, *path: Path) -> str:
        done = self.run(command, *path)
        assert done.returncode == 0, done.stdout
        return done.stdout


@pytest.fixture(scope="module")
def clone(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a repository with the sources of the working tree."""
    directory = tmp_path_factory.mktemp("clone")
    commit = "git -c user.name=ann -c user.email=ann@example.org commit --quiet --message sources"
    subprocess.run(["cp", "-R", *SOURCES.split(), directory], cwd=ROOT, check=True)
    subprocess.run(f"git init -q && git add . && {commit}", shell=True, cwd=directory, check=True)
    return directory


def install(directory: Path, requirement: str) -> Application:
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", directory / ".venv"], check=True)
    (packages,) = directory.glob(".venv/lib/*/site-packages")
    for package in Path(sysconfig.get_path("purelib")).iterdir():
        if not package.name.startswith(ABSENT):
            (packages / package.name).symlink_to(package)
    # The developer's PATH is not inherited, because it may have a server.
    (directory / "tools").mkdir()
    (directory / "tools/git").symlink_to(shutil.which("git") or "")
    application = Application(directory)
    application.check(f"python -m pip install '{requirement}'")
    return application


@pytest.fixture(scope="module")
def application(clone: Path, tmp_path_factory: pytest.TempPathFactory) -> Application:
    return install(tmp_path_factory.mktemp("application"), str(clone))


@pytest.fixture
def outdated_server(tmp_path: Path) -> Path:
    """Return a directory with the server of the newest release that has a lower feature level."""
    release = [release for release in RELEASES if release.level < FEATURE_LEVEL][-1]
    program = tmp_path / "kvorum-server"
    program.write_text(
        f"#!/bin/sh\nPYTHONPATH='{installed(release)}' "
        f"exec '{sys.executable}' -m kvorum_server \"$@\"\n"
    )
    program.chmod(0o755)
    return tmp_path


@pytest.mark.rotated
def test_suggested_command_for_a_git_installation_succeeds(clone: Path, tmp_path: Path) -> None:
    url = f"git+file://localhost{clone}"
    application = install(tmp_path, f"kvorum @ {url}")
    command = application.run("kvorum cert ca").stdout.partition("needs the extra 'cert': ")[2]
    assert f"'kvorum[cert] @ {url}@" in command
    application.check(command)


def test_missing_server_is_reported_with_the_path(application: Application, clone: Path) -> None:
    done = application.run("kvorum up --detach")
    assert done.returncode == 5
    assert done.stdout == (
        "kvorum: the server is neither installed in this environment nor on PATH: "
        f"{application.directory}/.venv/bin/python -m pip install '{clone}[server]'\n"
    )


def test_outdated_server_is_rejected(application: Application, outdated_server: Path) -> None:
    done = application.run("kvorum up --detach", outdated_server)
    assert done.returncode == 5
    assert done.stdout.startswith(f"kvorum: {outdated_server}/kvorum-server has version 0.")
    assert f"below this client's feature level {FEATURE_LEVEL}: " in done.stdout
    assert " tool install " in done.stdout


def test_plugin_uses_the_first_usable_server_without_the_applications_modules(
    application: Application, outdated_server: Path, tmp_path: Path
) -> None:
    (tmp_path / "structlog.py").write_text("raise SystemExit('a module of the application')")
    (tmp_path / "test_shop.py").write_text(
        "def test_level(kvorum_client):\n"
        f"    assert kvorum_client.membership().supported_level == {FEATURE_LEVEL}\n"
    )
    command = f"PYTHONPATH='{tmp_path}' python -m pytest '{tmp_path}'"
    assert "1 passed" in application.check(command, outdated_server, SERVER_DIRECTORY)


def test_up_and_down_use_a_server_on_path(application: Application) -> None:
    (port,) = free_ports(1)
    up = f"kvorum up --detach --nodes 1 --base-port {port}"
    assert "TLS needs the extra 'cert': " in application.run(f"{up} --tls", SERVER_DIRECTORY).stdout
    try:
        application.check(up, SERVER_DIRECTORY)
        application.check(f"kvorum --endpoints 127.0.0.1:{port} put greeting hello")
    finally:
        assert application.check("kvorum down").startswith("stopped n1;")


def test_oldest_server_is_the_first_release_with_the_current_level() -> None:
    versions = [release.version for release in RELEASES if release.level == FEATURE_LEVEL]
    major, minor = re.findall(r"\d+", [*versions, __version__][0])[:2]
    assert (int(major), int(minor)) == OLDEST_RELEASE
