"""Find the server: in this environment if it has the ``server`` extra, and otherwise on ``PATH``.

This module does not import the server, so ``kvorum-server`` can use it to check its dependencies.
"""

import functools
import importlib.util
import os
import re
import shutil
import subprocess
import sys
import sysconfig

from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_proto.runtime.extras import install_command, server_tool_command

PROGRAM = "kvorum-server"
OLDEST_RELEASE = (0, 10)
"""The first release that supports `FEATURE_LEVEL`, which the client's features may require."""
PROBE_SECONDS = 60.0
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
    "tomlkit",
    *(() if sys.platform == "win32" else ("uvloop",)),
)


class ServerNotFound(Exception):
    """No usable server is installed. The message gives the reason and the remedy."""


def installation_problem() -> str | None:
    """Return a message with the remedy if this environment cannot run the server."""
    if _is_installed():
        return None
    problem = "the server is not installed in this environment"
    # An activated environment comes first on PATH, and hides a server that is installed as a tool.
    own = os.path.realpath(sysconfig.get_path("scripts"))
    others = [directory for directory in os.get_exec_path() if os.path.realpath(directory) != own]
    if other := shutil.which(PROGRAM, path=os.pathsep.join(others)):
        return f"{problem}; run {other} instead, or install it: {install_command('server')}"
    return f"{problem}: {install_command('server')}"


def server_command() -> list[str]:
    """Return the command that runs the server, in `server_environment`. Raise ServerNotFound."""
    if _is_installed():
        # -P keeps the modules in the working directory from shadowing the server's.
        return [sys.executable, "-P", "-m", "kvorum_server"]
    return [_find_program(tuple(os.get_exec_path()))]


def server_environment() -> dict[str, str]:
    """Return the environment variables for `server_command`."""
    if _is_installed():
        return dict(os.environ)
    # A variable such as PYTHONPATH would make the other interpreter import this one's packages.
    return {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}


def _is_installed() -> bool:
    return all(map(importlib.util.find_spec, MODULES))


@functools.cache
def _find_program(directories: tuple[str, ...]) -> str:
    """Return the first server in `directories` that runs and supports `FEATURE_LEVEL`."""
    outdated = []
    for directory in directories:
        program = os.path.abspath(os.path.join(directory, PROGRAM))
        # An installation without the extra has the program too. There, `--version` succeeds, but a
        # subcommand fails.
        if _output(program, "verify", "--help") is None:
            continue
        version = (_output(program, "--version") or "").removeprefix(PROGRAM).strip()
        if tuple(map(int, re.findall(r"\d+", version))) >= OLDEST_RELEASE:
            return program
        outdated.append(f"{program} has version {version}")
    if outdated:
        raise ServerNotFound(
            f"{outdated[0]}, which is below this client's feature level {FEATURE_LEVEL}: "
            f"{server_tool_command()}"
        )
    raise ServerNotFound(
        "the server is neither installed in this environment nor on PATH: "
        f"{install_command('server')}"
    )


def _output(*command: str) -> str | None:
    """Return the standard output of `command`, or None if it fails or does not exist."""
    try:
        return subprocess.check_output(
            command,
            stdin=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            env=server_environment(),
            text=True,
            timeout=PROBE_SECONDS,
        )
    except OSError, subprocess.SubprocessError:
        return None
