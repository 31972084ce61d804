"""The options of ``kvorum-server install``, the order of its steps, and its report."""

import os
import re
import sys
import sysconfig
from collections.abc import Sequence
from pathlib import Path

from kvorum_proto.files.node_file import NodeFile, NodeFileError
from kvorum_proto.files.user_files import expand_home
from kvorum_server.offline import ToolError, ToolOptions
from kvorum_server.offline.install import service
from kvorum_server.offline.install.files import CONFIG, Installation

HIDDEN = ("/home", "/root", "/run/user", "/tmp", "/var/tmp")
"""The directories that the units hide from their processes."""


def main(arguments: Sequence[str]) -> int:
    options = ToolOptions(
        "install",
        "Set up a node as a systemd service, and start it. A newer file of the same node updates "
        "the certificate and the peers, and keeps your edits. The node's data is never changed.",
    )
    options.add_argument(
        "file", type=expand_home, help="The node's file, from 'kvorum cluster create'."
    )
    options.add_argument(
        "--root",
        type=expand_home,
        metavar="DIRECTORY",
        help="Only write the files, below this directory.",
    )
    given = options.parse_args(arguments)
    try:
        node = NodeFile.read(given.file)
        if given.root is None:
            service.require_systemd()
        installation = Installation(given.root or Path("/"), node, _programs())
    except NodeFileError as error:
        raise ToolError(str(error)) from None
    for path in installation.write():
        print(f"wrote {path}", flush=True)
    for note in installation.notes:
        print(f"kvorum-server: {note}", file=sys.stderr, flush=True)
    if given.root is None:
        _start(installation)
        return 0
    print(f"the files of {node.name} are below {given.root}; nothing was started")
    if installation.founds_alone:
        print(f"after the first start, delete initial_cluster from {CONFIG}, or repeat the")
        print("command without --root; otherwise an emptied node would create another cluster")
    return 0


def _start(installation: Installation) -> None:
    name = installation.config.name
    try:
        reason = service.start(
            installation.config,
            has_new_options=installation.has_new_options,
            has_peers=not installation.founds_alone,
        )
    except BaseException:
        # Otherwise systemd could start the node later, and initial_cluster would stay.
        if installation.founds_alone:
            installation.postpone_founding()
        raise
    if reason:
        print(f"{name} is running, and awaits its peers: {reason}")
        return
    if installation.founds_alone:
        installation.forbid_founding()
    print(f"{name} serves at {installation.config.advertise or installation.config.listen}")


def _programs() -> Path:
    """Return the directory of ``kvorum-server``. Raise ToolError if a unit could not run it."""
    programs = Path(sysconfig.get_path("scripts"))
    for part in (programs, Path(sys.executable), Path(__file__)):
        check_reachable(part)
        check_reachable(part.resolve())
    if not re.fullmatch(r"[\w/.+@-]+", str(programs)):
        raise ToolError(
            f"a unit cannot name {programs}, which has special characters; install kvorum in "
            "/opt/kvorum"
        )
    if not os.access(programs / "kvorum-server", os.X_OK):
        raise ToolError(
            f"there is no kvorum-server in {programs}; install kvorum in a virtual environment"
        )
    return programs


def check_reachable(path: Path) -> None:
    if hidden := next(filter(path.is_relative_to, HIDDEN), None):
        raise ToolError(
            f"the service cannot read {hidden}, but this program needs {path}; install kvorum in "
            f"/opt/kvorum, with a Python that is outside {hidden}"
        )
