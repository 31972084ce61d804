"""Show text from users in a terminal, or in a suggested shell command."""

import os
import shlex
from pathlib import Path

_ESCAPES = {"\n": "\\n", "\r": "\\r", "\t": "\\t"}


def printable(text: str) -> str:
    r"""Escape the characters that a terminal would interpret or hide. Backslashes are kept.

    >>> print(printable("C:\\Größe\x1b[2J\n"))
    C:\Größe\x1b[2J\n
    """
    if text.isprintable():
        return text
    return "".join(
        character if character.isprintable() else _ESCAPES.get(character) or hex_escaped(character)
        for character in text
    )


def hex_escaped(character: str) -> str:
    r"""Return the UTF-8 bytes of `character` as ``\xNN``.

    >>> print(hex_escaped("ö"), hex_escaped("\udcff"), hex_escaped("\ud800"))
    \xc3\xb6 \xff \xed\xa0\x80
    """
    # These surrogates stand for undecodable bytes. Others can come from JSON or from Windows.
    errors = "surrogateescape" if "\udc80" <= character <= "\udcff" else "surrogatepass"
    return "".join(f"\\x{byte:02x}" for byte in character.encode(errors=errors))


def as_typed(word: str | Path) -> str:
    r"""Quote `word` for a shell, on one line.

    >>> print(as_typed("n1"), as_typed("my data"), as_typed("new\nline"))
    n1 'my data' $'new\nline'
    """
    word = str(word)
    text = printable(os.fsencode(word).decode(errors="surrogateescape").replace("\\", "\\\\"))
    # The CLI collapses repeated spaces in an error message, so they are escaped too.
    if text == word and "  " not in word:
        return shlex.quote(word)
    return "$'" + text.replace("'", "\\'").replace("  ", r" \x20") + "'"
