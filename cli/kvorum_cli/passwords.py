"""Passwords from people: typed where nobody sees them, or in a file, never in a command line, which
every user of a machine can read.
"""

from __future__ import annotations

import sys

import click

from kvorum_proto.password_file import read_password_file, read_password_from

STANDARD_INPUT = "-"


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
    try:
        if file == STANDARD_INPUT:
            return read_password_from(sys.stdin.buffer, "standard input")
        return read_password_file(file)
    except ValueError as error:
        raise click.UsageError(f"{option}: {error}") from None
