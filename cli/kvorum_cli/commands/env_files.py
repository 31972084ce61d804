"""The ``.env`` files that ``kvorum import`` reads and ``kvorum scan --env`` prints."""

import io
import logging
import re
from collections.abc import Iterator
from pathlib import PurePath

from kvorum_cli.commands.json_stream import InputError
from kvorum_cli.exits import Exit, Stop
from kvorum_proto.runtime.extras import install_command

READERS = ("sh", "dotenv")

_SHELL_NAME = re.compile(rb"[A-Za-z_][A-Za-z0-9_]*")
_IMPORTED_NAME = re.compile(r"[\w.-]+")
"""Compose and python-dotenv accept more names than a shell."""
_LINE_START = re.compile(r"\s*(?:export\s+)?'?([^=#\s']*)")
_REFERENCE = re.compile(r"\$\{([^}:\n]*)\}")
"""A reference to a variable, without a default."""
_NOT_TEXT = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\udc80-\udcff]")
"""Control characters other than tab and line feed, and the bytes that are not UTF-8."""
_READ_DIFFERENTLY = re.compile(r"'|\$\{|\\\\|\\\Z")
"""Text that sh and python-dotenv read differently in single quotes."""
_LITERAL_REFERENCE = "${:-$}{"
"""python-dotenv has no escape for ``${``, but does not expand the default of a reference."""
_UNREADABLE = "expected NAME=VALUE; check the name and the quotes"
"""The message omits the line, which may have a secret."""


def has_env_name(file: str) -> bool:
    """
    >>> [has_env_name(file) for file in ("a/.env", ".env.local", "shop.env", "shop.properties")]
    [True, True, True, False]
    """
    name = PurePath(file).name
    return name.endswith(".env") or name.startswith(".env.")


def read_env(text: str, first_line: int) -> Iterator[tuple[int, bytes, bytes]]:
    r"""Yield the line number, name and value of each variable, or raise InputError.

    >>> list(read_env('# ports\nexport A=1 # web\n\nB="${A}\n2"', 1))
    [(2, b'A', b'1'), (4, b'B', b'1\n2')]
    """
    text = "\n" * (first_line - 1) + text
    values = _values(text)
    _reject_undefined(text)
    # python-dotenv does not report the lines, which only error messages need.
    starts = enumerate(map(_LINE_START.match, text.split("\n")), 1)
    lines = {start[1]: number for number, start in starts if start}
    for name, value in values.items():
        line = lines.get(name, first_line)
        if value is None or not _IMPORTED_NAME.fullmatch(name):
            raise InputError(line, _UNREADABLE)
        try:
            yield line, name.encode(), value.encode()
        except UnicodeEncodeError:
            raise InputError(line, "the value is not UTF-8; save the file as UTF-8") from None


def _values(text: str) -> dict[str, str | None]:
    try:
        from dotenv import dotenv_values
    except ImportError:
        raise Stop(
            Exit.USAGE, f"a .env file requires python-dotenv: {install_command('dotenv')}"
        ) from None

    def reject(record: logging.LogRecord) -> bool:
        line = int(re.sub(r"\D", "", record.getMessage()))
        # That line may be the first of the blank lines before the statement.
        rest = text.split("\n", line - 1)[-1]
        raise InputError(line + rest.removesuffix(rest.lstrip()).count("\n"), _UNREADABLE)

    # python-dotenv skips an unreadable line, and only logs its number.
    logger = logging.getLogger(dotenv_values.__module__)
    logger.addFilter(reject)
    try:
        return dotenv_values(stream=io.StringIO(text))
    finally:
        logger.removeFilter(reject)


def _reject_undefined(text: str) -> None:
    """python-dotenv replaces an undefined name with "". To find one, give each reference its own
    position as a default, and search the values for it.
    """
    marked = _REFERENCE.sub(lambda found: f"${{{found[1]}:-\0{found.start()}\0}}", text)
    for value in _values(marked).values():
        mark = re.search(r"\0(\d+)\0", value or "")
        if mark and (reference := _REFERENCE.match(text, int(mark[1]))):
            raise InputError(
                text.count("\n", 0, reference.start()) + 1,
                f"{reference[0]} is not defined; set it in an earlier line or in the environment, "
                f"or write {_LITERAL_REFERENCE} for a literal ${{",
            )


def env_line(name: bytes, value: bytes, reader: str | None = None) -> str:
    r"""Return an assignment for `reader`, or for all `READERS`. Raise ValueError if none exists.

    >>> print(env_line(b"A", b"$1"), env_line(b"B", b"it's", "sh"), env_line(b"C", b"'", "dotenv"))
    A='$1' B='it'\''s' C='\''
    """
    remedy = "change the key, or select others with --prefix or --match"
    if not _SHELL_NAME.fullmatch(name):
        raise ValueError(
            "after the prefix, a key must have only letters, digits and '_', and must not start "
            f"with a digit; {remedy}"
        )
    text = value.decode(errors="surrogateescape")
    if found := _NOT_TEXT.search(text):
        byte = found[0].encode(errors="surrogateescape")[0]
        raise ValueError(f"its value has the byte 0x{byte:02x}, which is not text; {remedy}")
    if reader == "sh":
        text = text.replace("'", r"'\''")
    elif reader == "dotenv":
        text = re.sub(r"[\\']", r"\\\g<0>", text).replace("${", _LITERAL_REFERENCE)
    elif found := _READ_DIFFERENTLY.search(text):
        raise ValueError(
            f"sh and python-dotenv need different quoting for the {found[0]} in its value; add "
            "--env-reader sh or --env-reader dotenv"
        )
    return f"{name.decode()}='{text}'"
