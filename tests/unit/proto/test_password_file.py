"""The command line and the client library read a password file in the same way."""

from pathlib import Path

import click
import pytest

from kvorum import InvalidRequest
from kvorum._io.login import login_of
from kvorum_cli.passwords import read_password
from kvorum_proto.credentials.password_file import read_password_file


@pytest.mark.parametrize("ending", ["", "\n", "\r\n", "\n\n", "\r\n\r\n"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_password_file_line_endings_are_ignored(tmp_path: Path, ending: str, encoding: str) -> None:
    file, password = tmp_path / "password", " a\u2028b "
    file.write_bytes((password + ending).encode(encoding))
    login = login_of("ann", None, None, {"KVORUM_PASSWORD_FILE": str(file)})
    assert login is not None
    assert login.password == read_password(str(file), "--password-file", "") == password
    assert read_password_file(file) == password


@pytest.mark.parametrize(
    ("content", "reason"),
    [(b"", "is empty"), (b"\n", "is empty"), (b"a\nb\n", "several lines"), (b"a\xff", "not UTF-8")],
)
def test_invalid_password_file_is_rejected(tmp_path: Path, content: bytes, reason: str) -> None:
    file = tmp_path / "password"
    file.write_bytes(content)
    with pytest.raises(click.UsageError, match=reason):
        read_password(str(file), "--password-file", "")
    with pytest.raises(InvalidRequest, match=reason):
        login_of("ann", None, None, {}, file)
