"""A private directory for the Unix socket of the node's gRPC server.

Only the process's user can enter the directory, so other users must go through the listener. It is
in the system's temporary directory because socket paths must be short. A live process holds a lock
on its directory; a starting node removes unlocked directories left by killed processes.
"""

import contextlib
import fcntl
import os
import shutil
import tempfile
from pathlib import Path

PREFIX = "kvorum-sockets-"

PATH_BYTES_MAX = 107
"""The system's limit for the length of a socket path."""

NAME_BYTES_MAX = 24
"""The maximum length of a socket name in the directory."""


class SocketDirectory:
    """Creates the directory and keeps it locked until ``close``."""

    def __init__(self, parent: Path | None = None) -> None:
        """Create the directory. Tests pass `parent` to replace the temporary directory."""
        parent = parent or Path(tempfile.gettempdir())
        if len(os.fsencode(parent)) + len(PREFIX) + 10 + NAME_BYTES_MAX > PATH_BYTES_MAX:
            parent = Path("/tmp")
        _remove_stale(parent)
        while True:
            self.path = Path(tempfile.mkdtemp(prefix=PREFIX, dir=parent))
            self._lock = _lock(self.path)
            if self._lock is not None:
                break  # otherwise another starting node is removing it as stale

    def socket(self, name: str) -> str:
        """Return the path of the socket `name`."""
        assert len(name) <= NAME_BYTES_MAX
        return str(self.path / name)

    def close(self) -> None:
        """Remove the directory and its contents. Idempotent."""
        if self._lock is not None:
            shutil.rmtree(self.path, ignore_errors=True)
            os.close(self._lock)
            self._lock = None


def _lock(directory: Path) -> int | None:
    """Lock `directory` and return the descriptor, or None if it is already locked or missing."""
    try:
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    except OSError:
        return None
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if os.path.samestat(os.fstat(descriptor), directory.stat()):
            return descriptor
    except OSError:
        pass
    os.close(descriptor)
    return None


def _remove_stale(parent: Path) -> None:
    with contextlib.suppress(OSError):
        for directory in list(parent.glob(f"{PREFIX}*")):
            descriptor = _lock(directory)
            if descriptor is not None:
                shutil.rmtree(directory, ignore_errors=True)
                os.close(descriptor)
