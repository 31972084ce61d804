"""The subcommands of ``kvorum-server`` other than running a node: ``install``, and the tools that
work on the data directory of a stopped node.

Each tool is a module, listed in ``TOOLS``, whose ``main(arguments)`` returns the exit code. The
tools use the same log, engine and row code as a node, so they leave a directory that a node could
have written.

An error that an operator can fix is printed as one line on standard error. The exit code is 2 for
an invalid option and 1 otherwise. ``verify`` is the exception: it exits with 1 for corruption and
with 2 whenever it could not run the check. Machine-readable output is JSON on standard output.
"""

import argparse
import importlib
import sys
from collections.abc import Sequence
from typing import NoReturn

from kvorum_proto.text.shorten import shorten
from kvorum_server.config.errors import ConfigError
from kvorum_server.storage.errors import StorageError

TOOLS = {
    "install": "kvorum_server.offline.install.command",
    "verify": "kvorum_server.offline.verify",
    "recover": "kvorum_server.offline.recover",
    "reset": "kvorum_server.offline.reset",
    "restore": "kvorum_server.offline.restore",
    "token": "kvorum_server.offline.token",
}
"""The module of each subcommand. It is imported on use, so that a node does not load it."""


class ToolError(Exception):
    """A tool cannot run on this data directory. The message gives the reason and the remedy."""


class ToolOptions(argparse.ArgumentParser):
    """An argument parser that raises a one-line ConfigError for invalid options."""

    def __init__(self, tool: str, description: str) -> None:
        super().__init__(prog=f"kvorum-server {tool}", description=description, allow_abbrev=False)

    def error(self, message: str) -> NoReturn:
        raise ConfigError(f"{message}; see '{self.prog} --help'")


def report_error(line: str, code: int) -> int:
    print(f"kvorum-server: {shorten(' '.join(line.split()))}", file=sys.stderr, flush=True)
    return code


def run(tool: str, arguments: Sequence[str]) -> int:
    failure_code = 2 if tool == "verify" else 1
    try:
        code = importlib.import_module(TOOLS[tool]).main(arguments)
    except ConfigError as error:
        return report_error(str(error), 2)
    except (StorageError, ToolError) as error:
        return report_error(str(error), failure_code)
    except OSError as error:
        place = f" {error.filename}" if error.filename else ""
        return report_error(f"cannot read or write{place}: {error.strerror or error}", failure_code)
    assert isinstance(code, int), f"{tool} must return an exit code"
    return code
