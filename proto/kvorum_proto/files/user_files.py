"""Handle the files that users name: decode text, expand paths, and copy pipes to temporary files.

Shells expand ``~`` only at the start of a word, not in ``--data=~/kv``, in files or in a service's
environment, so this module expands it.
"""

import io
import json
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

STANDARD_STREAM = Path("-")
"""The file argument that selects standard input or output."""


def decode_text(data: bytes) -> str:
    r"""Decode a file in UTF-8 or UTF-16 with any line endings, or raise ValueError.

    >>> decode_text("\ufefftick_ms = 10\r\n".encode()), decode_text("when".encode("utf-16"))
    ('tick_ms = 10\n', 'when')
    >>> decode_text(b"then\n put name M\xfcller")
    Traceback (most recent call last):
    ValueError: line 2 is not UTF-8; save the file as UTF-8
    """
    try:
        return io.TextIOWrapper(io.BytesIO(data), json.detect_encoding(data)).read()
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise ValueError(
            f"line {line} is not {error.encoding.upper()}; save the file as UTF-8"
        ) from None


def expand_home(path: str | Path) -> Path:
    """Expand a leading ``~``. The paths ``./~`` and ``./-`` name files in the working directory."""
    if str(path).startswith(("./-", "./~")):
        return Path(path).absolute()  # `Path` would drop the "./"
    return Path(os.path.expanduser(path))


def data_directory(text: str) -> Path:
    """Like `expand_home`, but raise ValueError if data exists below a directory named ``~``.

    Early releases created such directories, and a node must not start empty beside one.
    """
    literal, expanded = Path(text), expand_home(text)
    if literal.absolute() != expanded.absolute() and os.path.lexists(literal):
        raise ValueError(
            f"{text} means {expanded}, but {literal.absolute()} exists; move that directory to "
            f"{expanded}, or give its absolute path"
        )
    return expanded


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
