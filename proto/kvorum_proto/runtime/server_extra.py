"""Check whether the ``server`` extra is installed, without importing it.

The CLI checks before it starts a node, and ``kvorum-server`` before it imports its dependencies.
"""

import importlib.util
import sys

MODULES = (
    "kvorum_server",
    "aiohttp",
    "cryptography",
    "google_crc32c",
    "grpc",
    "grpc_health",
    "grpc_reflection",
    "ngh2",
    "prometheus_client",
    "rocksdict",
    "structlog",
    *(() if sys.platform == "win32" else ("uvloop",)),
)


def installation_problem() -> str | None:
    if all(map(importlib.util.find_spec, MODULES)):
        return None
    if sys.version_info >= (3, 15):  # rocksdict has no build for it
        return "the server is not installed: pip install 'kvorum[server]' with Python 3.14"
    return "the server is not installed: pip install 'kvorum[server]'"
