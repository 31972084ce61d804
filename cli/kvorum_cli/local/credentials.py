"""TLS certificates of a local cluster: the CA, one per node and one for the current user.

They are stored in the cluster's directory, and issued automatically before the nodes start.
"""

import getpass
import re
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from pathlib import Path

from kvorum_cli.certificates import (
    Certificate,
    Files,
    make_ca,
    make_node,
    make_user,
    read_certificates,
)
from kvorum_cli.exits import Stop

DIRECTORY = "certificates"
ADMIN = "admin"
"""The user name if the login name is missing or invalid, or clashes with "ca" or a node."""
RENEWED_BEFORE = timedelta(days=30)


def files_of_node(cluster: Path, name: str) -> Files:
    return Files(cluster.absolute() / DIRECTORY, name)


def files_of_user(cluster: Path) -> Files:
    return Files(cluster.absolute() / DIRECTORY, user_name())


def user_name() -> str:
    try:
        name = getpass.getuser()
    except KeyError, OSError:  # in a container, the UID may have no user name
        return ADMIN
    return name if re.fullmatch(r"(?!(n\d+|ca)$)[A-Za-z_][\w.@-]{0,63}", name, re.ASCII) else ADMIN


def certify(cluster: Path, nodes: Iterable[str]) -> None:
    """Issue certificates for `nodes` and for the current user.

    A certificate is kept if it is from the current CA and does not expire soon. Raise Stop on
    failure.
    """
    user = files_of_user(cluster)
    directory = user.directory
    ca = _read(Files(directory, "ca"))
    if ca is None:
        ca = make_ca(directory, force=True).certificate
    for name in nodes:
        if not _is_usable(Files(directory, name), ca):
            make_node(directory, name, force=True)
    if not _is_usable(user, ca):
        make_user(directory, user.stem, force=True)


def _is_usable(files: Files, ca: Certificate) -> bool:
    found = _read(files)
    return found is not None and found.issuer == ca.name


def _read(files: Files) -> Certificate | None:
    """Return the certificate, or None if it is unreadable, lacks its key or is due for renewal."""
    if not files.key.exists() or not files.certificate.exists():
        return None
    try:
        found = Certificate.of(read_certificates(files.certificate)[0])
    except Stop:
        return None
    return found if found.ends > datetime.now(UTC) + RENEWED_BEFORE else None
