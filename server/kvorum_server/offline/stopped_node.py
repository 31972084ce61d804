"""The log of a node that does not run: read whole, and written on in one piece.

For tools that decide something in place of the node. The log is locked, so no node can start
meanwhile, and read to its end before anything is written: what is damaged is refused and stays as
it is. All records of a decision go into one write, so that there is all of it or nothing.
"""

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

from kvorum_server.config import ConfigError
from kvorum_server.offline import ToolRefused
from kvorum_server.offline.log_check import LogCheck
from kvorum_server.offline.report import Findings
from kvorum_server.storage.data_directory import LOG_DIRECTORY
from kvorum_server.storage.disk import NoSpaceLeft
from kvorum_server.storage.errors import NoRoom
from kvorum_server.storage.filedisk import FileDisk
from kvorum_server.storage.record import Record
from kvorum_server.storage.segment import segment_number
from kvorum_server.storage.wal import WriteAheadLog


@contextmanager
def stopped_node(data: Path) -> Iterator[tuple[FileDisk, LogCheck]]:
    """The locked log of a node that does not run, read and unchanged. Raises ToolRefused when it is
    damaged, ConfigError when there is none.
    """
    if not (data / LOG_DIRECTORY).is_dir():
        raise ConfigError(f"{data} is no data directory of a node: it has no {LOG_DIRECTORY}/")
    with closing(FileDisk(data / LOG_DIRECTORY)) as disk:
        findings = Findings()
        check = LogCheck(findings, [])
        check.run(disk, lambda done, count: None)
        for file in check.files:
            file.file.close()
        if findings.kept:
            raise ToolRefused(f"the log is damaged: {findings.kept[0].line()}; nothing was changed")
        if not check.files:
            raise ConfigError(f"{disk.path} holds no segment: no node was ever started on it")
        yield disk, check


def write_records(disk: FileDisk, records: Sequence[Record]) -> None:
    """Makes the records durable, all or none; new segments get the size of the smallest one."""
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
        raise NoRoom(str(disk.path), disk.free_bytes()) from None


def _no_identity() -> int:
    raise AssertionError("the log was there a moment ago")
