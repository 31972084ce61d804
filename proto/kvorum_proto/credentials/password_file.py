"""Password files, as the client library and the command line read them."""

import os
from typing import BinaryIO

from kvorum_proto.files.user_files import decode_text, expand_home

FILE_BYTES_MAX = 64 * 1024


def read_password_file(path: str | os.PathLike[str]) -> str:
    """Raise ValueError, naming the file, if it is unreadable, is empty or has several lines."""
    name = os.fspath(path)
    try:
        with open(expand_home(name), "rb") as file:
            return read_password_from(file, name)
    except OSError as error:
        shown = name if name.isprintable() else repr(name)
        raise ValueError(f"cannot read {shown}: {error.strerror or error}") from None


def read_password_from(file: BinaryIO, name: str) -> str:
    """Return the password in `file`, without trailing line breaks. Raise ValueError if the file
    cannot be decoded, is empty or has several lines.
    """
    try:
        password = decode_text(file.read(FILE_BYTES_MAX)).rstrip("\r\n")
    except ValueError as error:
        raise ValueError(f"cannot read {name}: {error}") from None
    if not password or "\n" in password:
        found = "has several lines" if password else "is empty"
        raise ValueError(
            f"cannot read a password: {name} {found}; the password must be given as exactly one "
            "non-empty line"
        )
    return password
