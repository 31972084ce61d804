"""Show text from users in a terminal, or in a suggested shell command."""

import os
import re
import shlex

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


def as_typed(word: str | os.PathLike[str]) -> str:
    r"""Quote `word` for any POSIX shell, on one line. Dash does not support ``$'...'``.

    >>> print(as_typed("n1"), as_typed("CORP\\dave"), as_typed("new\nline"))
    n1 'CORP\dave' "$(printf 'new\012line')"
    """
    text = os.fsencode(word).decode(errors="surrogateescape")
    if text.isprintable():
        quoted = shlex.quote(text)
    else:
        # A command substitution drops trailing newlines. The default IFS ends with a newline.
        body = text.rstrip("\n")
        newlines = "${IFS#??}" * (len(text) - len(body))
        pattern = "".join(map(_printf_escaped, body))
        if pattern.startswith("-"):  # printf would parse an option
            pattern = r"\055" + pattern[1:]
        quoted = f"\"$(printf '{pattern}'){newlines}\""
    # The CLI collapses repeated spaces in an error message, so empty quotes separate them.
    return re.sub("(?<= )(?= )", "''", quoted)


def _printf_escaped(character: str) -> str:
    # An interactive bash expands "!" in double quotes.
    if character.isprintable() and character not in "%\\'!":
        return character
    return "".join(f"\\{byte:03o}" for byte in character.encode(errors="surrogateescape"))
