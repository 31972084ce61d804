"""The file system interface of the write-ahead log, kept small so that it can be simulated.

It gives only POSIX guarantees. Written data survives a crash only after ``sync`` of its file has
returned. A created, renamed or removed name survives only after ``sync_directory``. After a crash,
an unsynced write may be complete, torn at any byte, or absent. After a failed ``sync`` the contents
of the disk are unknown, so the process must stop instead of retrying.
"""

from typing import Protocol


class NoSpaceLeft(OSError):
    """A file operation failed because the disk is full. A running node tolerates this error when it
    allocates a segment, but not when it writes to one.
    """


class DiskFile(Protocol):
    """An open file in the log directory. Offsets and sizes are in bytes."""

    def write(self, offset: int, data: bytes) -> None:
        """Write all of `data` at `offset`, without syncing."""
        ...

    def read(self, offset: int, size: int) -> bytes:
        """Return `size` bytes from `offset`, or fewer at the end of the file."""
        ...

    def sync(self) -> None:
        """Make all writes to this file durable (fdatasync). Releases the GIL."""
        ...

    def evict(self) -> None:
        """Make the next read of synced data come from the device, if the system supports that."""
        ...

    def size(self) -> int: ...

    def close(self) -> None:
        """Close the file without syncing it."""
        ...


class LogDirectory(Protocol):
    """The subset of ``Disk`` that is needed to read a log."""

    def open(self, name: str) -> DiskFile: ...

    def names(self) -> list[str]: ...


class Volume(Protocol):
    """The space of the file system that holds a directory."""

    def free_bytes(self) -> int:
        """Return the number of bytes available for new files in this directory."""
        ...

    def total_bytes(self) -> int:
        """Return the size in bytes of the file system that holds this directory."""
        ...


class Disk(Volume, Protocol):
    """The directory of the write-ahead log. It has no subdirectories."""

    def create(self, name: str, size: int) -> DiskFile:
        """Create a file of `size` zero bytes, with its blocks allocated.

        Raise NoSpaceLeft, leaving no file, if the disk is full. Raise FileExistsError if the name
        is in use.
        """
        ...

    def open(self, name: str) -> DiskFile:
        """Open an existing file. Raise FileNotFoundError if it is missing."""
        ...

    def rename(self, old: str, new: str) -> None:
        """Rename `old` to `new`, replacing `new` if it exists."""
        ...

    def remove(self, name: str) -> None:
        """Remove a file. Raise FileNotFoundError if it is missing."""
        ...

    def names(self) -> list[str]:
        """Return the names of all files in this directory, sorted."""
        ...

    def sync_directory(self) -> None:
        """Make earlier creations, renames and removals of files durable."""
        ...
