"""The files of an installed node, and how a newer node file changes them.

A copy of the last node file is kept in ``RECORD``. The difference between that copy and the new
file is applied, so everything else that the operator has edited stays. The copy is written last, so
that a repeated command completes an interrupted one.
"""

import hashlib
import os
import tempfile
from pathlib import Path

import tomlkit

from kvorum_proto.files.durability import make_durably
from kvorum_proto.files.node_file import NodeFile, Options
from kvorum_proto.files.staged_file import staged_file
from kvorum_proto.files.user_files import decode_text
from kvorum_server.config.errors import ConfigError
from kvorum_server.config.initial_cluster import InitialCluster
from kvorum_server.config.loading import load
from kvorum_server.config.options import Config
from kvorum_server.offline import ToolError

TEMPLATES = Path(__file__).parent / "systemd"
TEMPLATE_PROGRAMS = "/opt/kvorum/bin"

DIRECTORY = Path("/etc/kvorum")
CONFIG = DIRECTORY / "kvorum.toml"
RECORD = DIRECTORY / "installed.node"
CA = DIRECTORY / "ca.pem"
CERTIFICATE = DIRECTORY / "node.pem"
KEY = DIRECTORY / "node.key"
"""``TMPFILES`` gives this file to the node's user, which may not exist yet when it is written."""
SYSUSERS = Path("/etc/sysusers.d/kvorum.conf")
TMPFILES = Path("/etc/tmpfiles.d/kvorum.conf")
UNITS = Path("/etc/systemd/system")
SYSTEM_FILES = {
    "kvorum.sysusers.conf": SYSUSERS,
    "kvorum.tmpfiles.conf": TMPFILES,
    "kvorum.service": UNITS / "kvorum.service",
    "kvorum-archive.service": UNITS / "kvorum-archive.service",
    "kvorum-backup.service": UNITS / "kvorum-backup.service",
    "kvorum-backup.timer": UNITS / "kvorum-backup.timer",
}
"""The destination of each template."""


class Installation:
    """The changes that install `node` below `root`, with units that run the `programs`.

    The constructor writes nothing, and raises ToolError if the node cannot be installed.
    """

    def __init__(self, root: Path, node: NodeFile, programs: Path) -> None:
        self._root = root
        self.notes: list[str] = []
        """The updates that were omitted because of the operator's edits."""
        record = self._path(RECORD)
        previous = NodeFile.read(record) if record.exists() else None
        if previous is not None:
            _check_successor(previous, node)
        configuration = self._configuration(previous, node)
        self.config = self._validated(configuration)
        contents = {
            **self._system_files(programs),
            **self._tls_files(previous, node),
            CONFIG: configuration,
            RECORD: node.encode().decode(),
        }
        self._changes = {path: text for path, text in contents.items() if self._read(path) != text}

    @property
    def has_new_options(self) -> bool:
        return CONFIG in self._changes

    @property
    def founds_alone(self) -> bool:
        """Whether the node creates a cluster if it is empty, without the consent of a peer."""
        if self.config.join or not self.config.initial_cluster:
            return False
        return len(InitialCluster.parse(self.config.initial_cluster).members) == 1

    def write(self) -> list[Path]:
        """Write the files that differ, and return their paths."""
        for path, text in self._changes.items():
            self._write(path, text)
        return [self._path(path) for path in self._changes]

    def forbid_founding(self) -> None:
        """Delete ``initial_cluster``, so that the node does not start if its data is lost."""
        document = tomlkit.parse(self._read(CONFIG) or "")
        del document["initial_cluster"]
        self._write(CONFIG, document.as_string())

    def postpone_founding(self) -> None:
        """Like `forbid_founding`, but the next installation of the same file adds the option."""
        self.forbid_founding()
        installed = NodeFile.read(self._path(RECORD))
        installed.options.pop("initial_cluster", None)
        self._write(RECORD, installed.encode().decode())

    def _configuration(self, previous: NodeFile | None, node: NodeFile) -> str:
        present = self._read(CONFIG)
        if previous is not None and present is not None:
            return self._updated(present, previous.options, node.options)
        document = tomlkit.parse((TEMPLATES / CONFIG.name).read_text(encoding="utf-8"))
        del document["initial_cluster"]
        document.update(node.options, name=node.name)
        document.update(tls_ca=str(CA), tls_certificate=str(CERTIFICATE), tls_key=str(KEY))
        if present not in (None, document.as_string()):
            raise ToolError(
                f"{self._path(CONFIG)} was not written by this command; continue to edit that node "
                f"by hand, or stop it and move {DIRECTORY} away"
            )
        return document.as_string()

    def _updated(self, present: str, old: Options, new: Options) -> str:
        try:
            document = tomlkit.parse(present)
        except ValueError as error:
            raise ToolError(f"{self._path(CONFIG)} is not TOML: {error}") from None
        for name in old | new:
            if new.get(name) in (old.get(name), document.get(name)):
                continue
            if name not in new:
                del document[name]
            elif document.get(name) == old.get(name):
                document[name] = new[name]
            else:
                self.notes.append(
                    f"kept your edit of {name} in {CONFIG}; the node file has {new[name]!r}"
                )
        return document.as_string()

    def _validated(self, configuration: str) -> Config:
        with tempfile.NamedTemporaryFile() as file:
            Path(file.name).write_text(configuration, encoding="utf-8")
            try:
                return load(["--config", file.name], {})
            except ConfigError as error:
                problem = str(error).replace(file.name, str(self._path(CONFIG)))
                raise ToolError(f"nothing was written, because {problem}") from None

    def _tls_files(self, previous: NodeFile | None, node: NodeFile) -> dict[Path, str]:
        contents = _tls_contents(node)
        is_installed = previous is not None and _tls_contents(previous) == contents
        if is_installed and all(self._path(path).exists() for path in contents):
            return {}  # the operator may have replaced them since
        return contents

    def _system_files(self, programs: Path) -> dict[Path, str]:
        """Return the units and the other files of systemd, except those that were edited."""
        contents = {}
        for template, path in SYSTEM_FILES.items():
            text = (TEMPLATES / template).read_text(encoding="utf-8")
            text = text.replace(TEMPLATE_PROGRAMS, str(programs))
            present = self._read(path)
            if present in (None, text) or present == _stamped(present.partition("\n")[2]):
                contents[path] = _stamped(text)
            elif not present.startswith(_stamp(text)):
                self.notes.append(f"kept your edits of {path}; compare {TEMPLATES / template}")
        return contents

    def _path(self, path: Path) -> Path:
        return self._root / path.relative_to("/")

    def _read(self, path: Path) -> str | None:
        try:
            return decode_text(self._path(path).read_bytes())
        except FileNotFoundError:
            return None
        except ValueError as error:
            raise ToolError(f"{self._path(path)}: {error}") from None

    def _write(self, path: Path, text: str) -> None:
        target = self._path(path).resolve()
        for directory in reversed(target.parents):
            if not directory.exists():
                make_durably(directory)
                directory.chmod(0o755)  # regardless of the umask
        with staged_file(target, target.parent, os.replace) as file:
            file.write(text.encode())
            if target.exists():
                # A running node must be able to read its new key immediately.
                old = target.stat()
                os.fchown(file.fileno(), old.st_uid, old.st_gid)
                os.fchmod(file.fileno(), old.st_mode)
            elif path not in (KEY, RECORD):
                os.fchmod(file.fileno(), 0o644)


def _check_successor(previous: NodeFile, node: NodeFile) -> None:
    reuse = f"to reuse the machine, stop its node, and move {DIRECTORY} and the node's data away"
    if node.cluster != previous.cluster:
        raise ToolError(f"the file belongs to another cluster than this machine's node; {reuse}")
    if node.name != previous.name:
        raise ToolError(
            f"the file is for {node.name}, but this machine runs {previous.name}; {reuse}"
        )
    if node.written < previous.written:
        raise ToolError(
            f"the file was written at {node.written:%F %T} UTC, but the installed one is from "
            f"{previous.written:%F %T} UTC; copy the node's current file"
        )


def _tls_contents(node: NodeFile) -> dict[Path, str]:
    return {CA: node.ca, CERTIFICATE: node.certificate, KEY: node.key}


def _stamp(text: str) -> str:
    """Return a first line for `text`, by which a later installation detects edits."""
    digest = hashlib.sha256(text.encode()).hexdigest()[:16]
    return f"# 'kvorum-server install' updates this file unless you edit it. Checksum: {digest}\n"


def _stamped(text: str) -> str:
    return _stamp(text) + text
