"""Open file arguments, where ``-`` is a standard stream."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from kvorum_cli.exits import Exit, Stop
from kvorum_cli.settings import STANDARD_INPUT
from kvorum_cli.views.output import write_note
from kvorum_proto.files.user_files import expand_home


def input_name(file: str | Path) -> str:
    return "standard input" if str(file) == STANDARD_INPUT else str(file)


def is_stream(file: str | Path, opened: BinaryIO) -> bool:
    """Return whether `file` is standard input or a pipe, which a failed command leaves empty."""
    return str(file) == STANDARD_INPUT or not opened.seekable()


def empty_stream(file: str | Path, remedy: str) -> Stop:
    return Stop(
        Exit.USAGE, f"{input_name(file)} is empty; check the preceding command, or {remedy}"
    )


def standard_output(alternative: str = "a file name") -> BinaryIO:
    """Return standard output for data that must not be discarded. Raise Stop if it is closed."""
    if sys.__stdout__ is None:  # `main.py` has replaced `sys.stdout` with the null device
        raise Stop(
            Exit.INPUT_OUTPUT, f"standard output is closed; redirect it, or give {alternative}"
        )
    return sys.stdout.buffer


@contextmanager
def open_input(file: str | Path) -> Iterator[BinaryIO]:
    """Open `file`, or raise Stop if it is not readable."""
    if str(file) == STANDARD_INPUT:
        if not sys.stdin.buffer.readable():
            raise Stop(Exit.INPUT_OUTPUT, "standard input is closed or not readable")
        if sys.stdin.isatty():
            write_note("reading from the terminal; end with Ctrl-D")
        yield sys.stdin.buffer
        return
    try:
        opened = expand_home(file).open("rb")
    except OSError as error:
        raise Stop(Exit.USAGE, f"cannot read {file}: {error.strerror}") from None
    with opened:
        yield opened
