"""Helpers for tests that query DNS with ``dig``."""

import shutil
import subprocess

import pytest


def need_dig() -> None:
    """Skip the calling test if ``dig`` is not installed."""
    if shutil.which("dig") is None:
        pytest.skip("dig is not installed; on Debian and Ubuntu: apt-get install bind9-dnsutils")


def dig(server: str, *question: str) -> str:
    """Query `server` (``host:port``) and return the output, which is empty without a response."""
    host, _, port = server.rpartition(":")
    command = ["dig", f"@{host}", "-p", port, "+tries=1", "+time=2", *question]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout
