"""The layout of a data directory, and the quarantine directories for corrupt data.

::

    DATA/.gitignore          keeps a new directory out of git
    DATA/log                 the write-ahead log and the directory's lock
    DATA/state               the RocksDB database, and the node's identity in identity.txt
    DATA/restore.pb          exists from a restore or reset until the new cluster has started
    DATA/old-1               the log and the state from before a restore or reset
    DATA/quarantine-1        a corrupt log, the database from that time, and the error in damage.txt
    DATA/quarantine-state-1  a corrupt database (the log was intact), and the error in damage.txt
"""

import contextlib
import errno
import os
import re
import stat
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from pathlib import Path

from kvorum_proto.files.durability import sync_directory
from kvorum_proto.files.git_ignore import make_ignored
from kvorum_proto.files.staged_file import write_durably
from kvorum_server.storage.disk import NoSpaceLeft
from kvorum_server.storage.errors import (
    DirectoryGone,
    DirectoryUnusable,
    DiskTooFull,
    IncompleteDirectory,
    LogNotMovable,
    StorageError,
    WalDamage,
)
from kvorum_server.storage.extent import EXTENT_FILE
from kvorum_server.storage.filedisk import FileDisk
from kvorum_server.storage.segment import segment_number
from kvorum_server.storage.wal import Recovered, WriteAheadLog
from kvorum_server.types import NodeId

LOG_DIRECTORY = "log"
STATE_DIRECTORY = "state"
DAMAGE_FILE = "damage.txt"
LOST_FILE = "lost-spaces.txt"
"""Lists the spaces of a quarantined database that must not be used."""
UNCONFIRMED_FILE = "unconfirmed-damage.txt"
"""An earlier DAMAGE_FILE, whose error did not recur when the node read its whole state."""
IDENTITY_FILE = "identity.txt"
ENGINE_FILE = "CURRENT"
"""A file that every RocksDB directory contains."""
DISK_FILE = "lost+found"
"""A directory that even a new file system contains, so it does not count as content."""

_OWNER = re.compile(r"[0-9a-f]{16}")
_QUARANTINE = re.compile(r"quarantine-([1-9][0-9]{0,8})")
_STATE_QUARANTINE = re.compile(rf"quarantine-{STATE_DIRECTORY}-([1-9][0-9]{{0,8}})")


@dataclass(frozen=True, slots=True)
class OpenLog:
    """The write-ahead log that a node has opened at startup, and the data recovered from it.

    If the previous log was just quarantined, ``damage`` is the error and ``moved_to`` the new
    location.
    """

    disk: FileDisk
    log: WriteAheadLog
    recovered: Recovered
    damage: WalDamage | None = None
    moved_to: Path | None = None

    def close(self) -> None:
        self.log.close()
        self.disk.close()


def open_log(
    data: Path, *, segment_bytes: int, new_identity: Callable[[], int], may_join: bool
) -> OpenLog:
    """Open the write-ahead log in the data directory `data`.

    If the log is corrupt and the node knows other nodes (`may_join`), quarantine its data and start
    an empty log. Without `may_join`, leave the log in place and raise WalDamage.

    Other failures raise DiskTooFull or another StorageError.
    """
    with _usable(data):
        _check_log_exists(data)
    with contextlib.suppress(OSError):  # `FileDisk` reports the problem
        make_ignored(data)
    _make_private(data)
    disk = FileDisk(data / LOG_DIRECTORY)
    try:
        return OpenLog(disk, *_open_wal(disk, segment_bytes, new_identity))
    except WalDamage as damage:
        # With an empty log and no nodes to join, this node could only bootstrap an empty cluster.
        if not may_join:
            disk.close()
            raise
        found = damage
    except BaseException:
        disk.close()
        raise
    return _quarantine_and_reopen(disk, data, found, segment_bytes, new_identity)


def replace_log(
    opened: OpenLog,
    data: Path,
    damage: WalDamage,
    *,
    segment_bytes: int,
    new_identity: Callable[[], int],
) -> OpenLog:
    """Close a log that has turned out to be corrupt, quarantine it, and return an empty log.

    A node that has lost durable log records may have forgotten a vote or an acknowledged entry, so
    it must not return under its old identity.
    """
    opened.log.close()
    return _quarantine_and_reopen(opened.disk, data, damage, segment_bytes, new_identity)


def _quarantine_and_reopen(
    disk: FileDisk,
    data: Path,
    found: WalDamage,
    segment_bytes: int,
    new_identity: Callable[[], int],
) -> OpenLog:
    # Hold the lock until everything has moved, so that no other process opens half of the data.
    try:
        target = quarantine(data, found)
    except OSError as error:
        raise DirectoryUnusable(str(data), error.strerror or str(error)) from error
    finally:
        disk.close()
    disk = FileDisk(data / LOG_DIRECTORY)
    try:
        return OpenLog(disk, *_open_wal(disk, segment_bytes, new_identity), found, target)
    except BaseException:
        disk.close()
        raise


def _make_private(data: Path) -> None:
    """Remove group and world permissions, which an operator or an older release may have set."""
    for path in (data / LOG_DIRECTORY, data / STATE_DIRECTORY, *data.glob("quarantine-*")):
        with contextlib.suppress(OSError):  # missing, or a mount point of another owner
            mode = stat.S_IMODE(path.stat().st_mode)
            if mode & 0o077:
                path.chmod(mode & ~0o077)


def has_log(data: Path) -> bool:
    log = data / LOG_DIRECTORY
    return log.is_dir() and any(map(is_log, log.iterdir()))


def has_database(data: Path) -> bool:
    """Return whether `data` has a current or a quarantined RocksDB database."""
    return (data / STATE_DIRECTORY / ENGINE_FILE).exists() or bool(state_quarantines(data))


def _check_log_exists(data: Path) -> None:
    """Raise IncompleteDirectory if `data` has a database but no log, as with an unmounted disk."""
    log = data / LOG_DIRECTORY
    state = data / STATE_DIRECTORY
    # A node never leaves RocksDB files without a log. It creates the log first, and quarantine()
    # moves the RocksDB files away before it moves the log.
    if (state / ENGINE_FILE).exists() and not has_log(data):
        raise IncompleteDirectory(
            f"the data directory is incomplete: {state} holds the state of a node, but {log} has "
            "no write-ahead log",
            "give this node an empty --data directory and run `kvorum member replace`, or on the "
            "only node run `kvorum-server recover --force-new-cluster`",
        )


@contextlib.contextmanager
def _usable(directory: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise DirectoryUnusable(str(directory), error.strerror or str(error)) from error


def is_log(path: Path) -> bool:
    return path.name == EXTENT_FILE or segment_number(path.name) is not None


def check_owner(data: Path, identity: NodeId) -> None:
    state = data / STATE_DIRECTORY
    owner = _owner(state / IDENTITY_FILE)
    if owner not in ("", f"{identity:016x}"):
        raise IncompleteDirectory(
            f"the data directory mixes two nodes: {state} is the state of node {owner}, but "
            f"{data / LOG_DIRECTORY} is the log of node {identity:016x}"
        )


def state_owner(data: Path) -> NodeId:
    """Return the identity of the node that has written the database in `data`, or 0."""
    directories = data / STATE_DIRECTORY, *state_quarantines(data)
    owners = (_owner(directory / IDENTITY_FILE) for directory in directories)
    return int(next(filter(None, owners), "0"), 16)


def _owner(path: Path) -> str:
    """Return the identity in the file `path`, or "" if it is missing, unreadable or invalid."""
    try:
        text = path.read_text(encoding="utf-8", errors="replace").strip()
    except OSError:
        # The file is missing if RocksDB's directory does not exist yet, if release 0.1.0 created
        # that directory, or if a power failure lost the file.
        return ""
    return text if _OWNER.fullmatch(text) else ""


def check_state_not_empty(data: Path) -> None:
    """Raise IncompleteDirectory if the state directory is empty, like an unused mount point.

    Call this only if the write-ahead log shows that the node has stored data there before, because
    a new node may start with an empty mount point.
    """
    state = data / STATE_DIRECTORY
    with _usable(state):
        is_empty = state.is_dir() and all(path.name == DISK_FILE for path in state.iterdir())
    # A node never leaves this directory empty. If the node started anyway, it would record its data
    # as lost, wait for a copy from its peers, and discard the original once the disk is mounted
    # again. If that happened on all nodes, no copy would remain. If the data is really lost, the
    # operator removes the directory or runs the command in the message.
    if is_empty:
        raise IncompleteDirectory(
            f"the data directory is incomplete: {data / LOG_DIRECTORY} holds the write-ahead log "
            f"of a node, but the database directory {state} is empty",
            f"run `echo lost > {state / DAMAGE_FILE}` so that the node fetches the state from its "
            "peers",
        )


def make_state_directory(data: Path, identity: NodeId) -> None:
    """Create the state directory atomically with ``identity.txt``, so that it is never empty."""
    state = data / STATE_DIRECTORY
    if state.exists() or state.is_symlink():
        return
    staging = data / f"{STATE_DIRECTORY}.new"
    with _usable(state):
        staging.mkdir(parents=True, exist_ok=True)
        _write_owner(staging / IDENTITY_FILE, identity)
        os.rename(staging, state)
        sync_directory(data)


def _write_owner(path: Path, identity: NodeId) -> None:
    # The file is optional, so errors such as a full disk are ignored.
    with contextlib.suppress(OSError):
        path.write_text(f"{identity:016x}\n", encoding="utf-8")


def record_owner(data: Path, identity: NodeId) -> None:
    path = data / STATE_DIRECTORY / IDENTITY_FILE
    if not _owner(path):
        _write_owner(path, identity)


class DirectoryMonitor:
    """Detects that the node's open directories have been deleted, moved or mounted over."""

    def __init__(self, data: Path) -> None:
        self._inodes = {
            path: _inode(path) for path in (data / LOG_DIRECTORY, data / STATE_DIRECTORY)
        }

    def check(self) -> None:
        for path, inode in self._inodes.items():
            if _inode(path) != inode:
                raise DirectoryGone(str(path))


def _inode(path: Path) -> tuple[int, int]:
    try:
        found = path.stat()
    except FileNotFoundError:
        return 0, 0
    return found.st_dev, found.st_ino


def _open_wal(
    disk: FileDisk, segment_bytes: int, new_identity: Callable[[], int]
) -> tuple[WriteAheadLog, Recovered]:
    try:
        return WriteAheadLog.open(disk, segment_bytes=segment_bytes, new_identity=new_identity)
    except NoSpaceLeft:
        raise DiskTooFull(str(disk.path), disk.free_bytes()) from None


def must_join(data: Path, recovered: Recovered) -> bool:
    """Return whether this node must join a running cluster instead of bootstrapping a new one.

    That is the case if its corrupt write-ahead log was moved to a quarantine directory and the node
    has not rejoined since. Without this rule, nodes whose logs are all corrupted at the same time
    would bootstrap an empty cluster.

    The quarantine directory must remain until the node has rejoined, because nothing else shows
    that a log was lost.
    """
    return recovered.bootstrap is None and bool(quarantines(data))


def quarantines(data: Path) -> list[Path]:
    """Return the directories that hold quarantined logs, oldest first."""
    if not data.is_dir():
        return []
    numbered = [(_QUARANTINE.fullmatch(path.name), path) for path in data.iterdir()]
    found = [(int(match[1]), path) for match, path in numbered if match and path.is_dir()]
    return [path for _, path in sorted(found)]


def quarantine(data: Path, damage: WalDamage) -> Path:
    """Move the corrupt write-ahead log and the RocksDB files into a quarantine directory, and
    return that directory. Raise OSError if a file cannot be written or moved.

    The log must be closed, but the caller may still hold its file lock.

    The log is moved last. If a crash interrupts the move, the next start finds the same corrupt log
    and completes the move into the same directory. A crash therefore never leaves the old RocksDB
    files in use without their log, or with a new log.
    """
    target = _quarantine_path(data)
    target.mkdir(exist_ok=True)
    sync_directory(data)
    write_durably(target / DAMAGE_FILE, f"{damage.found}\n".encode())
    for part in (STATE_DIRECTORY, LOG_DIRECTORY):
        if (data / part).exists():
            _move(data, part, target)
    assert (target / LOG_DIRECTORY).exists(), "the log was not moved into quarantine"
    return target


def copy_log_to_quarantine(data: Path, problem: str) -> None:
    """Durably copy the log's files into a quarantine directory. Raise OSError if that fails."""
    target = _quarantine_path(data)
    target.mkdir(mode=0o700, exist_ok=True)
    (target / LOG_DIRECTORY).mkdir()
    write_durably(target / DAMAGE_FILE, f"{problem}\n".encode())
    for file in filter(is_log, (data / LOG_DIRECTORY).iterdir()):
        write_durably(target / LOG_DIRECTORY / file.name, file.read_bytes())
    sync_directory(data)


def _move(data: Path, part: str, target: Path) -> None:
    try:
        os.rename(data / part, target / part)
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
        # A mount point cannot be renamed. State files can move one by one into a subdirectory. Log
        # files cannot, because a crash could leave a partial log that appears complete.
        if part == LOG_DIRECTORY:
            raise LogNotMovable(str(data / part), str(target / part)) from error
        _move_files(data / part, data / part / target.name)
    sync_directory(target)
    sync_directory(data)


def mark_state_corrupt(data: Path, damage: StorageError) -> None:
    """Mark the database as corrupt, for the node's next start. Raise OSError if that fails."""
    write_durably(data / STATE_DIRECTORY / DAMAGE_FILE, f"{damage}\n".encode())


def recorded_corruption(state: Path) -> str:
    """Return the error that an earlier run saved in the database directory `state`, or ""."""
    path = state / DAMAGE_FILE
    with _usable(state):
        return path.read_text("utf-8", errors="replace").strip() if path.exists() else ""


def dismiss_corruption(state: Path) -> None:
    """Rename the saved error in `state` to UNCONFIRMED_FILE, so that it no longer marks the
    database as corrupt. Raise OSError if that fails.
    """
    if (state / DAMAGE_FILE).exists():
        os.replace(state / DAMAGE_FILE, state / UNCONFIRMED_FILE)
        sync_directory(state)


def state_quarantines(data: Path) -> list[Path]:
    """Return the directories that hold a quarantined database without a log, newest first."""
    paths = [*data.glob("quarantine-*"), *(data / STATE_DIRECTORY).glob("quarantine-*")]
    numbered = [(_STATE_QUARANTINE.fullmatch(path.name), path) for path in paths]
    found = [(int(match[1]), path) for match, path in numbered if match]
    return [path for _, path in sorted(found, reverse=True) if (path / ENGINE_FILE).exists()]


def lost_spaces(quarantine: Path) -> set[int]:
    """Return the spaces that were already unusable when the database moved to `quarantine`."""
    path = quarantine / LOST_FILE
    with _usable(quarantine):
        content = path.read_bytes() if path.exists() else b""
    return {int(number) for number in re.findall(rb"\d+", content)}


def quarantine_state(data: Path, damage: StorageError, lost: Collection[int]) -> Path:
    """Move the files of the closed, corrupt RocksDB database into a quarantine directory, and
    return that directory. Raise OSError if a file cannot be written or moved.

    `lost` lists the spaces of the replicas that have already lost their state. Their rows may be
    readable but wrong. The list is saved with the database, because the log will soon record every
    replica's state as lost.

    The database's directory is normally renamed. If it is a mount point, the files move into a
    subdirectory of it instead. The node keeps its identity, and rebuilds its state from its log or
    its peers (see ``node/state_opening.py``).
    """
    mark_state_corrupt(data, damage)
    state = data / STATE_DIRECTORY
    if lost:
        write_durably(state / LOST_FILE, "".join(f"{space}\n" for space in lost).encode())
    number = 1
    while any((parent / _state_quarantine_name(number)).exists() for parent in (data, state)):
        number += 1
    try:
        os.rename(state, data / _state_quarantine_name(number))
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
        return _move_files(state, state / _state_quarantine_name(number))
    sync_directory(data)
    return data / _state_quarantine_name(number)


def _state_quarantine_name(number: int) -> str:
    return f"quarantine-{STATE_DIRECTORY}-{number}"


def _move_files(state: Path, target: Path) -> Path:
    """Durably move the regular files in `state` into `target`, and return `target`."""
    target.mkdir(exist_ok=True)
    files = [path for path in state.iterdir() if path.is_file()]
    # DAMAGE_FILE marks the database as corrupt, so it moves last. If a crash interrupts the move,
    # the next start still finds that file and quarantines the remaining files.
    for path in sorted(files, key=lambda path: path.name == DAMAGE_FILE):
        if path.name == DAMAGE_FILE:
            sync_directory(target)
            sync_directory(state)
        os.rename(path, target / path.name)
    sync_directory(target)
    sync_directory(state)
    return target


def _quarantine_path(data: Path) -> Path:
    existing = quarantines(data)
    if not existing:
        return data / "quarantine-1"
    newest = existing[-1]
    # A directory without a log is from an interrupted move (see `quarantine`).
    if not (newest / LOG_DIRECTORY).exists():
        return newest
    return data / f"quarantine-{int(newest.name.partition('-')[2]) + 1}"
