"""A file of variables, which gives a client the endpoints and a certificate.

A shell loads it with ``.``, and a systemd unit with ``EnvironmentFile=``. systemd rejects
``export NAME=VALUE``, but ignores a line without ``=``, so the last line exports all names.
"""

from pathlib import Path

from kvorum_cli.certificates import Files
from kvorum_cli.input_files import open_input
from kvorum_cli.new_file import replace_file
from kvorum_proto.text.quoting import as_typed

SUFFIX = ".env"


def path_of(user: Files) -> Path:
    return user.directory / f"{user.stem}{SUFFIX}"


def tls_variables(user: Files) -> dict[str, str]:
    return {
        "KVORUM_TLS_CA": str(user.ca.absolute()),
        "KVORUM_TLS_CERTIFICATE": str(user.certificate.absolute()),
        "KVORUM_TLS_KEY": str(user.key.absolute()),
    }


def write(user: Files, endpoints: str) -> Path:
    """Write the file beside the certificate of `user`, and return its path."""
    variables = {"KVORUM_ENDPOINTS": endpoints, **tls_variables(user)}
    lines = [_assignment(name, value) for name, value in variables.items()]
    lines.append(f"export {' '.join(variables)}".encode())
    replace_file(path_of(user), b"\n".join(lines) + b"\n")
    return path_of(user)


def change_endpoints(path: Path, old: str, new: str) -> bool:
    """Replace the endpoints in the file, unless they were edited. Return whether it has changed."""
    before, after = (_assignment("KVORUM_ENDPOINTS", endpoints) for endpoints in (old, new))
    with open_input(path) as file:
        lines = file.read().splitlines()
    if before == after or before not in lines:
        return False
    replace_file(path, b"\n".join(after if line == before else line for line in lines) + b"\n")
    return True


def _assignment(name: str, value: str) -> bytes:
    return f"{name}={as_typed(value)}".encode()
