"""Handle the files that users name: decode text, expand paths, and copy pipes to temporary files.

UTF-8 with a byte-order mark and UTF-16, both common on Windows, are detected from the first bytes.
A legacy code page cannot be detected, so the error names the line instead of guessing.

Shells expand ``~`` only at the start of a word, not in ``--data=~/kv``, in files or in a service's
environment. This module expands it in those cases.
"""

import codecs
import os
import re
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

STANDARD_STREAM = Path("-")
"""The file argument that selects standard input or output."""


def decode_text(data: bytes) -> str:
    r"""Decode a text file. Raise ValueError with the line number if the encoding is invalid.

    >>> decode_text("\ufefftick_ms = 10".encode()), decode_text("when".encode("utf-16"))
    ('tick_ms = 10', 'when')
    >>> decode_text(b"then\n put name M\xfcller")
    Traceback (most recent call last):
    ValueError: line 2 is not UTF-8; save the file as UTF-8
    """
    encoding = encoding_of(data)
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        name = encoding.upper().removesuffix("-SIG").removesuffix("-LE").removesuffix("-BE")
        raise ValueError(f"line {line} is not {name}; save the file as UTF-8") from None
    # A file without any line feed may end its lines with carriage returns.
    return text if "\n" in text else text.replace("\r", "\n")


def encoding_of(data: bytes) -> str:
    """Return the name of the codec for a text file, detected from its first two bytes."""
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return "utf-16"
    match [byte == 0 for byte in data[:2]]:  # a NUL byte here implies UTF-16
        case [False, True]:
            return "utf-16-le"
        case [True, False]:
            return "utf-16-be"
    return "utf-8-sig"


def expand_home(path: str | Path, warn: Callable[[str], object]) -> Path:
    """Return `path` with a leading ``~`` expanded to the home directory.

    Exception: if the unexpanded path exists, such as ``./~/data`` for ``~/data``, call `warn` and
    return `path` unexpanded. Older releases did not expand ``~``, so they may have stored data in a
    directory named ``~``.

    A path that starts with ``./~`` is never expanded.
    """
    literal = Path(path)
    if literal == STANDARD_STREAM and str(path) != "-":
        return literal.absolute()  # Path shortens "./-" to "-", which would select a stream
    if not re.match("~(/|$)", str(path)):
        return literal
    expanded = Path(os.path.expanduser(literal))
    if expanded == literal or not os.path.lexists(literal):
        return expanded
    warn(
        f"{literal} refers to {literal.absolute()}, because a directory named '~' exists; "
        f"move the data to {expanded} to use the home directory"
    )
    return literal


def private_opener(path: str, flags: int) -> int:
    """Open a file for ``open(opener=...)``; a new file gets mode 0600."""
    return os.open(path, flags, 0o600)


def scratch_near(path: Path) -> Path | None:
    """Return a directory for large temporary files, for which ``/tmp`` is often too small.

    The result is the nearest existing parent of `path`, or None if that parent is not writable.
    """
    directory = next((parent for parent in path.absolute().parents if parent.is_dir()), None)
    return directory if directory is not None and os.access(directory, os.W_OK) else None


@contextmanager
def seekable(file: BinaryIO, near: Path) -> Iterator[BinaryIO]:
    """Yield `file`, or an unnamed copy beside `near` if `file` is a pipe."""
    if file.seekable():
        yield file
        return
    with tempfile.TemporaryFile(dir=scratch_near(near)) as copy:
        shutil.copyfileobj(file, copy)
        copy.seek(0)
        yield copy
