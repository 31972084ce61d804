"""Passwords from people: typed where nobody sees them, or in a file, never in a command line, which
every user of a machine can read.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

import click

from kvorum_proto.user_files import decode_text, expand_home

STANDARD_INPUT = "-"
FILE_BYTES_MAX = 64 * 1024


def read_password(file: str | None, option: str, prompt: str, *, is_new: bool = False) -> str:
    """The password in a file, ``-`` for standard input, else what somebody types. A new one is
    asked for twice. Raises UsageError; ``option`` names the one for the file.
    """
    if file is not None:
        return _in_file(file, option)
    if not sys.stdin.isatty():
        raise click.UsageError(f"nobody is there to type a password: give {option}")
    try:
        return str(click.prompt(prompt, hide_input=True, confirmation_prompt=is_new, err=True))
    except UnicodeError:
        raise click.UsageError("the name or the password has bytes that are not UTF-8") from None


def _in_file(file: str, option: str) -> str:
    """One line, whatever ends it."""
    if file == STANDARD_INPUT:
        content = sys.stdin.buffer.read(FILE_BYTES_MAX)
    else:
        path = expand_home(file, lambda _: None)
        try:
            content = _beginning(path)
        except OSError as error:
            reason = error.strerror or error
            raise click.UsageError(f"{option}: cannot read {file}: {reason}") from None
    try:
        lines = decode_text(content).splitlines()
    except ValueError:
        raise click.UsageError(f"{option}: {file} is no text") from None
    if len(lines) != 1 or not lines[0]:
        found = "is empty" if not any(lines) else "has several lines"
        raise click.UsageError(f"{option}: {file} {found}; it should hold the password alone")
    return lines[0]


def _beginning(path: Path) -> bytes:
    with open(os.fspath(path), "rb") as file:
        return file.read(FILE_BYTES_MAX)
