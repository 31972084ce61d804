"""Force written data onto permanent storage, so that it survives a power failure."""

import errno
import os
import sys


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
