"""The Python programs that ``make etcd-clients`` installs. Their tests are skipped without them."""

import importlib
import sys
from pathlib import Path
from types import ModuleType

import pytest

PACKAGES = Path(__file__).resolve().parents[2] / "build" / "etcd-clients"
SYSTEM_PYTHON = "/usr/bin/python3"
"""The Python interpreter that runs Patroni, which ``make etcd-clients`` installs for it.

Patroni runs under an unprivileged OS account, which must be able to execute this file.
"""


def require_packages() -> Path:
    """Return the directory of the packages, or skip the calling test."""
    if not (PACKAGES / ".installed").exists():
        pytest.skip("Patroni and the Python clients of etcd are not installed: make etcd-clients")
    return PACKAGES


def require_module(name: str) -> ModuleType:
    """Import the module `name` from the packages into this process, or skip the calling test."""
    if str(require_packages()) not in sys.path:
        sys.path.append(str(PACKAGES))
    return importlib.import_module(name)


def require_postgresql() -> Path:
    """Return the directory of PostgreSQL's programs, or skip the calling test."""
    found = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    if not found:
        pytest.skip("PostgreSQL is not installed: apt-get install postgresql")
    return found[-1].parent
