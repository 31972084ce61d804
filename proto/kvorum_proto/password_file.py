"""Password files, as the client library and the command line read them."""

import os
from typing import BinaryIO

from kvorum_proto.user_files import decode_text, expand_home

FILE_BYTES_MAX = 64 * 1024


def read_password_file(path: str | os.PathLike[str]) -> str:
    """Return the password in a file. Raise ValueError with a message that names the file."""
    name = os.fspath(path)
    try:
        with open(expand_home(name, lambda _: None), "rb") as file:
            return read_password_from(file, name)
    except OSError as error:
        raise ValueError(f"cannot read {name}: {error.strerror or error}") from None


def read_password_from(file: BinaryIO, name: str) -> str:
    """Return the only line of `file`, ignoring trailing empty lines. Raise ValueError."""
    try:
        password = decode_text(file.read(FILE_BYTES_MAX)).rstrip("\r\n")
    except ValueError as error:
        raise ValueError(f"cannot read {name}: {error}") from None
    if not password or "\n" in password:
        found = "has several lines" if password else "is empty"
        raise ValueError(f"{name} {found}; it should hold only the password")
    return password
