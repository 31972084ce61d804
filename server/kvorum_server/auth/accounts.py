"""The tables of users and roles, and the commands that change them.

The tables are part of the catalog (``placement/catalog.py``). ``permissions.py`` computes what a
set of roles permits.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Self

from kvorum_proto.backup_pb2 import BackupUsers
from kvorum_proto.command_pb2 import (
    AddUser,
    AuthState,
    ChangeRole,
    Grant,
    PasswordHash,
    RemoveUser,
    RevokeCertificate,
    RevokedCertificate,
    Role,
    SetPassword,
    Submission,
    User,
)
from kvorum_proto.net.certificate_names import parse_serial
from kvorum_server.state_machine import CatalogRejection
from kvorum_server.types import TO_THE_END

CAPABILITIES = ("members", "backup", "users", "status")

USERS_MAX = 10_000
REMOVED_USERS_MAX = 1000
"""The number of removed users whose names are kept, to name the authors of past changes and to
detect the reuse of a name.
"""
ROLES_MAX = 1000
GRANTS_MAX = 1000
"""Maximum number of grants per role."""
NAME_BYTES_MAX = 64
RENEWED_TOKENS_MAX = 100_000
"""The maximum size of ``AccountTable.token_ends``. Further tokens are not renewed."""
REVOKED_MAX = 10_000
REVOKED_NAME_BYTES_MAX = 256

COST_MIN, COST_MAX = 1 << 14, 1 << 17
"""Bounds of the scrypt cost: a lower cost is easy to brute-force, a higher one stalls logins."""
MEMORY_MAX = 1 << 27
"""Maximum memory for one password check, in bytes."""


@dataclass(slots=True)
class AccountTable:
    """Users, roles and auth state. A command that raises CatalogRejection changes nothing.

    The protobuf messages are replaced, never mutated, so callers may keep references to them.
    """

    users: dict[str, User] = field(default_factory=dict)
    roles: dict[str, Role] = field(default_factory=dict)
    state: AuthState = field(default_factory=AuthState)
    revoked_certificates: dict[str, RevokedCertificate] = field(default_factory=dict)
    """Keyed by serial number. These certificates are rejected even if auth is disabled."""
    token_ends: dict[bytes, int] = field(default_factory=dict)
    """The expiry times of renewed tokens, keyed by the signed part of the token. Unlike the other
    fields, this dictionary is changed in place.
    """
    retired_keys: tuple[bytes, ...] = field(default=(), compare=False)
    """The signing keys that the removal of a member has replaced. Their tokens open no connection,
    but an open connection gets a new token for one. They are not stored.
    """

    @classmethod
    def from_backup(cls, saved: BackupUsers) -> Self:
        return cls(
            {user.name: user for user in saved.users},
            {role.name: role for role in saved.roles},
            AuthState(
                enabled=saved.enabled,
                last_number=saved.last_number,
                kept_owners=saved.kept_owners,
                removed_users=[User(name=name) for name in saved.removed_names],
            ),
            {revoked.serial: revoked for revoked in saved.revoked_certificates},
        )

    def to_backup(self, cluster_id: bytes) -> BackupUsers | None:
        if not (self.users or self.roles or self.revoked_certificates or self.removed_names):
            return None
        return BackupUsers(
            enabled=self.enabled,
            users=self.users.values(),
            roles=self.roles.values(),
            last_number=self.state.last_number,
            kept_owners=self.state.kept_owners,
            revoked_certificates=self.revoked_certificates.values(),
            removed_names=self.removed_names,
            cluster_id=cluster_id,
            version=self.version,
        )

    def forget_tokens(self) -> None:
        """Invalidate all login tokens by deleting their signing key."""
        self.state = _changed(self.state, token_key=b"")
        self.retired_keys = ()

    @property
    def enabled(self) -> bool:
        return self.state.enabled

    @property
    def version(self) -> int:
        """The index of the log entry that last changed the users, roles or auth state."""
        return self.state.version

    @property
    def administrators(self) -> int:
        """The number of users that may manage users and roles (the ``users`` capability)."""
        return len(_administrators(self.users.values(), self.roles))

    @property
    def removed_names(self) -> list[str]:
        """The names of the latest removed users, except those that are in use again."""
        names = dict.fromkeys(user.name for user in self.state.removed_users)
        return [name for name in names if name not in self.users]

    def roles_of(self, user: User) -> list[Role]:
        return [self.roles[name] for name in user.roles]

    def name_of(self, number: int) -> str | None:
        return next((user.name for user in self.users.values() if user.number == number), None)

    def author_name(self, number: int) -> str:
        """Return the name of a current or removed user. If it is unknown, return ``#NUMBER``."""
        removed = (user.name for user in self.state.removed_users if user.number == number)
        return self.name_of(number) or next(removed, f"#{number}")

    # --- Commands ---

    def change(self, submission: Submission, index: int) -> None:
        """Apply an account command from the log entry at `index`."""
        match submission.WhichOneof("command"):
            case "add_user":
                self._add_user(submission.add_user, index)
            case "set_password":
                self._set_password(submission.set_password, index)
            case "remove_user":
                self._remove_user(submission.remove_user)
            case "add_role":
                self._add_role(submission.add_role.name)
            case "remove_role":
                self._remove_role(submission.remove_role.name)
            case "change_role":
                self._change_role(submission.change_role)
            case "set_auth":
                self._set_enabled(submission.set_auth.enabled)
            case "revoke_certificate":
                self._revoke_certificate(submission.revoke_certificate)
            case "rotate_token_key":
                self.forget_tokens()
            case "set_token_key":
                if self.state.token_key:
                    self.retired_keys += (self.state.token_key,)
                self.state = _changed(self.state, token_key=submission.set_token_key.key)
            case arm:
                raise AssertionError(f"{arm} is not an account command")
        self.state = _changed(self.state, version=index)

    def _add_user(self, command: AddUser, index: int) -> None:
        known = self.users.get(command.name)
        if known is not None:
            if known.password == command.password and set(known.roles) == set(command.roles):
                return  # the command is a retry
            raise CatalogRejection(f"user {command.name!r} already exists")
        check_name("user", command.name)
        if len(self.users) >= USERS_MAX:
            raise CatalogRejection(f"there are {USERS_MAX} users already; remove one first")
        for role in command.roles:
            self._role(role)  # raises if the role does not exist
        user = User(
            name=command.name,
            number=self.state.last_number + 1,
            roles=sorted(set(command.roles)),
            password_version=index,
        )
        if command.HasField("password"):
            _check_password_user(command.name)
            check_password(command.password)
            user.password.CopyFrom(command.password)
        self.state = _changed(self.state, last_number=user.number)
        self.users = {**self.users, user.name: user}

    def _remove_user(self, command: RemoveUser) -> None:
        users = dict(self.users)
        removed = users.pop(command.name, None)
        self._replace(users, self.roles)
        if removed is None:
            return
        self.state = _copy(self.state)
        if command.keep_leases:
            self.state.kept_owners.append(removed.number)
        self.state.removed_users.add(name=removed.name, number=removed.number)
        if len(self.state.removed_users) > REMOVED_USERS_MAX:
            del self.state.removed_users[0]

    def _set_password(self, command: SetPassword, index: int) -> None:
        user = _copy(self._user(command.name))
        user.ClearField("password")
        if command.HasField("password"):
            _check_password_user(command.name)
            check_password(command.password)
            user.password.CopyFrom(command.password)
        # The version must change, so that old tokens become invalid. The index alone does not
        # guarantee that: a restored cluster keeps the versions, but its log indexes start again.
        user.password_version = max(index, user.password_version + 1)
        self.users = {**self.users, user.name: user}

    def _add_role(self, name: str) -> None:
        if name in self.roles:
            return  # the command may be a retry
        check_name("role", name)
        if len(self.roles) >= ROLES_MAX:
            raise CatalogRejection(f"there are {ROLES_MAX} roles already; remove one first")
        self.roles = {**self.roles, name: Role(name=name)}

    def _remove_role(self, name: str) -> None:
        roles = {other: role for other, role in self.roles.items() if other != name}
        users = {user_name: _without(user, name) for user_name, user in self.users.items()}
        self._replace(users, roles)

    def _change_role(self, command: ChangeRole) -> None:
        role = _copy(self._role(command.name))
        for capability in command.capabilities_granted:
            if capability not in CAPABILITIES:
                choices = ", ".join(CAPABILITIES)
                raise CatalogRejection(f"{capability!r} is not a capability; use one of {choices}")
        capabilities = {*role.capabilities, *command.capabilities_granted}
        role.capabilities[:] = sorted(capabilities - {*command.capabilities_revoked})
        grants = _merge_grants(role.grants, command.granted, command.revoked)
        if len(grants) > GRANTS_MAX:
            raise CatalogRejection(
                f"a role has at most {GRANTS_MAX} grants; grant a prefix instead"
            )
        del role.grants[:]
        role.grants.extend(grants)
        users = dict(self.users)
        for name in command.users_added:
            user = _copy(self._user(name))
            user.roles[:] = sorted({*user.roles, role.name})
            users[name] = user
        for name in command.users_removed:
            users[name] = _without(users.get(name) or self._user(name), role.name)
        self._replace(users, {**self.roles, role.name: role})

    def _set_enabled(self, enabled: bool) -> None:
        if enabled and not _administrators(self.users.values(), self.roles):
            raise CatalogRejection(
                "auth cannot be enabled because no user could manage users: give a user a role "
                "with the capability 'users' first"
            )
        self.state = _changed(self.state, enabled=enabled)
        if not enabled:
            self.forget_tokens()  # old tokens must stay invalid if auth is enabled again

    def _revoke_certificate(self, command: RevokeCertificate) -> None:
        try:
            serial = parse_serial(command.serial)
        except ValueError as error:
            raise CatalogRejection(str(error)) from None
        revoked = dict(self.revoked_certificates)
        if command.undo:
            revoked.pop(serial, None)
        elif serial not in revoked:
            if len(command.name.encode()) > REVOKED_NAME_BYTES_MAX:
                raise CatalogRejection(
                    "the name of a revoked certificate must have at most "
                    f"{REVOKED_NAME_BYTES_MAX} bytes"
                )
            if len(revoked) >= REVOKED_MAX:
                raise CatalogRejection(
                    f"{REVOKED_MAX} certificates are revoked already; remove expired ones with "
                    "'kvorum cert revoke --undo'"
                )
            revoked[serial] = RevokedCertificate(serial=serial, name=command.name)
        self.revoked_certificates = revoked

    def _replace(self, users: dict[str, User], roles: dict[str, Role]) -> None:
        if self.enabled and not _administrators(users.values(), roles):
            raise CatalogRejection(
                "this change would leave no user who can manage users; give another user a role "
                "with the capability 'users' first"
            )
        self.users, self.roles = users, roles

    def _user(self, name: str) -> User:
        if name not in self.users:
            raise CatalogRejection(f"no user is named {name!r}")
        return self.users[name]

    def _role(self, name: str) -> Role:
        if name not in self.roles:
            raise CatalogRejection(f"no role is named {name!r}; create it with 'kvorum role add'")
        return self.roles[name]

    def check_invariants(self) -> None:
        numbers = [user.number for user in self.users.values()]
        assert len(set(numbers)) == len(numbers), "user numbers must be unique"
        assert max(numbers, default=0) <= self.state.last_number, "user numbers are never reused"
        for user in self.users.values():
            assert set(user.roles) <= set(self.roles), "a user has a role that does not exist"
        assert not self.enabled or _administrators(self.users.values(), self.roles), (
            "auth is enabled without an administrator"
        )


def initial_accounts(administrator: str) -> BackupUsers:
    """Return the accounts that ``kvorum auth enable --admin`` would create in a new cluster."""
    everything = Grant(key=b"\x01", range_end=TO_THE_END, read=True, write=True)
    role = Role(name="admin", grants=[everything], capabilities=sorted(CAPABILITIES))
    user = User(name=administrator, number=1, roles=[role.name], password_version=1)
    return BackupUsers(enabled=True, users=[user], roles=[role], last_number=user.number)


def check_name(kind: str, name: str) -> None:
    """Raise CatalogRejection unless a user or role name is safe in a certificate, an HTTP header
    and a log line.

    >>> check_name("user", "system:ann@example.org")
    """
    fits = 0 < len(name.encode()) <= NAME_BYTES_MAX
    if not fits or not name.isprintable() or name.strip() != name:
        raise CatalogRejection(
            f"{name!r} is not a valid {kind} name: use 1 to {NAME_BYTES_MAX} bytes of printable "
            "characters, without leading or trailing spaces"
        )


def _check_password_user(name: str) -> None:
    if ":" in name:
        raise CatalogRejection(
            f"the user {name!r} cannot have a password, because HTTP's Basic authentication ends "
            "a name at its first colon; use a certificate, or a name without colons"
        )


def check_password(password: PasswordHash) -> None:
    """Raise CatalogRejection if the scrypt parameters of a password hash are too weak or too
    expensive.
    """
    cost = password.cost
    memory = 128 * cost * password.block_size  # RFC 7914
    is_power_of_two = cost & (cost - 1) == 0
    if not is_power_of_two or not COST_MIN <= cost <= COST_MAX or not 0 < memory <= MEMORY_MAX:
        raise CatalogRejection(
            f"the scrypt cost of a password hash must be a power of two from {COST_MIN} to "
            f"{COST_MAX}, and the hash must need 1 to {MEMORY_MAX} bytes of memory"
        )
    if password.parallelism != 1 or len(password.salt) < 16 or len(password.hash) != 32:
        raise CatalogRejection(
            "a password hash must have 32 bytes, a salt of at least 16 bytes and an scrypt "
            "parallelism of 1"
        )


def _merge_grants(
    present: Iterable[Grant], granted: Iterable[Grant], revoked: Iterable[Grant]
) -> list[Grant]:
    """Return the `present` grants after the changes, with one per key range, sorted by key."""
    found = {(grant.key, grant.range_end): (grant.read, grant.write) for grant in present}
    for grant in granted:
        if not grant.read and not grant.write:
            raise CatalogRejection("a grant must allow read, write or both")
        if not grant.key and not grant.range_end:
            raise CatalogRejection("a grant must specify a key or a range")
        if grant.range_end not in (b"", TO_THE_END) and grant.range_end <= grant.key:
            raise CatalogRejection("the range_end of a grant must be greater than its key")
        read, write = found.get((grant.key, grant.range_end), (False, False))
        found[grant.key, grant.range_end] = read or grant.read, write or grant.write
    for grant in revoked:
        read, write = found.get((grant.key, grant.range_end), (False, False))
        found[grant.key, grant.range_end] = read and not grant.read, write and not grant.write
    return [
        Grant(key=key, range_end=range_end, read=read, write=write)
        for (key, range_end), (read, write) in sorted(found.items())
        if read or write
    ]


def _administrators(users: Iterable[User], roles: dict[str, Role]) -> list[User]:
    admin_roles = {role.name for role in roles.values() if "users" in role.capabilities}
    return [user for user in users if admin_roles.intersection(user.roles)]


def _without(user: User, role: str) -> User:
    if role not in user.roles:
        return user
    user = _copy(user)
    user.roles[:] = [name for name in user.roles if name != role]
    return user


def _copy[M: (User, Role, AuthState)](message: M) -> M:
    copy = type(message)()
    copy.CopyFrom(message)
    return copy


def _changed(state: AuthState, **fields: int | bytes) -> AuthState:
    state = _copy(state)
    for name, value in fields.items():
        setattr(state, name, value)
    return state
