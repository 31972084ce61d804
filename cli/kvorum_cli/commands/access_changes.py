"""Express the difference between two states of users, roles and revocations as commands. No I/O."""

import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from kvorum_cli.internals import FIRST_KEY, TO_THE_END, prefix_end
from kvorum_proto.backup_pb2 import BackupUsers
from kvorum_proto.command_pb2 import Role, User
from kvorum_proto.text.quoting import as_typed


@dataclass(frozen=True, slots=True)
class AccessChanges:
    """Shell commands, to be run in the order `withdrawn`, `granted`, `withdrawn_last`.

    Those that grant access are separate, because they may repeat what an intruder did.
    """

    withdrawn: list[str] = field(default_factory=list)
    granted: list[str] = field(default_factory=list)
    withdrawn_last: list[str] = field(default_factory=list)
    """The commands that could lock out the operator, or that need a later administrator."""
    administrators: list[str] = field(default_factory=list)
    """The later administrators, each of which can run all of `withdrawn_last`."""

    def withdraw(self, command: str, *, is_last: bool) -> None:
        (self.withdrawn_last if is_last else self.withdrawn).append(command)


@dataclass(frozen=True, slots=True)
class _Administration:
    """The roles with the capability ``users``, and their users. Empty if auth is disabled."""

    roles: frozenset[str] = frozenset()
    users: frozenset[str] = frozenset()


def _administration(state: BackupUsers) -> _Administration:
    if not state.enabled:
        return _Administration()
    roles = frozenset(role.name for role in state.roles if "users" in role.capabilities)
    users = frozenset(user.name for user in state.users if roles.intersection(user.roles))
    return _Administration(roles, users)


def access_changes(old: BackupUsers, new: BackupUsers, *, without_users: bool) -> AccessChanges:
    """Return the commands that turn `old` into `new`. `without_users` selects only revocations."""
    changes = AccessChanges()
    admins = _Administration() if without_users else _administration(old)
    for name, command in _revocations(new, old):
        changes.withdraw(command, is_last=name in admins.users)
    if not without_users:
        _compare_roles(old, new, admins, changes)
        _compare_users(old, new, admins, changes)
        changes.administrators.extend(sorted(_administration(new).users))
        if new.enabled and not old.enabled:
            changes.withdrawn_last.append("kvorum auth enable")
        elif old.enabled and not new.enabled:
            changes.granted.append("kvorum auth disable")
    changes.granted.extend(command for _, command in _revocations(old, new, "--undo"))
    return changes


def _revocations(
    having: BackupUsers, lacking: BackupUsers, *options: str
) -> Iterator[tuple[str, str]]:
    """Yield the name and the command for each revocation that only `having` has."""
    common = {revoked.serial for revoked in lacking.revoked_certificates}
    for revoked in having.revoked_certificates:
        if revoked.serial not in common:
            # The name is quoted too, because an interactive shell may not recognize comments.
            comment = f"  # {as_typed(revoked.name)}" if revoked.name else ""
            command = _command("cert revoke", [], "--serial", revoked.serial, *options)
            yield revoked.name, command + comment


def _compare_roles(
    old: BackupUsers, new: BackupUsers, admins: _Administration, changes: AccessChanges
) -> None:
    previous = {role.name: role for role in old.roles}
    for role in new.roles:
        before = previous.pop(role.name, None)
        if before is None:
            changes.granted.append(_command("role add", [role.name]))
            before = Role(name=role.name)
        for command in _permissions("revoke", before, role):
            changes.withdraw(command, is_last=role.name in admins.roles)
        changes.granted.extend(_permissions("grant", role, before))
    for name in previous:
        changes.withdraw(_command("role remove", [name]), is_last=name in admins.roles)


def _permissions(action: str, having: Role, lacking: Role) -> Iterator[str]:
    """Yield ``role grant`` or ``role revoke`` for the permissions that only `having` has."""
    for capability in having.capabilities:
        if capability not in lacking.capabilities:
            yield _command(f"role {action}", [having.name], "--capability", capability)
    others = {(grant.key, grant.range_end): grant for grant in lacking.grants}
    for grant in having.grants:
        other = others.get((grant.key, grant.range_end))
        kinds = ["read"] if grant.read and not (other and other.read) else []
        kinds += ["write"] if grant.write and not (other and other.write) else []
        if kinds:
            yield _key_permission(action, having.name, _keys(grant.key, grant.range_end), kinds)


def _keys(key: bytes, range_end: bytes) -> dict[str, bytes]:
    """Return the arguments of `AsyncClient.grant` that select a range, or none for all keys."""
    if not range_end:
        return {"key": key}
    if range_end == TO_THE_END:
        return {} if key == FIRST_KEY else {"start": key}
    return {"prefix": key} if range_end == prefix_end(key) else {"start": key, "end": range_end}


def _key_permission(action: str, role: str, keys: dict[str, bytes], kinds: list[str]) -> str:
    # A shell would truncate the key at the zero byte, which selects other keys.
    if any(b"\0" in key for key in keys.values()):
        keywords = [f"{name}={key!r}" for name, key in keys.items()]
        keywords += [f"{kind}=True" for kind in kinds]
        return f"# in Python: kv.{action}({role!r}, {', '.join(keywords)})"
    arguments = [role]
    options = [] if keys else ["--everything"]
    for name, key in keys.items():
        if name == "key":
            arguments.append(os.fsdecode(key))
        else:
            options += [f"--{name}", os.fsdecode(key)]
    return _command(f"role {action}", arguments, *options, *(f"--{kind}" for kind in kinds))


def _compare_users(
    old: BackupUsers, new: BackupUsers, admins: _Administration, changes: AccessChanges
) -> None:
    previous = {user.name: user for user in old.users}
    roles = {role.name for role in new.roles}
    for user in new.users:
        before = previous.get(user.name)
        # A user that was removed and added again has a new number. An administrator is changed in
        # place instead, because it may be the only one.
        if before is not None and (before.number == user.number or user.name in admins.users):
            del previous[user.name]
            _compare_user(before, user, roles, user.name in admins.users, changes)
            continue
        options = [word for role in user.roles for word in ("--role", role)]
        if not user.HasField("password"):
            options.append("--certificate")
        changes.granted.append(_command("user add", [user.name], *options))
    for user in previous.values():
        options = [] if user.number in new.kept_owners else ["--delete-keys"]
        command = _command("user remove", [user.name], *options)
        changes.withdraw(command, is_last=user.name in admins.users)


def _compare_user(
    old: User, new: User, roles: set[str], is_admin: bool, changes: AccessChanges
) -> None:
    """`roles` are those that still exist. Removing a role also takes it from its users."""
    if old.password != new.password:
        options = [] if new.HasField("password") else ["--none"]
        command = _command("user passwd", [new.name], *options)
        # Any change withdraws the previous password, if there was one.
        if old.HasField("password"):
            changes.withdraw(command, is_last=is_admin)
        else:
            changes.granted.append(command)
    for role in old.roles:
        if role in roles and role not in new.roles:
            changes.withdraw(_command("role revoke", [role], "--from", new.name), is_last=is_admin)
    for role in new.roles:
        if role not in old.roles:
            changes.granted.append(_command("role grant", [role], "--to", new.name))


def _command(name: str, arguments: Sequence[str], *options: str) -> str:
    """Quote a command.

    >>> print(_command("user add", ["a b"], "--certificate"), _command("role add", ["-x"]))
    kvorum user add 'a b' --certificate kvorum role add -- -x
    """
    has_dash = any(argument.startswith("-") for argument in arguments)
    words = [*options, "--", *arguments] if has_dash else [*arguments, *options]
    return f"kvorum {name} {' '.join(map(as_typed, words))}"
