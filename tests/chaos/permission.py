"""Helpers that skip tests which require root.

:func:`need_namespaces` skips if the process is not root, iproute2 is missing, or the kernel does
not permit namespaces. :func:`need_mounts` skips if the process is not root.
"""

import os

import pytest

from tests.chaos.network import missing


def need_namespaces() -> None:
    """Skip the calling test if network namespaces are unavailable."""
    reason = missing()
    if reason:
        pytest.skip(f"this test requires network namespaces: {reason}")


def need_mounts() -> None:
    """Skip the calling test if it cannot mount a tmpfs."""
    if os.geteuid() != 0:
        pytest.skip("mounting a tmpfs requires root")
