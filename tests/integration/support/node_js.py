"""Run Node.js scripts that use gRPC. Tests are skipped if Node.js is not installed."""

import shutil
import subprocess
from pathlib import Path

import pytest

PACKAGES = ("@grpc/grpc-js@1.14.7", "@grpc/proto-loader@0.8.1")


def install_script(script: str, directory: Path) -> Path:
    """Install the packages and `script` in `directory`, and return the path of the script."""
    if shutil.which("node") is None or shutil.which("npm") is None:
        pytest.skip("node or npm is not installed; the Node.js tests need both")
    install = ("npm", "install", "--ignore-scripts", "--no-audit", "--no-fund", "--silent")
    subprocess.run((*install, *PACKAGES), cwd=directory, check=True, timeout=100)
    path = directory / "script.js"
    path.write_text(script, encoding="utf-8")
    return path


def run_script(script: str, directory: Path, working_directory: Path) -> str:
    """Install `script` in `directory`, run it and return its output."""
    path = install_script(script, directory)
    done = subprocess.run(
        ("node", path), cwd=working_directory, capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 0, done.stderr
    return done.stdout
