"""Write a file that appears under its name only when it is complete."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from kvorum_cli.exits import Exit, Stop
from kvorum_cli.signals import exiting_on_termination
from kvorum_proto.durability import full_sync
from kvorum_proto.user_files import private_opener


@contextmanager
def new_file(file: Path, *, force: bool) -> Iterator[BinaryIO]:
    """Open a temporary file that only its owner can access. If the ``with`` block succeeds, sync
    the temporary file and rename it to `file`. Otherwise delete it, also on SIGTERM or SIGHUP.

    Raise Stop if `file` cannot be written, or if it exists and `force` is false.
    """
    if file.exists() and not file.is_file():
        raise Stop(Exit.REFUSED, f"{file} is not a regular file; choose another path")
    if file.exists() and not force:
        raise Stop(
            Exit.REFUSED, f"{file} exists; use --force to replace it, or choose another path"
        )
    part = file.with_name(f".{file.name}.{os.getpid()}.part")
    with exiting_on_termination():
        try:
            with open(part, "xb", opener=private_opener) as opened:
                yield opened
                opened.flush()
                full_sync(opened.fileno())
            part.replace(file)
            _sync_directory(file.parent)
        except OSError as error:
            raise Stop(
                Exit.INPUT_OUTPUT, f"cannot write {file}: {error.strerror or error}"
            ) from None
        finally:
            part.unlink(missing_ok=True)


def _sync_directory(path: Path) -> None:
    if os.name == "nt":  # Windows cannot open a directory
        return
    descriptor = os.open(path, os.O_RDONLY)
    try:
        full_sync(descriptor)
    finally:
        os.close(descriptor)
