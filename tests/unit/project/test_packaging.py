"""Tests for the wheel's contents and dependencies, and that the SDK works without the server.

The wheel is built offline by the real build backend, in a temporary directory.
"""

import os
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from email.message import Message
from email.parser import Parser
from pathlib import Path
from zipfile import ZipFile

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from kvorum_proto.runtime.extras import install_command
from kvorum_proto.runtime.server_extra import MODULES

ROOT = Path(__file__).resolve().parents[3]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
PACKAGES = {
    "kvorum": "client",
    "kvorum_cli": "cli",
    "kvorum_proto": "proto",
    "kvorum_pytest": "client",
    "kvorum_server": "server",
}
SERVER_ONLY = {
    "aiohttp": "aiohttp",
    "cryptography": "cryptography",
    "google-crc32c": "google_crc32c",
    "grpcio": "grpc",
    "grpcio-health-checking": "grpc_health",
    "grpcio-reflection": "grpc_reflection",
    "ngh2": "ngh2",
    "prometheus-client": "prometheus_client",
    "rocksdict": "rocksdict",
    "structlog": "structlog",
    "tomlkit": "tomlkit",
    "uvloop": "uvloop",
}
"""The distributions that the ``server`` extra adds, mapped to their import names."""


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ZipFile]:
    directory = tmp_path_factory.mktemp("wheel")
    subprocess.run(
        [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", str(directory)],
        cwd=ROOT,
        env=os.environ | {"KVORUM_COMPILE": "0"},
        check=True,
        capture_output=True,
    )
    (path,) = directory.glob("*.whl")
    with ZipFile(path) as opened:
        assert opened.testzip() is None
        yield opened


@pytest.fixture(scope="module")
def metadata(wheel: ZipFile) -> Message:
    (name,) = (name for name in wheel.namelist() if name.endswith(".dist-info/METADATA"))
    return Parser().parsestr(wheel.read(name).decode())


def test_wheel_contains_only_the_packages(wheel: ZipFile) -> None:
    top_directories = {name.partition("/")[0] for name in wheel.namelist()}
    assert {top for top in top_directories if not top.endswith(".dist-info")} == set(PACKAGES)
    assert len(top_directories) == len(PACKAGES) + 1


@pytest.mark.parametrize("package", PACKAGES)
def test_every_file_of_a_package_is_in_the_wheel(wheel: ZipFile, package: str) -> None:
    source = ROOT / PACKAGES[package]
    files = {
        path.relative_to(source).as_posix()
        for path in (source / package).rglob("*")
        if path.is_file() and "__pycache__" not in path.parts
    }
    assert files == {name for name in wheel.namelist() if name.startswith(f"{package}/")}
    assert {f"{package}/__init__.py", f"{package}/py.typed"} <= files


def test_wheel_includes_proto_sources_and_type_stubs(wheel: ZipFile) -> None:
    stems = {path.stem for path in (ROOT / "proto/kvorum_proto").glob("*.proto")}
    expected = {
        f"kvorum_proto/{s}{end}" for s in stems for end in (".proto", "_pb2.py", "_pb2.pyi")
    }
    assert expected <= set(wheel.namelist())


def test_wheel_declares_entry_points(wheel: ZipFile) -> None:
    (name,) = (name for name in wheel.namelist() if name.endswith("entry_points.txt"))
    text = wheel.read(name).decode()
    assert "kvorum = kvorum_cli.main:main" in text
    assert "kvorum-server = kvorum_server.__main__:main" in text
    assert "[pytest11]\nkvorum = kvorum_pytest" in text


def test_metadata_has_version_license_and_python_requirement(metadata: Message) -> None:
    version = re.search(r'"(.+)"', (ROOT / "client/kvorum/_version.py").read_text().split("=")[1])
    assert version is not None
    assert metadata["Version"] == version[1]
    assert metadata["License-Expression"] == "Apache-2.0"
    assert metadata["License-File"] == "LICENSE"
    assert metadata["Requires-Python"] == ">=3.14"


def test_server_dependencies_are_in_extra(metadata: Message) -> None:
    required = [Requirement(text) for text in metadata.get_all("Requires-Dist", [])]
    base = {needed.name for needed in required if "extra" not in str(needed.marker)}
    assert base == {"aiohappyeyeballs", "click", "dnspython", "protobuf", "rich"}
    assert {needed.name for needed in required} - base == {
        *SERVER_ONLY,
        "limits",
        "obstore",
        "opentelemetry-api",
        "python-dotenv",
    }
    assert all(needed.specifier for needed in required)
    assert not any("==" in str(needed.specifier) for needed in required), "use ranges, not pins"


def test_sdk_and_cli_import_without_server_dependencies() -> None:
    absent = [*SERVER_ONLY.values(), "kvorum_server"]
    program = (
        f"import sys; sys.modules.update(dict.fromkeys({absent}))\n"
        "import kvorum, kvorum_cli.main\n"
        "print(kvorum.__version__)"
    )
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    assert re.fullmatch(r"\d+\.\d+\.\d+\S*\n", done.stdout)


@pytest.mark.parametrize("arguments", [[], ["verify", "--data", "x"]])
def test_server_reports_missing_extra(
    arguments: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert {*SERVER_ONLY.values(), "kvorum_server"} == set(MODULES)
    program = (
        f"import sys; sys.modules.update(dict.fromkeys({[*SERVER_ONLY.values()]}))\n"
        "from kvorum_server.__main__ import main; main()"
    )

    def error() -> str:
        done = subprocess.run(
            [sys.executable, "-c", program, *arguments],
            cwd=tmp_path,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 1
        return done.stderr

    monkeypatch.setenv("PATH", os.pathsep.join([str(Path(sys.executable).parent), str(tmp_path)]))
    assert error() == (
        "kvorum-server: the server is not installed in this environment: "
        f"{install_command('server')}\n"
    )
    (tmp_path / "kvorum-server").touch(0o755)
    assert f"; run {tmp_path}/kvorum-server instead" in error()


def test_the_lock_file_satisfies_every_range() -> None:
    lines = (ROOT / "requirements/dev.txt").read_text(encoding="utf-8").splitlines()
    pins = dict(line.split("==") for line in lines if not line.startswith("#"))
    locked = {canonicalize_name(name): version for name, version in pins.items()}
    ranges = [
        *PROJECT["project"]["dependencies"],
        *PROJECT["project"]["optional-dependencies"]["server"],
        *PROJECT["dependency-groups"]["dev"],
        *PROJECT["build-system"]["requires"],
    ]
    for text in ranges:
        needed = Requirement(text)
        version = locked.get(canonicalize_name(needed.name))
        assert version is not None, f"{needed.name} is not locked: run `make lock`"
        assert version in needed.specifier, f"{needed.name} {version} is locked: run `make lock`"
