"""Write a file that appears under its name only when it is complete.

On Linux, the file has no name while it is written, so a killed process leaves nothing. Elsewhere,
and on NFS, it has a hidden name and is locked; a later writer deletes it if it was abandoned.
"""

import os
import secrets
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from kvorum_proto.files.durability import full_sync, sync_directory
from kvorum_proto.files.user_files import private_opener

DESCRIPTORS = "/proc/self/fd"
ABANDONED_SECONDS = 60
"""The age from which an unlocked file counts as abandoned. A newer one may belong to a writer that
has not locked it yet.
"""


@contextmanager
def staged_file(
    file: Path, staging: Path, publish: Callable[[Path, Path], None]
) -> Iterator[BinaryIO]:
    """Open a temporary file with mode 0600 in the directory `staging`. If the block succeeds, sync
    the file and call `publish`, such as ``os.replace``, with its path and `file`.
    """
    part = staging / f".kvorum-{secrets.token_hex(8)}.part"
    try:
        _delete_abandoned(staging)
        unnamed = _open_unnamed(staging)
        with unnamed or open(part, "xb", opener=private_opener) as opened:
            with suppress(OSError):  # some file systems have no locks
                _lock(opened)
            yield opened
            opened.flush()
            full_sync(opened.fileno())
            if unnamed:
                # Without src_dir_fd, Python calls link(2), which does not follow the symlink.
                os.link(f"{DESCRIPTORS}/{opened.fileno()}", part, src_dir_fd=opened.fileno())
        publish(part, file)
        sync_directory(file.parent)
    finally:
        part.unlink(missing_ok=True)


def write_durably(file: Path, content: bytes) -> None:
    """Create or replace `file` with mode 0600, atomically and durably. Raise OSError."""
    with staged_file(file, file.parent, os.replace) as opened:
        opened.write(content)


def _open_unnamed(directory: Path) -> BinaryIO | None:
    if hasattr(os, "O_TMPFILE") and os.path.isdir(DESCRIPTORS):
        with suppress(OSError):
            return open(os.open(directory, os.O_TMPFILE | os.O_WRONLY, 0o600), "wb")
    return None


def _lock(file: BinaryIO) -> None:
    if sys.platform != "win32":  # Windows needs no lock, because it cannot delete an open file
        import fcntl

        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)


def _delete_abandoned(directory: Path) -> None:
    for part in directory.glob(".kvorum-*.part"):
        with suppress(OSError):  # in use, or owned by another user
            if part.is_file() and time.time() - part.stat().st_mtime > ABANDONED_SECONDS:
                with part.open("r+b") as opened:
                    _lock(opened)
                part.unlink()
