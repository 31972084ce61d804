"""Keep new directories with keys or data out of git."""

import contextlib
from pathlib import Path

from kvorum_proto.files.durability import make_durably
from kvorum_proto.files.staged_file import write_durably

IGNORE_FILE = ".gitignore"
IGNORE_TEXT = b"# Created by kvorum.\n*\n"


def make_ignored(directory: Path, mode: int = 0o777) -> None:
    """Create `directory` if necessary, or raise OSError. If it is empty, make git ignore it.

    A directory with other files may be part of the user's project, so it is left unchanged.
    """
    make_durably(directory, mode)
    if not any(directory.iterdir()):
        with contextlib.suppress(OSError):  # the caller's own writes report the problem
            write_durably(directory / IGNORE_FILE, IGNORE_TEXT)


def is_unused(directory: Path) -> bool:
    """Return whether `directory` is empty, except for the file that `make_ignored` writes."""
    return all(
        path.name == IGNORE_FILE and path.is_file() and path.read_bytes() == IGNORE_TEXT
        for path in directory.iterdir()
    )


def remove_if_unused(directory: Path) -> None:
    with contextlib.suppress(OSError):
        if is_unused(directory):
            (directory / IGNORE_FILE).unlink(missing_ok=True)
            directory.rmdir()
