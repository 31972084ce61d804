"""The ``.env`` files that ``kvorum import`` reads and ``kvorum scan --env`` prints."""

import io
import os
import re
from collections.abc import Iterable, Mapping
from pathlib import PurePath

from kvorum_cli.commands.json_stream import InputError
from kvorum_cli.exits import Exit, Stop
from kvorum_proto.runtime.extras import install_command

READERS = ("sh", "dotenv")

_SHELL_NAME = re.compile(rb"[A-Za-z_][A-Za-z0-9_]*")
_IMPORTED_NAME = re.compile(r"[\w.-]+")
"""Compose and python-dotenv accept more names than a shell."""
_QUOTED_VALUE = re.compile(r"""[^=]*=\s*(['"])((?:\\.|(?!\1)[^\\])*)""", re.DOTALL)
_PARTLY_QUOTED = re.compile(r"\$'|\$\"|\A[^']*'.*\$\{")
_DOLLAR = re.compile(
    r"""
    \\[^$]  # an escape, whose second character may be a backslash
    | \$\{ (?P<name>[A-Za-z_]\w*) (?: :- (?P<default>[^$}\\'"`]*) )? \}
    | (?P<different> \\\$ | \$ (?: [\w{(@*\#?$!-] | \\\n ) )
    """,
    re.ASCII | re.VERBOSE,
)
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
    >>> [has_env_name(file) for file in ("a/.env", ".env.local", "SHOP.ENV", "shop.properties")]
    [True, True, True, False]
    """
    name = PurePath(file).name.lower()
    return name.endswith(".env") or name.startswith(".env.")


def read_env(
    text: str, first_line: int, reader: str | None = None
) -> Iterable[tuple[int, bytes, bytes]]:
    r"""Return the line number, name and value of each variable, or raise InputError.

    Unless `reader` is "dotenv", single quotes are literal, and a ``$`` must mean the same in sh.

    >>> list(read_env('# ports\nexport A=1 # web\n\nB="${A}\n2"', 1))
    [(2, b'A', b'1'), (4, b'B', b'1\n2')]
    """
    try:
        # Unlike the documented `dotenv_values`, this reports the quotes and the unreadable lines.
        from dotenv.parser import parse_stream
    except ImportError:
        raise Stop(
            Exit.USAGE, f"a .env file requires python-dotenv: {install_command('dotenv')}"
        ) from None

    known = dict(os.environ)
    variables = {}
    for name, value, (source, start), is_unreadable in parse_stream(io.StringIO(text)):
        # The source of a statement starts with the blank lines before it.
        line = first_line + start - 1 + source.removesuffix(source.lstrip()).count("\n")
        if name is None and not is_unreadable:  # a comment
            continue
        if name is None or value is None or not _IMPORTED_NAME.fullmatch(name):
            raise InputError(line, _UNREADABLE)
        quoted = _QUOTED_VALUE.match(source)
        quote, written = quoted.groups() if quoted else ("", value)
        if reader is None and (problem := _disagreement(quote, written, known)):
            raise InputError(
                line,
                f"sh and python-dotenv read the value of {name} differently: {problem}; or add "
                "--env-reader dotenv to store what python-dotenv reads",
            )
        known[name] = value if quote == "'" and reader is None else _expanded(line, value, known)
        try:
            variables[name] = line, name.encode(), known[name].encode()
        except UnicodeEncodeError:
            raise InputError(line, "the value is not UTF-8; save the file as UTF-8") from None
    return variables.values()


def _disagreement(quote: str, written: str, known: Mapping[str, str]) -> str | None:
    """Return why the value `written` inside `quote` is ambiguous, and how to correct it."""
    if quote == "'":
        # 'scan --env-reader dotenv' writes both forms, so its output must not be read literally.
        if "\\\\" in written:
            return r"only sh keeps both backslashes of \\; use double quotes, and \\ for each one"
        if _LITERAL_REFERENCE in written:
            return f"only python-dotenv reads {_LITERAL_REFERENCE} as ${{; write ${{"
        return None
    if not quote and _PARTLY_QUOTED.search(written):
        return "only sh accepts quotes around a part of a value; quote the whole value"
    for found in _DOLLAR.finditer(written):
        if found["different"]:
            return "put a value with a literal $ in single quotes, and write a reference as ${NAME}"
        if found["default"] and known.get(found["name"]) == "":
            return f"{found['name']} is empty, so only sh uses its default; write the value itself"
    return None


def _expanded(line: int, value: str, known: Mapping[str, str]) -> str:
    from dotenv.variables import Variable, parse_variables

    parts = list(parse_variables(value))
    for part in parts:
        if isinstance(part, Variable) and part.default is None and part.name not in known:
            raise InputError(
                line,
                f"${{{part.name}}} is not defined; set it in an earlier line or in the "
                "environment, or use single quotes without --env-reader for a literal value",
            )
    return "".join(part.resolve(known) for part in parts)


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
