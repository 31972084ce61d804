"""The commands that add an extra, for each kind of installation.

Each test writes the metadata that an installer records.
"""

import json
import re
import shlex
import sys
from pathlib import Path

import pytest

from kvorum_proto.runtime.extras import install_command, server_tool_command

ROOT = Path(__file__).resolve().parents[3]
PIP = [sys.executable, "-m", "pip", "install"]
METADATA = """\
Name: kvorum
Requires-Dist: click>=8.1
Requires-Dist: cryptography>=51; extra == 'cert'
Requires-Dist: obstore<0.13,>=0.12.1; extra == 's3'
"""


@pytest.fixture
def info(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the metadata directory of a kvorum that pip has installed into `tmp_path`/.venv."""
    directory = tmp_path / ".venv/kvorum-1.0.dist-info"
    directory.mkdir(parents=True)
    (directory / "METADATA").write_text(METADATA)
    (directory / "INSTALLER").write_text("pip\n")
    monkeypatch.syspath_prepend(directory.parent)
    monkeypatch.setattr(sys, "prefix", str(directory.parent))
    return directory


def record(info: Path, url: str, **fields: object) -> None:
    (info / "direct_url.json").write_text(json.dumps({"url": url, **fields}))


def words(extra: str = "cert") -> list[str]:
    return shlex.split(install_command(extra))


@pytest.mark.parametrize("name", ["ann's clone", "kvorum-1.0+local-py3-none-any.whl"])
def test_local_source_is_named_by_its_path(info: Path, tmp_path: Path, name: str) -> None:
    (source := tmp_path / name).touch()
    record(info, source.as_uri())
    assert words() == [*PIP, f"{source}[cert]"]


def test_editable_installation_stays_editable(info: Path) -> None:
    record(info, ROOT.as_uri(), dir_info={"editable": True})
    assert words() == [*PIP, "--editable", f"{ROOT}[cert]"]


@pytest.mark.parametrize("url", ["ssh://git@example.org/kv.git", "file://localhost/srv/kv"])
def test_git_installation_keeps_its_commit(info: Path, url: str) -> None:
    vcs = {"vcs": "git", "commit_id": "abc123", "requested_revision": "main"}
    record(info, url, vcs_info=vcs)
    assert words() == [*PIP, f"kvorum[cert] @ git+{url}@abc123"]
    record(info, url, vcs_info=vcs, subdirectory="vendor")
    assert words() == [*PIP, f"kvorum[cert] @ git+{url}@abc123#subdirectory=vendor"]


def test_unknown_or_deleted_source_is_replaced_by_dependencies(info: Path, tmp_path: Path) -> None:
    assert words() == [*PIP, "cryptography>=51"]
    record(info, (tmp_path / "deleted.whl").as_uri())
    assert words("s3") == [*PIP, "obstore<0.13,>=0.12.1"]


def test_environment_without_pip_is_named(info: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "pip", None)
    assert words() == ["pip", "--python", sys.executable, "install", "cryptography>=51"]


def test_uv_adds_the_extra_to_its_environment_or_project(info: Path, tmp_path: Path) -> None:
    record(info, ROOT.as_uri())
    (info / "INSTALLER").write_text("uv")
    assert words() == ["uv", "pip", "install", "--python", sys.executable, f"{ROOT}[cert]"]
    (tmp_path / "uv.lock").touch()
    assert words() == ["uv", "add", "--project", str(tmp_path), f"{ROOT}[cert]"]


def test_server_tool_command_installs_a_missing_uv(
    info: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    record(info, ROOT.as_uri())
    monkeypatch.setenv("PATH", str(tmp_path))
    python = (ROOT / ".python-version").read_text().strip()
    tool = ["uv", "tool", "install", "--python", python, "--reinstall", f"{ROOT}[server]"]
    assert shlex.split(server_tool_command()) == [*PIP, "uv", "&&", sys.executable, "-m", *tool]
    (tmp_path / "uv").touch(0o755)
    assert shlex.split(server_tool_command()) == tool


def test_server_extra_is_a_tool_only_on_a_newer_python(info: Path) -> None:
    is_newer = sys.version_info >= (3, 15)
    assert (install_command("server") == server_tool_command()) == is_newer


def test_no_source_or_page_names_an_extra_without_its_source() -> None:
    folders = ("client", "cli", "server", "proto", "bench", "docs", "deploy")
    files = [path for folder in folders for path in (ROOT / folder).rglob("*")]
    bare = [
        f"{path}: {name}"
        for path in [ROOT / "README.md", *files]
        if path.suffix in (".py", ".md", ".sh")
        for name in re.findall(r"(?<![\w/-])kvorum\[[\w,{}]+\](?! @ )", path.read_text("utf-8"))
    ]
    assert bare == []
