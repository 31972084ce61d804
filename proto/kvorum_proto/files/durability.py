"""Force written data onto permanent storage, so that it survives a power failure."""

import errno
import os
import sys
from pathlib import Path


def full_sync(descriptor: int) -> None:
    """Block until the file or directory that is open as `descriptor` is on permanent storage."""
    if sys.platform == "darwin":
        import fcntl  # Windows does not have this module

        try:
            # On macOS, fsync leaves the data in the drive's volatile cache.
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
            return
        except OSError as error:
            # Some network file systems offer only fsync.
            if error.errno not in (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL):
                raise
    os.fsync(descriptor)


def sync_directory(path: Path) -> None:
    """Make the entries of the directory `path` durable."""
    if os.name == "nt":  # Windows cannot open a directory
        return
    descriptor = os.open(path, os.O_RDONLY)
    try:
        full_sync(descriptor)
    finally:
        os.close(descriptor)


def make_durably(path: Path, mode: int = 0o777) -> None:
    """Create the directory `path` with `mode`, and its missing parents, or raise OSError.

    The parent of each new directory is synced. Otherwise a power failure could lose the directory,
    including the files in it that were synced.
    """
    if path.is_dir():
        return
    if path.exists():
        raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), str(path))
    if not path.parent.exists():
        make_durably(path.parent)
    path.mkdir(mode, exist_ok=True)
    sync_directory(path.parent)
