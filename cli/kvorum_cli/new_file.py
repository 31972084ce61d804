"""Write the output file of a command, which appears under its name only when it is complete."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from kvorum_cli.exits import Exit, Stop
from kvorum_cli.signals import exiting_on_termination
from kvorum_proto.files.durability import make_durably
from kvorum_proto.files.staged_file import staged_file, write_durably


@contextmanager
def new_file(file: Path, *, force: bool) -> Iterator[BinaryIO]:
    """Open a temporary file that only its owner can access. If the ``with`` block succeeds, sync
    the temporary file and rename it to `file`. Otherwise delete it, also on SIGTERM or SIGHUP.

    Raise Stop if `file` cannot be written, or if it exists and `force` is false.
    """
    with guarded_write(file, force=force), staged_file(file, file.parent, os.replace) as opened:
        yield opened


def replace_file(file: Path, content: bytes) -> None:
    """Create or replace a small file with mode 0600, and its directory. Raise Stop on failure."""
    try:
        make_durably(file.parent)
        write_durably(file, content)
    except OSError as error:
        raise _cannot_write(file, error) from None


@contextmanager
def guarded_write(file: Path, *, force: bool) -> Iterator[None]:
    """Apply the checks of `new_file` to a block that creates its own temporary file."""
    if file.exists() and not file.is_file():
        raise Stop(Exit.REFUSED, f"{file} is not a regular file; choose another path")
    if file.exists() and not force:
        raise Stop(
            Exit.REFUSED, f"{file} exists; use --force to replace it, or choose another path"
        )
    with exiting_on_termination():
        try:
            yield
        except OSError as error:
            raise _cannot_write(file, error) from None


def _cannot_write(file: Path, error: OSError) -> Stop:
    return Stop(Exit.INPUT_OUTPUT, f"cannot write {file}: {error.strerror or error}")
