"""The file in which ``disk.c`` records file operations, and a scenario its acknowledgements."""

import contextlib
import fcntl
import re
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from pathlib import Path

_HEADER = struct.Struct("5q")
"""The kind, inode and number of a record, and the lengths of the path and data that follow."""


class Kind(Enum):
    """The values of ``enum kind`` in ``disk.c``, and one that only scenarios write."""

    CREATE = 0
    MKDIR = 1
    LINK = 2
    RENAME = 3
    REMOVE = 4
    WRITE = 5
    RESIZE = 6
    SYNC_STARTED = 7
    SYNCED = 8
    SYNC_FAILED = 9
    ACKNOWLEDGED = 10


@dataclass(frozen=True, slots=True)
class Record:
    kind: Kind
    inode: int
    number: int
    """The offset of a write, the new size of a file, or the thread of a sync."""
    path: str
    """A path relative to the root, or the name of an acknowledged value."""
    data: bytes
    """The written bytes, the source of a rename, or an acknowledged value."""

    @property
    def operation(self) -> str:
        """The kind and the path without its numbers, such as ``WRITE n#/log/#.wal``."""
        return f"{self.kind.name} {re.sub(r'[0-9a-f]{16}|[0-9]+', '#', self.path)}"


class Trace:
    """A new, empty trace in the file `path`, for the operations below `root`."""

    def __init__(self, path: Path, root: Path) -> None:
        self._path = path
        self._root = root
        self.variables = {"DISK_ROOT": str(root), "DISK_TRACE": str(path)}
        """The environment variables that make a process record its operations."""
        path.write_bytes(b"")

    def acknowledge(self, name: str, value: bytes) -> None:
        """Record that `value` must survive any later power loss."""
        header = _HEADER.pack(Kind.ACKNOWLEDGED.value, 0, 0, len(name), len(value))
        with self._path.open("ab", buffering=0) as file:
            file.write(header + name.encode() + value)

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Block all operations, so that no process is killed between one and its record."""
        with self._path.open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            yield

    def records(self) -> list[Record]:
        """Return all records. No process may be writing."""
        records = []
        with self._path.open("rb") as file:
            while header := file.read(_HEADER.size):
                number_of_kind, inode, number, path_size, data_size = _HEADER.unpack(header)
                kind = Kind(number_of_kind)
                path = file.read(path_size).decode()
                data = file.read(data_size)
                if kind is not Kind.ACKNOWLEDGED:
                    path = self._relative(path)
                if kind is Kind.RENAME:
                    data = self._relative(data.decode()).encode()
                records.append(Record(kind, inode, number, path, data))
        return records

    def _relative(self, path: str) -> str:
        return str(Path(path).relative_to(self._root))
