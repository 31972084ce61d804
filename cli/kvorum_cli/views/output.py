"""Format keys and values, which are bytes, as text or JSON.

Listings always escape invalid UTF-8, control characters and backslashes. ``kvorum txn`` accepts the
same escapes in quoted strings. For a single value, see `write_value`. Characters that the encoding
of standard output lacks are escaped too; see `escape_unencodable_output`.
"""

import base64
import codecs
import io
import json
import os
import sys
from datetime import timedelta
from typing import TYPE_CHECKING, BinaryIO, TextIO

from kvorum_proto.text.quoting import hex_escaped, printable

if TYPE_CHECKING:
    from kvorum import Item

SHOWN_BYTES_MAX = 1024
ERROR_HANDLER = "kvorum-escape"


def is_text(value: bytes) -> bool:
    r"""Return whether `value` is UTF-8 without control characters other than whitespace.

    >>> is_text("Größe\n".encode()), is_text(b"\xff"), is_text(b"\x1b[2J")
    (True, False, False)
    """
    try:
        text = value.decode()
    except UnicodeDecodeError:
        return False
    return all(character.isprintable() or character in "\n\r\t" for character in text)


def escape(value: bytes) -> str:
    r"""Escape `value` losslessly to one line, using ``\n``, ``\t``, ``\r``, ``\\`` and ``\xNN``.

    >>> print(escape(b"a\nb\\\x00\xff"), escape("Größe".encode()))
    a\nb\\\x00\xff Größe
    """
    return printable(value.decode(errors="surrogateescape").replace("\\", "\\\\"))


def as_variable(name: bytes) -> str:
    """Decode `name` for an environment variable, which cannot contain a NUL."""
    return escape(name) if b"\x00" in name else os.fsdecode(name)


def name_of(word: str) -> str | bytes:
    r"""Return `word` as str if it is UTF-8, which reads better in errors, and else as bytes.

    >>> name_of("nightly"), name_of("\udcff")
    ('nightly', b'\xff')
    """
    typed = os.fsencode(word)
    try:
        return typed.decode()
    except UnicodeDecodeError:
        return typed


def escape_unencodable_output() -> None:
    r"""Make standard output write a character that it cannot encode as UTF-8 bytes in ``\xNN``.

    Windows, for example, uses a code page such as cp1252 for redirected output.
    """
    codecs.register_error(ERROR_HANDLER, _replace_unencodable)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors=ERROR_HANDLER)


def _replace_unencodable(error: UnicodeError) -> tuple[str | bytes, int]:
    assert isinstance(error, UnicodeEncodeError)
    character = error.object[error.start]
    encoded = character.encode(errors="surrogateescape")
    # A single byte is an undecodable byte of an argument, such as a path. It is written unchanged.
    return encoded if len(encoded) == 1 else hex_escaped(character), error.start + 1


def json_field(name: str, value: bytes) -> dict[str, str]:
    r"""Return `{name: value}`, with base64 and an encoding field if `value` is not UTF-8.

    >>> json_field("value", b"hello"), json_field("value", b"\xff")
    ({'value': 'hello'}, {'value': '/w==', 'value_encoding': 'base64'})
    """
    try:
        return {name: value.decode()}
    except UnicodeDecodeError:
        return {name: base64.b64encode(value).decode(), f"{name}_encoding": "base64"}


def json_item(item: Item, *, keys_only: bool = False) -> dict[str, object]:
    return {
        **json_field("key", item.key),
        **({} if keys_only else json_field("value", item.value)),
        "create_revision": item.create_revision,
        "mod_revision": item.mod_revision,
        "version": item.version,
        "lease": item.lease,
    }


def age_text(seconds: float | None, is_older: bool) -> str:
    """Format an age. `is_older` marks it as a lower bound.

    >>> age_text(61.5, False), age_text(3600, True), age_text(None, False)
    ('0:01:01', '>1:00:00', '-')
    """
    if seconds is None:
        return "-"
    return f"{'>' if is_older else ''}{timedelta(seconds=int(seconds))}"


def counted(count: int, noun: str) -> str:
    """Format `count` with the singular or plural of `noun`.

    >>> counted(1, "job"), counted(2, "job")
    ('1 job', '2 jobs')
    """
    return f"1 {noun}" if count == 1 else f"{count} {noun}s"


def key_count(count: int) -> str:
    return counted(count, "key")


def json_text(value: object) -> str:
    """Format `value` for standard output. JSON must be UTF-8, so other encodings get only ASCII."""
    is_utf8 = codecs.lookup(sys.stdout.encoding or "utf-8").name == "utf-8"
    return json.dumps(value, ensure_ascii=not is_utf8)


def write_json(value: object) -> None:
    write_line(json_text(value))


def write_line(line: str) -> None:
    sys.stdout.write(line + "\n")


def write_all(file: BinaryIO, data: bytes) -> None:
    """Write all of `data`. With PYTHONUNBUFFERED, a write to standard output can be partial."""
    written = 0
    while written < len(data):
        written += file.write(data[written:])


def write_note(line: str) -> None:
    write_stderr(f"kvorum: {printable(line)}\n")


def write_stderr(text: str) -> None:
    """Write to standard error, ignoring failures so that they do not change the exit code."""
    try:
        sys.stderr.write(text)
        sys.stderr.flush()
    except OSError:
        discard(sys.stderr)


def discard(stream: TextIO) -> None:
    """Redirect `stream` to the null device, so that the flush at exit cannot fail."""
    devnull_fd = os.open(os.devnull, os.O_WRONLY)
    os.dup2(devnull_fd, stream.fileno())
    os.close(devnull_fd)


def write_value(value: bytes, *, raw: bool) -> None:
    """Write a value to standard output, adding a newline to text unless `raw` is set.

    On a terminal, a binary value is escaped unless `raw` is set.
    """
    if not raw and sys.stdout.isatty() and not is_text(value):
        write_line(escape(value[:SHOWN_BYTES_MAX]))
        part = f"the first {SHOWN_BYTES_MAX} of " if len(value) > SHOWN_BYTES_MAX else ""
        write_note(
            f"the value is binary: {part}{len(value)} bytes, escaped; --raw writes it as it is"
        )
        return
    sys.stdout.flush()
    write_all(sys.stdout.buffer, value)
    if not raw and is_text(value):
        sys.stdout.buffer.write(b"\n")
