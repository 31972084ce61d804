"""Express the difference between two states of users, roles and revocations as commands. No I/O."""

import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from kvorum_cli.internals import FIRST_KEY, TO_THE_END, prefix_end
from kvorum_proto.backup_pb2 import BackupUsers
from kvorum_proto.command_pb2 import Role, User
from kvorum_proto.quoting import as_typed


@dataclass(frozen=True, slots=True)
class AccessChanges:
    """Shell commands, in the order in which to run them.

    Those that grant access are separate, because they may repeat what an intruder did.
    """

    withdrawn: list[str] = field(default_factory=list)
    granted: list[str] = field(default_factory=list)


def access_changes(old: BackupUsers, new: BackupUsers, *, without_users: bool) -> AccessChanges:
    """Return the commands that turn `old` into `new`. `without_users` selects only revocations."""
    changes = AccessChanges()
    changes.withdrawn.extend(_revocations(new, old))
    if not without_users:
        _compare_roles(old, new, changes)
        _compare_users(old, new, changes)
        if new.enabled and not old.enabled:
            changes.withdrawn.append("kvorum auth enable")
        elif old.enabled and not new.enabled:
            changes.granted.append("kvorum auth disable")
    changes.granted.extend(_revocations(old, new, "--undo"))
    return changes


def _revocations(having: BackupUsers, lacking: BackupUsers, *options: str) -> Iterator[str]:
    common = {revoked.serial for revoked in lacking.revoked_certificates}
    for revoked in having.revoked_certificates:
        if revoked.serial not in common:
            # The name is quoted too, because an interactive shell may not recognize comments.
            comment = f"  # {as_typed(revoked.name)}" if revoked.name else ""
            yield _command("cert revoke", [], "--serial", revoked.serial, *options) + comment


def _compare_roles(old: BackupUsers, new: BackupUsers, changes: AccessChanges) -> None:
    previous = {role.name: role for role in old.roles}
    for role in new.roles:
        before = previous.pop(role.name, None)
        if before is None:
            changes.granted.append(_command("role add", [role.name]))
            before = Role(name=role.name)
        changes.withdrawn.extend(_permissions("revoke", before, role))
        changes.granted.extend(_permissions("grant", role, before))
    changes.withdrawn.extend(_command("role remove", [name]) for name in previous)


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
    """Return the arguments of `AsyncClient.grant` that select a range."""
    if not range_end:
        return {"key": key}
    if range_end == TO_THE_END:
        return {"prefix": b""} if key == FIRST_KEY else {"start": key}
    return {"prefix": key} if range_end == prefix_end(key) else {"start": key, "end": range_end}


def _key_permission(action: str, role: str, keys: dict[str, bytes], kinds: list[str]) -> str:
    # A shell would truncate the key at the zero byte, which selects other keys.
    if any(b"\0" in key for key in keys.values()):
        keywords = [f"{name}={key!r}" for name, key in keys.items()]
        keywords += [f"{kind}=True" for kind in kinds]
        return f"# in Python: kv.{action}({role!r}, {', '.join(keywords)})"
    arguments = [role]
    options = []
    for name, key in keys.items():
        if name == "key":
            arguments.append(os.fsdecode(key))
        elif name == "prefix" and not key:
            options.append("--everything")
        else:
            options += [f"--{name}", os.fsdecode(key)]
    return _command(f"role {action}", arguments, *options, *(f"--{kind}" for kind in kinds))


def _compare_users(old: BackupUsers, new: BackupUsers, changes: AccessChanges) -> None:
    # A user that was removed and added again has a new number.
    previous = {user.number: user for user in old.users}
    roles = {role.name for role in new.roles}
    for user in new.users:
        if (before := previous.pop(user.number, None)) is not None:
            _compare_user(before, user, roles, changes)
            continue
        options = [word for role in user.roles for word in ("--role", role)]
        if not user.HasField("password"):
            options.append("--certificate")
        changes.granted.append(_command("user add", [user.name], *options))
    for user in previous.values():
        options = ["--keep-keys"] if user.number in new.kept_owners else []
        changes.withdrawn.append(_command("user remove", [user.name], *options))


def _compare_user(old: User, new: User, roles: set[str], changes: AccessChanges) -> None:
    """`roles` are those that still exist. Removing a role also takes it from its users."""
    if old.password != new.password:
        options = [] if new.HasField("password") else ["--none"]
        # Any change withdraws the previous password, if there was one.
        commands = changes.withdrawn if old.HasField("password") else changes.granted
        commands.append(_command("user passwd", [new.name], *options))
    for role in old.roles:
        if role in roles and role not in new.roles:
            changes.withdrawn.append(_command("role revoke", [role], "--from", new.name))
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
