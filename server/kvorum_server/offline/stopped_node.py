"""Reads and atomically appends to the log of a stopped node, for the recovery tools.

The log is locked so that no node can start while a tool runs. It is read to the end before anything
is written, and a corrupt log is rejected unchanged.
"""

import os
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

from kvorum_server.config import ConfigError
from kvorum_server.offline import ToolError
from kvorum_server.offline.log_check import LogCheck
from kvorum_server.offline.report import Findings
from kvorum_server.storage.data_directory import LOG_DIRECTORY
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
    with closing(FileDisk(_log_directory(data))) as disk, _keeping_owner(data):
        yield disk, _intact_log(disk)


@contextmanager
def read_only_log(data: Path) -> Iterator[LogCheck]:
    """Like ``stopped_node``, but yield only the contents. `data` need not be writable."""
    with closing(ReadOnlyDisk(_log_directory(data))) as disk:
        yield _intact_log(disk)


def _log_directory(data: Path) -> Path:
    if not (data / LOG_DIRECTORY).is_dir():
        raise ConfigError(f"{data} is not the data directory of a node: it has no {LOG_DIRECTORY}/")
    return data / LOG_DIRECTORY


def _intact_log(disk: FileDisk | ReadOnlyDisk) -> LogCheck:
    findings = Findings()
    check = LogCheck(findings, [])
    check.run(disk, lambda done, count: None)
    for file in check.files:
        file.file.close()
    if findings.kept:
        raise ToolError(
            f"the write-ahead log is corrupt: {findings.kept[0].line()}; nothing was changed; "
            "run `kvorum-server verify` for details, then use another node or restore a backup"
        )
    if not check.files:
        raise ConfigError(
            f"{disk.path} contains no write-ahead log files, so no node was ever started with "
            "this directory; check --data"
        )
    return check


@contextmanager
def _keeping_owner(data: Path) -> Iterator[None]:
    """Give the files that root creates in `data` to the owner of the log, who runs the node."""
    owner = (data / LOG_DIRECTORY).stat()
    if os.geteuid() != 0 or owner.st_uid == 0:
        yield
        return
    earlier = {inode for _, _, inode in _files_of_root(data)}
    try:
        yield
    finally:
        for directory, name, inode in _files_of_root(data):
            if inode not in earlier:
                os.chown(name, owner.st_uid, owner.st_gid, dir_fd=directory, follow_symlinks=False)


def _files_of_root(data: Path) -> Iterator[tuple[int, str, int]]:
    """Yield the open directory, the name and the inode of everything that root owns in `data`."""
    for _, directories, files, directory in os.fwalk(data.resolve()):
        for name in directories + files:
            status = os.stat(name, dir_fd=directory, follow_symlinks=False)
            if status.st_uid == 0:
                yield directory, name, status.st_ino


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
