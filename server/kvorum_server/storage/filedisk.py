"""Implements the ``Disk`` interface with a file system directory.

Writes go directly to the operating system, without buffering in the process. Written data therefore
survives a crash of the process, but needs a sync to survive a power failure.

``sync`` (fdatasync), ``sync_directory`` and ``create`` wait for the device and release the GIL.
"""

import errno
import fcntl
import os
import stat
import sys
from pathlib import Path

from kvorum_proto.files.durability import full_sync, make_durably
from kvorum_server.storage.disk import NoSpaceLeft
from kvorum_server.storage.errors import DirectoryInUse, DirectoryUnusable

LOCK_NAME = "LOCK"
_ZEROS = bytes(1 << 20)
_FULL = (errno.ENOSPC, errno.EDQUOT)


class LocalFile:
    __slots__ = ("_descriptor", "_path")

    def __init__(self, descriptor: int, path: Path) -> None:
        self._descriptor = descriptor
        self._path = path

    def write(self, offset: int, data: bytes) -> None:
        """Raise NoSpaceLeft on a full disk."""
        try:
            while data:
                written = os.pwrite(self._descriptor, data, offset)
                offset += written
                data = data[written:]
        except OSError as error:
            raise _translated(error) from error

    def read(self, offset: int, size: int) -> bytes:
        parts = []
        while size > 0:
            try:
                part = os.pread(self._descriptor, size, offset)
            except OSError as error:
                error.filename = str(self._path)
                raise
            if not part:
                break
            parts.append(part)
            offset += len(part)
            size -= len(part)
        return b"".join(parts)

    def sync(self) -> None:
        if sys.platform == "darwin":
            full_sync(self._descriptor)
        else:
            os.fdatasync(self._descriptor)

    def evict(self) -> None:
        if hasattr(os, "posix_fadvise"):
            os.posix_fadvise(self._descriptor, 0, 0, os.POSIX_FADV_DONTNEED)

    def size(self) -> int:
        return os.fstat(self._descriptor).st_size

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


class FileVolume:
    """A ``Volume`` for the directory `path`, which is created if necessary and stays open until
    ``close``. Raises DirectoryUnusable.
    """

    __slots__ = ("_directory", "path")

    def __init__(self, path: Path) -> None:
        self.path = path
        try:
            make_durably(path)
            self._directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        except OSError as error:
            raise DirectoryUnusable(str(path), error.strerror or str(error)) from error

    def free_bytes(self) -> int:
        """Return the space on this file system that an unprivileged process can still use."""
        stats = os.fstatvfs(self._directory)
        return stats.f_bavail * stats.f_frsize

    def total_bytes(self) -> int:
        stats = os.fstatvfs(self._directory)
        return stats.f_blocks * stats.f_frsize

    def close(self) -> None:
        os.close(self._directory)


class FileDisk(FileVolume):
    """The write-ahead log's directory, which is created if necessary and locked until ``close``.

    An exclusive ``flock`` on the file ``LOCK`` keeps a second process from overwriting the log. The
    kernel releases the lock when the process exits for any reason.

    Raises DirectoryInUse if another FileDisk holds the lock, or DirectoryUnusable if the directory
    cannot be created, read or written.
    """

    __slots__ = ("_lock",)

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        try:
            self._lock = os.open(path / LOCK_NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            os.close(self._directory)
            raise DirectoryUnusable(str(path), error.strerror or str(error)) from error
        try:
            _acquire_lock(self._lock, path)
        except BaseException:
            self.close()
            raise

    def create(self, name: str, size: int) -> LocalFile:
        """Allocate all blocks now, so that a full disk cannot leave a record partly written."""
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        if self.free_bytes() < size:
            # Check first: a failing fallocate would briefly take the last free blocks from other
            # writers.
            raise NoSpaceLeft(errno.ENOSPC, os.strerror(errno.ENOSPC), name)
        try:
            descriptor = os.open(self._path_of(name), flags, 0o600)
        except OSError as error:
            raise _translated(error) from error
        try:
            _allocate(descriptor, size)
        except OSError as error:
            os.close(descriptor)
            os.unlink(self._path_of(name))
            raise _translated(error) from error
        return LocalFile(descriptor, self._path_of(name))

    def open(self, name: str) -> LocalFile:
        path = self._path_of(name)
        return LocalFile(os.open(path, os.O_RDWR | os.O_CLOEXEC), path)

    def rename(self, old: str, new: str) -> None:
        """Rename `old` to `new`, replacing `new` if it exists. Open files stay open."""
        os.replace(self._path_of(old), self._path_of(new))

    def remove(self, name: str) -> None:
        os.unlink(self._path_of(name))

    def names(self) -> list[str]:
        with os.scandir(self.path) as found:
            return sorted(
                item.name
                for item in found
                if item.name != LOCK_NAME and stat.S_ISREG(item.stat(follow_symlinks=False).st_mode)
            )

    def sync_directory(self) -> None:
        full_sync(self._directory)

    def close(self) -> None:
        os.close(self._lock)
        super().close()

    def _path_of(self, name: str) -> Path:
        assert "/" not in name, f"file name {name!r} must not contain a slash: a disk is flat"
        return self.path / name


class ReadOnlyDisk:
    """Read-only access to the log directory of a stopped node.

    Nothing is changed or created. If the lock file exists, it is locked until ``close``, so that no
    node can start. Raises DirectoryInUse or DirectoryUnusable.
    """

    __slots__ = ("_descriptors", "_lock", "path")

    def __init__(self, path: Path) -> None:
        self.path = path
        self._descriptors: list[LocalFile] = []
        self._lock: int | None = None
        if not path.is_dir():
            raise DirectoryUnusable(str(path), "the data directory does not exist")
        try:
            self._lock = os.open(path / LOCK_NAME, os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            # A copy without a lock file cannot be in use.
            return
        except OSError as error:
            raise DirectoryUnusable(str(path), error.strerror or str(error)) from error
        try:
            _acquire_lock(self._lock, path)
        except BaseException:
            self.close()
            raise

    def open(self, name: str) -> LocalFile:
        path = self.path / name
        file = LocalFile(os.open(path, os.O_RDONLY | os.O_CLOEXEC), path)
        self._descriptors.append(file)
        return file

    def names(self) -> list[str]:
        return sorted(
            found.name
            for found in self.path.iterdir()
            if found.name != LOCK_NAME and found.is_file() and not found.is_symlink()
        )

    def close(self) -> None:
        for file in self._descriptors:
            file.close()
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None


def _acquire_lock(descriptor: int, directory: Path) -> None:
    """Lock `directory` without waiting. Raise DirectoryInUse or DirectoryUnusable."""
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise DirectoryInUse(str(directory)) from None
    except OSError as error:
        raise DirectoryUnusable(
            str(directory),
            f"the directory's file system does not support file locks ({error.strerror})",
            "move the directory to a file system that supports them, such as ext4 or XFS",
        ) from error


def _allocate(descriptor: int, size: int) -> None:
    if sys.platform == "linux":
        if size:  # posix_fallocate rejects a length of 0
            os.posix_fallocate(descriptor, 0, size)
        return
    for offset in range(0, size, len(_ZEROS)):
        os.pwrite(descriptor, _ZEROS[: size - offset], offset)


def _translated(error: OSError) -> OSError:
    if error.errno in _FULL:
        return NoSpaceLeft(error.errno, error.strerror, error.filename)
    return error
