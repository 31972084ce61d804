"""Build the shell commands that add an extra to this installation of kvorum.

kvorum is not on PyPI, where its name could belong to another package. A command therefore names the
path or URL that the installer has recorded in ``direct_url.json`` (PEP 610).
"""

import importlib.util
import json
import re
import shutil
import sys
from pathlib import Path
from typing import Any

from kvorum_proto.text.quoting import as_typed

SERVER_PYTHON = (3, 14)
"""The newest Python that can run the server, because rocksdict has no build for a later one."""
CLONE = "/path/to/kvorum"
"""The placeholder for a source that is unknown or has been deleted."""


def install_command(extra: str) -> str:
    """Return the command that installs `extra`.

    If this Python cannot run the server, the command for ``server`` is `server_tool_command`.
    """
    if extra == "server" and sys.version_info[:2] > SERVER_PYTHON:
        return server_tool_command()
    requirement = _requirement(extra)
    if requirement and _origin().get("dir_info", {}).get("editable"):
        return f"{_installer()} --editable {requirement}"
    project = Path(sys.prefix).parent
    if requirement and _is_from_uv() and (project / "uv.lock").exists():
        # `uv sync` would remove packages that the project does not list.
        return f"uv add --project {as_typed(project)} {requirement}"
    return f"{_installer()} {requirement or _dependencies(extra) or _placeholder(extra)}"


def server_tool_command() -> str:
    """Return the command that installs or replaces a ``kvorum-server`` in its own environment."""
    uv = "uv"
    if not shutil.which(uv):
        uv = f"{_installer()} uv && {as_typed(sys.executable)} -m uv"
    python = ".".join(map(str, SERVER_PYTHON))
    requirement = _requirement("server") or _placeholder("server")
    return f"{uv} tool install --python {python} --reinstall {requirement}"


def _installer() -> str:
    python = as_typed(sys.executable)
    if _is_from_uv():
        return f"uv pip install --python {python}"
    if importlib.util.find_spec("pip"):
        return f"{python} -m pip install"
    return f"pip --python {python} install"


def _requirement(extra: str) -> str | None:
    """Return kvorum's source with `extra`, quoted, or None if it is unknown or has been deleted."""
    origin = _origin()
    if not origin:
        return None
    url = origin["url"]
    if vcs := origin.get("vcs_info"):
        url = f"{vcs['vcs']}+{url}@{vcs['commit_id']}"
    if subdirectory := origin.get("subdirectory"):
        url += f"#subdirectory={subdirectory}"
    elif url.startswith("file:"):
        path = Path.from_uri(url)
        return as_typed(f"{path}[{extra}]") if path.exists() else None
    return as_typed(f"kvorum[{extra}] @ {url}")


def _dependencies(extra: str) -> str:
    """Return the packages that `extra` adds, quoted."""
    pattern = rf"^Requires-Dist: (.+?) *;.*extra == ['\"]{extra}['\"]"
    return " ".join(map(as_typed, re.findall(pattern, _metadata("METADATA"), re.MULTILINE)))


def _placeholder(extra: str) -> str:
    return as_typed(f"{CLONE}[{extra}]")


def _is_from_uv() -> bool:
    return _metadata("INSTALLER").strip() == "uv"


def _origin() -> dict[str, Any]:
    origin: dict[str, Any] = json.loads(_metadata("direct_url.json") or "{}")
    return origin


def _metadata(file: str) -> str:
    """Return a file of kvorum's ``.dist-info`` directory, or "" if it does not exist."""
    from importlib import metadata  # slow to import, and needed only for errors

    try:
        return metadata.distribution("kvorum").read_text(file) or ""
    except metadata.PackageNotFoundError:
        return ""
