"""Replaces the contents of a stopped node's data directory, for a restore or a reset.

The log and the state may be mount points, so their files move one by one. Meanwhile ``restore.pb``
keeps the node from starting, and lets a repeated command continue. No old file is deleted.
"""

import errno
import itertools
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from kvorum_proto.backup_pb2 import BackupHeader, BackupUsers
from kvorum_proto.files import lost_nodes
from kvorum_proto.files.durability import make_durably, sync_directory
from kvorum_proto.files.git_ignore import make_ignored
from kvorum_proto.peer_pb2 import Bootstrap, InitialMember, OldAccess, PendingRestore
from kvorum_server.config.errors import ConfigError
from kvorum_server.config.loading import given_options
from kvorum_server.config.options import Config
from kvorum_server.node.last_backups import BACKUPS_FILE
from kvorum_server.offline.replay import replayed_catalog
from kvorum_server.offline.stopped_node import checked_log, locked_log
from kvorum_server.offline.verify import state_of
from kvorum_server.storage.data_directory import LOG_DIRECTORY, STATE_DIRECTORY
from kvorum_server.storage.errors import StorageError
from kvorum_server.storage.filedisk import LOCK_NAME, FileDisk
from kvorum_server.storage.pending_restore import read_pending, write_pending
from kvorum_server.types import CATALOG_GROUP

STAGING = "restoring"
NODE_OPTIONS = ("name", "data", "initial_cluster", "consensus", "write_quorum", "initial_level")


@dataclass(frozen=True, slots=True)
class SelectedNode:
    """The node that the operator has selected. `config` has only its `NODE_OPTIONS`."""

    config: Config
    is_named: bool
    """Whether the operator has given the name. Otherwise `config` has the default name."""


def selected_node(
    config: Path | str | None, data: Path | str | None, name: str | None
) -> SelectedNode:
    """Read a node's options from these flags, the variables and the file."""
    flags = {"config": config, "data": data and Path(data).absolute(), "name": name}
    arguments = [f"--{flag}={value}" for flag, value in flags.items() if value is not None]
    options = given_options(NODE_OPTIONS, arguments, os.environ)
    # A relative path, such as the default, refers to the unknown working directory of the node.
    if "data" not in options:
        raise ConfigError(
            "no flag, variable or file sets the option data; give a node's --config, or name a "
            "directory with --data or KVORUM_DATA"
        )
    if not options["data"].is_absolute():
        raise ConfigError(
            f"the option data is the relative path {options['data']}; set KVORUM_DATA to the "
            "absolute path of the node's directory"
        )
    return SelectedNode(Config(**options), is_named="name" in options)


@dataclass(frozen=True, slots=True)
class Replacement:
    data: Path
    pending: PendingRestore | None
    """The result of an earlier restore or reset, if the node has not joined a cluster since."""
    cluster: Bootstrap
    """The node's last cluster with its current members and replicas, as far as it is readable."""
    owner: str = ""
    """The node's name in that cluster, if it is readable."""
    freeze_epoch: int = 0
    access: OldAccess | None = None
    """The users in the node's last catalog, if it is readable."""

    def check_owner(self, name: str) -> None:
        """Raise ConfigError if the old data belongs to another node than `name`."""
        if self.owner not in ("", name):
            raise ConfigError(
                f"this node's name is {name!r}, but {self.data} is the data directory of "
                f"{self.owner!r}; correct --name or --data, or KVORUM_NAME or KVORUM_DATA, which "
                "override the configuration file"
            )

    def has_continued_after(self, final: BackupHeader) -> bool:
        """Return whether the cluster of a `final` backup was resumed, or was already restored."""
        if final.cluster_id == self.cluster.cluster_id:
            return self.freeze_epoch > final.freeze_epoch
        return self.pending is None and final.cluster_id == self.cluster.recovered_from

    def latest_users(self, header: BackupHeader) -> BackupUsers | None:
        """Return the later of the users in `header` and those in the old catalog, or None if that
        catalog does not continue their cluster.
        """
        if self.access is None:
            return None
        old, saved = self.access.users, header.users
        source = saved.cluster_id or header.cluster_id
        if source != old.cluster_id:
            return old if source == self.access.recovered_from else None
        # The node may have been down since before the backup.
        if saved.cluster_id:
            return saved if old.version < saved.version else old
        return saved if old.last_number < saved.last_number else old  # a backup before 0.10

    @property
    def staging(self) -> Path:
        """A directory for the new state, on the disk of the old one."""
        return self.data / STATE_DIRECTORY / STAGING

    def commit(self, pending: PendingRestore) -> list[Path]:
        """Move the old files aside and the staged ones into place, and store `pending`. Return the
        directories that now have old files.
        """
        data, state = self.data, self.data / STATE_DIRECTORY
        interrupted = self.pending if self.pending and not self.pending.is_complete else None
        if interrupted is not None and not interrupted.old_directory:
            for file in _files_in(state):  # the interrupted restore had loaded them
                file.unlink()
        name = (interrupted and interrupted.old_directory) or self._free_name()
        progress = PendingRestore(bootstrap=pending.bootstrap, old_access=self.access)
        progress.old_directory = name
        write_pending(data, progress)
        others = [*data.glob("quarantine-*"), data / BACKUPS_FILE, data / lost_nodes.FILE]
        _move([path for path in others if path.exists()], data / name)
        for part in (state, data / LOG_DIRECTORY):
            is_separate = part.is_symlink() or _is_mount_point(part)
            target = part / name if is_separate else data / name / part.name
            _move([*_files_in(part), *part.glob("quarantine-*")], target)
        progress.old_directory = ""
        write_pending(data, progress)
        if self.staging.exists():
            _move(list(self.staging.iterdir()), state)
        progress.ends.extend(pending.ends)
        progress.is_complete = True
        write_pending(data, progress)
        return list(filter(Path.exists, self._directories(name)))

    def _directories(self, name: str) -> list[Path]:
        return [self.data / part / name for part in ("", STATE_DIRECTORY, LOG_DIRECTORY)]

    def _free_name(self) -> str:
        names = (f"old-{number}" for number in itertools.count(1))
        return next(name for name in names if not any(map(Path.exists, self._directories(name))))


@contextmanager
def replacing(data: Path) -> Iterator[Replacement]:
    """Lock the directory `data`, which may not exist. Raise DirectoryInUse if its node runs."""
    for directory in (*reversed(data.parents), data, data / LOG_DIRECTORY):
        _make_like_parent(directory)
    with locked_log(data) as disk:
        make_ignored(data)
        _make_like_parent(data / STATE_DIRECTORY)
        pending = read_pending(data)
        stored = _from_log(data, disk) if pending is None or pending.is_complete else None
        # A node that was reset keeps the file until its next restart, so its log takes precedence.
        replacement = stored or _from_pending(data, pending)
        shutil.rmtree(replacement.staging, ignore_errors=True)
        try:
            yield replacement
        finally:
            shutil.rmtree(replacement.staging, ignore_errors=True)


def _from_pending(data: Path, pending: PendingRestore | None) -> Replacement:
    if pending is None:
        return Replacement(data, None, Bootstrap())
    access = pending.old_access if pending.HasField("old_access") else None
    return Replacement(data, pending, pending.bootstrap, access=access)


def _from_log(data: Path, disk: FileDisk) -> Replacement | None:
    """Describe the node's cluster, if it has one. Its members are unknown after corruption."""
    check = checked_log(disk)
    if check.reading.state.bootstrap is None:
        return None
    bootstrap = Bootstrap.FromString(check.reading.state.bootstrap)
    cluster = Bootstrap(
        cluster_id=bootstrap.cluster_id,
        recovered_from=bootstrap.recovered_from,
        write_quorum=bootstrap.write_quorum,
    )
    identity = check.reading.state.identity
    owner = next((one.name for one in bootstrap.members if one.identity == identity), "")
    unreadable = Replacement(data, None, cluster, owner)
    replica = check.replicas.get(CATALOG_GROUP)
    if replica is None or replica.state_lost or check.findings.kept:
        return unreadable
    try:
        with state_of(data) as engine:
            if replica.space not in engine.spaces() and replica.log_start[0]:
                return unreadable
            catalog = replayed_catalog(engine, bootstrap, replica)
    except StorageError:
        return unreadable
    cluster.replicas = catalog.replicas
    for member in sorted(catalog.members(), key=lambda member: member.ring_number):
        if member.identity == identity:
            owner = member.name
        if not (member.leaving_since or member.learner):
            cluster.members.append(InitialMember(name=member.name, address=member.address))
    users = catalog.accounts.to_backup(cluster.cluster_id)
    access = OldAccess(
        users=users or BackupUsers(cluster_id=cluster.cluster_id),
        recovered_from=cluster.recovered_from,
    )
    return Replacement(data, None, cluster, owner, catalog.freeze.epoch, access)


def _make_like_parent(directory: Path) -> None:
    """Create `directory` if necessary. Root gives it to the owner of its parent."""
    if not directory.exists():
        make_durably(directory)
        if os.geteuid() == 0:
            owner = directory.parent.stat()
            os.chown(directory, owner.st_uid, owner.st_gid, follow_symlinks=False)


def _is_mount_point(directory: Path) -> bool:
    """Unlike ``Path.is_mount``, also detect a bind mount, to which no file can be renamed."""
    try:
        os.rename(directory / "no such file", directory.parent / "no such file")
    except OSError as error:
        return error.errno == errno.EXDEV
    return False


def _files_in(directory: Path) -> list[Path]:
    """Return the regular files of a log or a state, except the lock that this process holds."""
    is_log = directory.name == LOG_DIRECTORY
    files = filter(Path.is_file, directory.iterdir())
    return [file for file in files if not (is_log and file.name == LOCK_NAME)]


def _move(paths: list[Path], target: Path) -> None:
    if paths:
        _make_like_parent(target.parent)
        _make_like_parent(target)
        for path in paths:
            path.rename(target / path.name)
        sync_directory(target)
        sync_directory(paths[0].parent)
