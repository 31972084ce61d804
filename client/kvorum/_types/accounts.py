"""The results that describe users, roles and permissions."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class User:
    """A user account, authenticated by a certificate or a password.

    Returned as part of `Accounts`; do not construct it directly.
    """

    name: str
    roles: tuple[str, ...] = ()
    has_password: bool = False


@dataclass(frozen=True, slots=True)
class Grant:
    """A permission for one key or for the range `[key, range_end)`.

    Part of `Role`; users do not construct it.

    Attributes:
        key: The key, or the first key of the range.
        range_end: The end of the range (exclusive), or empty for a single key. One zero byte means
            the end of the key space.
        read: Whether reading is allowed.
        write: Whether writing is allowed.
    """

    key: bytes
    range_end: bytes = b""
    read: bool = False
    write: bool = False


@dataclass(frozen=True, slots=True)
class Role:
    """A named set of permissions.

    Part of `Accounts`; users do not construct it.

    Attributes:
        name: The name of the role.
        grants: The permissions for keys.
        capabilities: Cluster-wide permissions: `"members"` (change members and limits, and run
            maintenance), `"backup"` (save backups and read every key), `"users"` (manage users and
            roles) and `"status"` (read status and metrics).
    """

    name: str
    grants: tuple[Grant, ...] = ()
    capabilities: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class RevokedCertificate:
    """A certificate that nodes reject.

    Part of `Accounts`; users do not construct it.

    Attributes:
        serial: The serial number in hexadecimal.
        name: A label; may be empty.
    """

    serial: str
    name: str = ""


@dataclass(frozen=True, slots=True)
class Accounts:
    """The users, roles and revoked certificates of a cluster.

    Returned by `AsyncClient.accounts`; users do not construct it.

    Attributes:
        enabled: Whether auth is enabled. If it is not, every client has full access.
        removed_names: The unused names of the last 1,000 removed users.
    """

    enabled: bool
    users: tuple[User, ...] = ()
    roles: tuple[Role, ...] = ()
    revoked_certificates: tuple[RevokedCertificate, ...] = ()
    removed_names: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Identity:
    """The user account that a client is authenticated as, with the permissions of all its roles.

    If auth is disabled, this describes the account that the client's credentials belong to.
    Returned by `AsyncClient.whoami`; do not construct it directly.

    Attributes:
        user: The name of the user; empty if the credentials identify no user.
        method: `"certificate"`, `"password"` or `"token"`; empty if there is no user. `"token"`
            means an emergency access token created with `kvorum-server token`.
    """

    auth_enabled: bool
    user: str = ""
    method: str = ""
    roles: tuple[str, ...] = ()
    capabilities: tuple[str, ...] = ()
    grants: tuple[Grant, ...] = ()
