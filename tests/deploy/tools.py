"""Helpers for external programs that test ``deploy/``. Tests are skipped if one is missing."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

DEPLOY = Path(__file__).resolve().parents[2] / "deploy"
PACKAGES = {
    "curl": "curl",
    "kubectl": "kubernetes-client",
    "prometheus": "prometheus",
    "promtool": "prometheus",
    "runuser": "util-linux",
    "setpriv": "util-linux",
    "systemd-analyze": "systemd",
    "systemd-sysusers": "systemd",
    "systemd-tmpfiles": "systemd",
}
"""The Debian and Ubuntu package of each program."""


def need(*programs: str) -> None:
    """Skip the calling test if any of `programs` is not installed."""
    for program in programs:
        if shutil.which(program) is None:
            pytest.skip(f"{program} is not installed: apt-get install {PACKAGES[program]}")


def need_root() -> None:
    """Skip the calling test if it does not run as root."""
    if os.geteuid() != 0:
        pytest.skip("only root can start a process as another user")


def run(*command: str | Path, cwd: Path | None = None) -> str:
    """Run `command`, assert that it succeeds, and return its output and errors."""
    done = subprocess.run(
        command, cwd=cwd, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False
    )
    assert done.returncode == 0, f"{' '.join(map(str, command))}\n{done.stdout}"
    return done.stdout
