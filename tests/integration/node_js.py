"""Run the manual's Node.js gRPC example. The test is skipped if Node.js is not installed."""

import shutil
import subprocess
from pathlib import Path

import pytest

PACKAGES = ("@grpc/grpc-js@1.14.7", "@grpc/proto-loader@0.8.1")


def run_script(script: str, directory: Path, working_directory: Path) -> str:
    """Install the packages and `script` in `directory`, run the script and return its output."""
    if shutil.which("node") is None or shutil.which("npm") is None:
        pytest.skip("node or npm is not installed; the Node.js example needs both")
    install = ("npm", "install", "--ignore-scripts", "--no-audit", "--no-fund", "--silent")
    subprocess.run((*install, *PACKAGES), cwd=directory, check=True, timeout=100)
    path = directory / "example.js"
    path.write_text(script, encoding="utf-8")
    done = subprocess.run(
        ("node", path), cwd=working_directory, capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 0, done.stderr
    return done.stdout
