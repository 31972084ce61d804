"""Read passwords from a prompt or a file, never from arguments, which other users can see."""

import sys

import click

from kvorum_cli.settings import STANDARD_INPUT
from kvorum_proto.credentials.password_file import read_password_file, read_password_from

NEW_PASSWORD_FILE = "--new-password-file"


def read_new_password(user: str, file: str | None) -> str:
    return read_password(file, NEW_PASSWORD_FILE, f"New password of {user}", is_new=True)


def read_password(file: str | None, option: str, prompt: str, *, is_new: bool = False) -> str:
    """Read a password from `file` (``-`` for standard input), or prompt for it.

    A new password is prompted for twice. Raise UsageError on failure; `option` names the file
    option in the message.
    """
    if file is not None:
        return _in_file(file, option)
    if not sys.stdin.isatty():
        raise click.UsageError(f"cannot prompt for a password without a terminal: give {option}")
    try:
        return str(click.prompt(prompt, hide_input=True, confirmation_prompt=is_new, err=True))
    except UnicodeError:
        raise click.UsageError("the user name or the password is not valid UTF-8") from None


def _in_file(file: str, option: str) -> str:
    try:
        if file == STANDARD_INPUT:
            return read_password_from(sys.stdin.buffer, "standard input")
        return read_password_file(file)
    except ValueError as error:
        raise click.UsageError(f"{option}: {error}") from None
