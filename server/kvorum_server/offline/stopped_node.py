"""Reads and atomically appends to the log of a stopped node, for the recovery tools.

The log is locked so that no node can start while a tool runs. It is read to the end before anything
is written, and nothing is appended to a corrupt log.
"""

import os
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from itertools import chain
from pathlib import Path

from kvorum_server.config.errors import ConfigError
from kvorum_server.offline import ToolError
from kvorum_server.offline.log_check import LogCheck
from kvorum_server.offline.report import Findings
from kvorum_server.storage.data_directory import LOG_DIRECTORY, STATE_DIRECTORY
from kvorum_server.storage.disk import NoSpaceLeft
from kvorum_server.storage.errors import DiskTooFull
from kvorum_server.storage.filedisk import FileDisk, ReadOnlyDisk
from kvorum_server.storage.record import Record
from kvorum_server.storage.segment import segment_number
from kvorum_server.storage.wal import WriteAheadLog


@contextmanager
def stopped_node(data: Path) -> Iterator[tuple[FileDisk, LogCheck]]:
    """Lock and read the log of the stopped node in `data`. Yield the log's disk and contents.

    Raise ToolError if the log is corrupt, or ConfigError if there is none.
    """
    check_log_directory(data)
    with locked_log(data) as disk:
        check = checked_log(disk)
        if check.findings.kept:
            raise ToolError(
                f"the write-ahead log is corrupt: {check.findings.kept[0].line()}; nothing was "
                "changed; run `kvorum-server verify` for details, then use another node or restore "
                "a backup"
            )
        if not check.files:
            raise never_started(disk)
        yield disk, check


@contextmanager
def locked_log(data: Path) -> Iterator[FileDisk]:
    """Lock the log directory of the stopped node in `data`, and create it if it is missing."""
    with _keeping_owner(data):  # separately, so that a killed tool leaves no lock file of root
        disk = FileDisk(data / LOG_DIRECTORY)
    with closing(disk), _keeping_owner(data):
        yield disk


def check_log_directory(data: Path) -> None:
    if not (data / LOG_DIRECTORY).is_dir():
        raise ConfigError(f"{data} is not the data directory of a node: it has no {LOG_DIRECTORY}/")


def never_started(disk: FileDisk | ReadOnlyDisk) -> ConfigError:
    return ConfigError(
        f"{disk.path} contains no write-ahead log files, so no node was ever started with this "
        "directory; check --data"
    )


def checked_log(disk: FileDisk | ReadOnlyDisk) -> LogCheck:
    """Read the log in `disk`. Any corruption is in the ``findings`` of the result."""
    check = LogCheck(Findings(), [])
    check.run(disk, lambda done, count: None)
    for file in check.files:
        file.file.close()
    return check


@contextmanager
def _keeping_owner(data: Path) -> Iterator[None]:
    """Give the files that root creates in `data` to the user that runs the node."""
    parts = data / LOG_DIRECTORY, data / STATE_DIRECTORY, data
    owner = next(filter(Path.exists, parts)).stat()
    if os.geteuid() != 0 or owner.st_uid == 0:
        yield
        return
    # The node's user controls the links, so follow only those to that user's directories.
    links = [part for part in parts[:2] if part.is_symlink() and part.exists()]
    trees = [data, *(link for link in links if link.stat().st_uid == owner.st_uid)]
    trees = [tree.resolve() for tree in trees]
    earlier = {version for _, _, version in _files_of_root(trees)}
    try:
        yield
    finally:
        for directory, name, version in _files_of_root(trees):
            if version not in earlier:
                os.chown(name, owner.st_uid, owner.st_gid, dir_fd=directory, follow_symlinks=False)


def _files_of_root(trees: list[Path]) -> Iterator[tuple[int, str, tuple[int, int]]]:
    """Yield the open directory, the name and the version of everything that root owns in `trees`.

    The version includes the modification time, because a new file can reuse a deleted one's inode.
    """
    for _, directories, files, directory in chain.from_iterable(map(os.fwalk, trees)):
        for name in directories + files:
            status = os.stat(name, dir_fd=directory, follow_symlinks=False)
            if status.st_uid == 0:
                yield directory, name, (status.st_ino, status.st_mtime_ns)


def write_records(disk: FileDisk, records: Sequence[Record]) -> None:
    """Append `records` atomically to the log of a stopped node, and sync the log.

    The node's configured segment size is unknown here, so a new segment gets the size of the
    smallest existing one.
    """
    sizes = []
    for name in disk.names():
        if segment_number(name) is not None:
            with closing(disk.open(name)) as file:
                sizes.append(file.size())
    try:
        log, _ = WriteAheadLog.open(disk, segment_bytes=min(sizes), new_identity=_no_identity)
        with closing(log):
            log.append(records)
            log.sync()
    except NoSpaceLeft:
        raise DiskTooFull(str(disk.path), disk.free_bytes()) from None


def _no_identity() -> int:
    raise AssertionError("the log must already exist")
