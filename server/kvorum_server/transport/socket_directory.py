"""A directory of this process alone, for the socket on which its own gRPC server listens.

Nobody but the process's user can enter it, so nobody gets to the gRPC server but through the
listener of the node. It lies under the system's temporary directory, since the path of a socket has
to be short. A lock on the directory says that its process lives: what a killed one has left behind
is removed by the next node that starts.
"""

import contextlib
import fcntl
import os
import shutil
import tempfile
from pathlib import Path

PREFIX = "kvorum-sockets-"

PATH_BYTES_MAX = 107
"""Of a socket; the system allows no more."""

NAME_BYTES_MAX = 24
"""Of a socket in the directory."""


class SocketDirectory:
    """The directory from now until ``close``."""

    def __init__(self, parent: Path | None = None) -> None:
        """``parent``: somewhere else than in the temporary directory; for tests."""
        parent = parent or Path(tempfile.gettempdir())
        if len(os.fsencode(parent)) + len(PREFIX) + 10 + NAME_BYTES_MAX > PATH_BYTES_MAX:
            parent = Path("/tmp")
        _remove_left_behind(parent)
        while True:
            self.path = Path(tempfile.mkdtemp(prefix=PREFIX, dir=parent))
            self._lock = _lock(self.path)
            if self._lock is not None:
                break  # else another node that starts has just taken it for left behind

    def socket(self, name: str) -> str:
        """The path of a socket in it."""
        assert len(name) <= NAME_BYTES_MAX
        return str(self.path / name)

    def close(self) -> None:
        """Removes it with all that is in it; idempotent."""
        if self._lock is not None:
            shutil.rmtree(self.path, ignore_errors=True)
            os.close(self._lock)
            self._lock = None


def _lock(directory: Path) -> int | None:
    """A descriptor that holds the lock of a directory; None when somebody else has it, or when the
    directory is gone.
    """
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


def _remove_left_behind(parent: Path) -> None:
    with contextlib.suppress(OSError):
        for directory in list(parent.glob(f"{PREFIX}*")):
            descriptor = _lock(directory)
            if descriptor is not None:
                shutil.rmtree(directory, ignore_errors=True)
                os.close(descriptor)
