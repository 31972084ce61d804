"""Text files and paths as people write them, for the command line and for nodes.

Editors and shells on Windows put a byte-order mark before UTF-8, and PowerShell writes UTF-16. Both
can be told from the first bytes and are read. A legacy code page cannot: which letters its bytes
mean is known only to who saved the file, so the line is named and nothing is guessed.

``~`` is replaced by a shell only where a word begins with it: not in ``--data=~/kv``, in a file, or
in the environment of a service. There it is replaced here.
"""

import codecs
import os
import re
from collections.abc import Callable
from pathlib import Path


def decode_text(data: bytes) -> str:
    r"""The text of a file. Raises ValueError with a clause that names the line.

    >>> decode_text("\ufefftick_ms = 10".encode()), decode_text("when".encode("utf-16"))
    ('tick_ms = 10', 'when')
    >>> decode_text(b"then\n put name M\xfcller")
    Traceback (most recent call last):
    ValueError: line 2 is not UTF-8; save the file as UTF-8
    """
    encoding = _encoding_of(data)
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        name = encoding.upper()[: len("UTF-16")].rstrip("-")
        raise ValueError(f"line {line} is not {name}; save the file as UTF-8") from None
    return text if "\n" in text else text.replace("\r", "\n")


def _encoding_of(data: bytes) -> str:
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return "utf-16"
    match [byte == 0 for byte in data[:2]]:  # no text of ours begins with a zero or has one there
        case [False, True]:
            return "utf-16-le"
        case [True, False]:
            return "utf-16-be"
    return "utf-8-sig"


def expand_home(path: str | Path, warn: Callable[[str], object]) -> Path:
    """The path that somebody means who writes ``~/...``, whether or not a shell has seen it.

    If there is a folder called ``~`` with that path in it, it stays what is meant: whoever has data
    there must not find an empty directory after an upgrade. Then ``warn`` gets a line about it.
    ``./~`` is that folder in any case.
    """
    literal = Path(path)
    if not re.match("~(/|$)", str(path)):
        return literal
    meant = Path(os.path.expanduser(literal))
    if meant == literal or not os.path.lexists(literal):
        return meant
    warn(
        f"{literal} is {literal.absolute()}, because that exists; move it to {meant}, where "
        "~ leads without it"
    )
    return literal


def private_opener(path: str, flags: int) -> int:
    """Open a file for ``open(opener=...)``; a new file gets mode 0600."""
    return os.open(path, flags, 0o600)
