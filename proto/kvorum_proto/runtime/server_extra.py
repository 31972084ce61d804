"""Check whether the ``server`` extra is installed, without importing it.

The CLI checks before it starts a node, and ``kvorum-server`` before it imports its dependencies.
"""

import importlib.util
import sys

from kvorum_proto.runtime.extras import install_command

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
    return f"the server is not installed in this environment: {install_command('server')}"
