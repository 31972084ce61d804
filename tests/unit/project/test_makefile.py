"""Tests of the commands that the Makefile chooses, by dry runs in a project of empty files."""

import os
import re
import subprocess
from pathlib import Path

import pytest

MAKEFILE = Path(__file__).resolve().parents[3] / "Makefile"
INPUTS = (
    ".python-version",
    "pyproject.toml",
    "requirements/dev.txt",
    "client/kvorum/_version.py",
    "tools/build/hatch_build.py",
    "tools/build/build_core.py",
    "server/node.py",
    "proto/wire.py",
    "cli/main.py",
)
BUILD_STAMPS = (".venv/.server", ".venv/.compiler", ".venv/compiled/.built")
HINT = "run 'make build'"


def touch(project: Path, *names: str, at: int) -> None:
    for name in names:
        (project / name).parent.mkdir(parents=True, exist_ok=True)
        (project / name).touch()
        os.utime(project / name, (at, at))


def dry_run(project: Path, *arguments: str) -> str:
    command = ["make", "--dry-run", "--file", str(MAKEFILE), *arguments]
    # An enclosing make exports its variables, so the environment is not inherited.
    environment = {"PATH": os.environ["PATH"]}
    return subprocess.check_output(command, cwd=project, env=environment, text=True)


@pytest.fixture
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("project")
    touch(directory, *INPUTS, at=1000)
    return directory


def test_first_up_neither_installs_nor_runs_the_compiler(project: Path) -> None:
    commands = dry_run(project, "up")
    assert HINT in commands
    assert [word for word in ("mypy", "hatchling", "PYTHONPATH") if word in commands] == []


@pytest.mark.parametrize(
    ("changed", "is_current"),
    [
        ("cli/main.py", True),
        ("server/node.py", False),
        ("proto/new.py", False),
        (".venv/.server", False),
    ],
)
def test_up_uses_only_a_current_core(project: Path, changed: str, is_current: bool) -> None:
    touch(project, *BUILD_STAMPS, at=2000)
    touch(project, changed, at=3000)
    commands = dry_run(project, "up")
    assert ("PYTHONPATH" in commands) == is_current
    assert (HINT in commands) != is_current
    assert "hatchling" not in commands


def test_up_with_compilation_off_ignores_a_current_core(project: Path) -> None:
    touch(project, *BUILD_STAMPS, at=2000)
    assert dry_run(project, "up", "KVORUM_COMPILE=0").split() == [".venv/bin/kvorum", "up"]


@pytest.mark.parametrize("arguments", ["build", "up KVORUM_COMPILE=required"])
def test_requested_build_installs_the_compiler_first(project: Path, arguments: str) -> None:
    commands = dry_run(project, *arguments.split())
    assert commands.index("hatchling mypy") < commands.index("hatchling build")


@pytest.mark.parametrize(
    ("arguments", "step"),
    [
        ("build", r"=1 \S+ -m hatchling build"),
        ("up KVORUM_COMPILE=required", r"=required \S+ -m hatchling build"),
        ("bench", r"=required .* --no-deps \.$"),
        ("bench KVORUM_COMPILE=0", r"=0 .* --no-deps \.$"),
    ],
)
def test_targets_set_the_compilation_mode(project: Path, arguments: str, step: str) -> None:
    touch(project, "requirements/bench.txt", at=1000)
    assert re.search(f"^KVORUM_COMPILE{step}", dry_run(project, *arguments.split()), re.MULTILINE)
