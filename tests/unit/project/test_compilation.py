"""Tests for building the wheel when compilation is unavailable or disabled.

The wheels are built by the real build backend. ``make build`` and ``make wheels`` build a compiled
wheel.
"""

import os
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from kvorum_server.compilation import compilation_warning, is_compiled

ROOT = Path(__file__).resolve().parents[3]


def build(directory: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    """Build a wheel into `directory` with the given environment variables."""
    inherited = {
        name: value for name, value in os.environ.items() if name not in ("CC", "KVORUM_COMPILE")
    }
    command = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", str(directory)]
    return subprocess.run(
        command, cwd=ROOT, env=inherited | variables, capture_output=True, text=True, check=False
    )


def program(path: Path, text: str) -> str:
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)
    return str(path)


def is_pure(directory: Path) -> bool:
    (wheel,) = directory.glob("*.whl")
    return wheel.name.endswith("-py3-none-any.whl")


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        ("exit 3", "exit code 3"),
        # Simulate missing Python headers by dropping the include directories.
        (
            'for word; do shift; case $word in -I*) ;; *) set -- "$@" "$word" ;; esac; done\n'
            'exec cc "$@"',
            "Python.h" if shutil.which("cc") else "exit code 127",
        ),
    ],
)
def test_missing_compiler_or_headers_builds_pure_wheel_with_reason(
    script: str, reason: str, tmp_path: Path
) -> None:
    done = build(tmp_path, CC=program(tmp_path / "compiler", script), KVORUM_COMPILE="1")
    assert done.returncode == 0, done.stderr
    assert is_pure(tmp_path)
    (line,) = (line for line in done.stderr.splitlines() if "not compiled" in line)
    assert reason in line


def test_missing_compiler_is_named_in_warning(tmp_path: Path) -> None:
    done = build(tmp_path, CC="no-such-compiler", KVORUM_COMPILE="1")
    assert is_pure(tmp_path)
    assert "no C compiler" in done.stderr
    assert "no-such-compiler" in done.stderr


@pytest.mark.parametrize("mode", ["1", "required"])
def test_build_deletes_its_temporary_directory(mode: str, tmp_path: Path) -> None:
    temporary = tmp_path / "temporary"
    temporary.mkdir()
    done = build(tmp_path, CC="no-such-compiler", KVORUM_COMPILE=mode, TMPDIR=str(temporary))
    assert "no C compiler" in done.stderr
    assert not list(temporary.iterdir())


@pytest.mark.slow
@pytest.mark.rotated
def test_type_check_of_the_build_ignores_an_installed_older_client(tmp_path: Path) -> None:
    """mypyc compiles only code that passes mypy, also when pip is upgrading another release."""
    installed = tmp_path / "site/kvorum"
    installed.mkdir(parents=True)
    for name in ("py.typed", "__init__.py", "_types.py"):
        (installed / name).touch()
    for package in ("server/kvorum_server", "proto/kvorum_proto"):
        shutil.copytree(ROOT / package, tmp_path / Path(package).name)
    config = runpy.run_path(str(ROOT / "tools/build/build_core.py"))["MYPY_CONFIG"]
    (tmp_path / "mypy.ini").write_text(config)
    done = subprocess.run(
        [sys.executable, "-m", "mypy", "kvorum_server/api/backend/node_client.py"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(installed.parent)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout


def test_mypyc_failure_builds_pure_wheel(tmp_path: Path) -> None:
    broken = tmp_path / "broken/mypyc"
    broken.mkdir(parents=True)
    (broken / "__init__.py").write_text("")
    (broken / "build.py").write_text("def mypycify(*_, **__): raise SystemExit('out of order')")
    done = build(tmp_path, CC="true", KVORUM_COMPILE="1", PYTHONPATH=str(broken.parent))
    assert is_pure(tmp_path)
    assert " modules to C\n" in done.stderr, "the progress is shown"
    assert "mypyc failed with: out of order" in done.stderr


def test_required_compilation_fails_build_without_compiler(tmp_path: Path) -> None:
    done = build(tmp_path, CC=shutil.which("false") or "", KVORUM_COMPILE="required")
    assert done.returncode != 0
    assert "KVORUM_COMPILE=required, but" in done.stderr
    assert not list(tmp_path.glob("*.whl"))


@pytest.mark.parametrize("variables", [{}, {"KVORUM_COMPILE": "0"}])
def test_compiler_runs_only_on_request(variables: dict[str, str], tmp_path: Path) -> None:
    compiler = program(tmp_path / "compiler", 'touch "$0.called"; exit 1')
    done = build(tmp_path, CC=compiler, **variables)
    assert not Path(f"{compiler}.called").exists()
    assert is_pure(tmp_path)
    assert "Compiling" not in done.stderr
    assert "not compiled" not in done.stderr


def test_invalid_compile_setting_is_rejected(tmp_path: Path) -> None:
    done = build(tmp_path, KVORUM_COMPILE="require")
    assert done.returncode != 0
    assert "KVORUM_COMPILE is 'require'; it must be 0, 1 or required" in done.stderr


def test_only_an_interpreted_node_warns() -> None:
    assert compilation_warning(compiled=True) is None
    assert "make wheels" in (compilation_warning(compiled=False) or "")
    assert bool(compilation_warning()) != is_compiled()
