"""The ``.env`` files that ``kvorum import`` reads and ``kvorum scan --env`` prints."""

from __future__ import annotations

import io
import re
from collections.abc import Iterator

from kvorum_cli.commands.json_stream import InputError

_SHELL_NAME = re.compile(rb"[A-Za-z_][A-Za-z0-9_]*")
_IMPORTED_NAME = re.compile(r"[\w.-]+")
"""Compose and python-dotenv accept more names than a shell."""
_DOUBLE_QUOTED = re.compile(r'[^=]*=\s*"')
_NOT_TEXT = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\udc80-\udcff]")
"""Control characters other than tab and line feed, and the bytes that are not UTF-8."""


def read_env(text: str, first_line: int, remedy: str) -> Iterator[tuple[int, bytes, bytes]]:
    r"""Yield the line number, name and value of each variable. Raise InputError with `remedy`.

    >>> list(read_env('# ports\nexport A=1 # web\n\nB="$A\n2"', 1, ""))
    [(2, b'A', b'1'), (4, b'B', b'$A\n2')]
    """
    from dotenv.parser import parse_stream

    for binding in parse_stream(io.StringIO(text)):
        # A binding starts with the blank lines that precede it.
        source = binding.original.string.lstrip()
        blank = binding.original.string.removesuffix(source)
        line = first_line - 1 + binding.original.line + blank.count("\n")
        if binding.key is None and not binding.error:  # a comment, or the end of the file
            continue
        name, value = binding.key, binding.value
        if name is None or value is None or not _IMPORTED_NAME.fullmatch(name):
            # The message omits the line, which may have a secret.
            raise InputError(line, f"expected NAME=VALUE; {remedy}")
        if _DOUBLE_QUOTED.match(source):
            value = next(parse_stream(io.StringIO(_without_shell_escapes(source)))).value or ""
        try:
            yield line, name.encode(), value.encode()
        except UnicodeEncodeError:
            raise InputError(line, "the value is not UTF-8; save the file as UTF-8") from None


def _without_shell_escapes(source: str) -> str:
    """Remove the backslashes that a shell needs before ``$`` and a backtick in double quotes, but
    that python-dotenv would keep.
    """
    return re.sub(r"\\(.)", lambda escape: escape[1] if escape[1] in "$`" else escape[0], source)


def env_line(name: bytes, value: bytes) -> str:
    r"""Return an assignment that ``sh`` and `read_env` read alike, or raise ValueError.

    >>> print(env_line(b"A", b"$1 each"), env_line(b"B", b"it's $1"))
    A='$1 each' B="it's \$1"
    """
    if not _SHELL_NAME.fullmatch(name):
        raise ValueError(
            "after the prefix, a key must have only letters, digits and '_', and must not start "
            "with a digit"
        )
    text = value.decode(errors="surrogateescape")
    if found := _NOT_TEXT.search(text):
        byte = found[0].encode(errors="surrogateescape")[0]
        raise ValueError(f"its value has the byte 0x{byte:02x}, which is not text in a .env file")
    # In single quotes, python-dotenv treats a backslash as an escape, but a shell does not.
    if "'" not in text and "\\" not in text:
        return f"{name.decode()}='{text}'"
    escaped = re.sub(r'[\\"$`]', r"\\\g<0>", text)
    return f'{name.decode()}="{escaped}"'
