"""Compare and combine two states of users, roles and revocations. No I/O."""

import os
from collections.abc import Iterator
from dataclasses import dataclass, field

from kvorum_proto.backup_pb2 import BackupUsers
from kvorum_proto.command_pb2 import Grant, Role, User
from kvorum_proto.text.quoting import as_typed

ACCESS_CHOICES = ("latest", "restored")


@dataclass(frozen=True, slots=True)
class AccessChanges:
    """One line for each difference."""

    withdrawn: list[str] = field(default_factory=list)
    granted: list[str] = field(default_factory=list)


def access_changes(old: BackupUsers, new: BackupUsers, *, without_users: bool) -> AccessChanges:
    """Describe how `new` differs from `old`. `without_users` selects only revocations."""
    changes = AccessChanges()
    if not without_users:
        if new.enabled and not old.enabled:
            changes.withdrawn.append("auth was enabled")
        elif old.enabled and not new.enabled:
            changes.granted.append("auth was disabled")
        _compare_users(old, new, changes)
        _compare_roles(old, new, changes)
    changes.withdrawn.extend(f"{one} was revoked" for one in _revocations(new, old))
    changes.granted.extend(f"{one} is no longer revoked" for one in _revocations(old, new))
    return changes


def withdrawal_rejection(problem: str) -> str:
    """Return the message that requires ``--access`` because of `problem`."""
    return (
        f"{problem}; pass --access latest to keep the later changes of access, or --access "
        "restored to undo them, for example if an intruder made them"
    )


def with_latest_access(
    restored: BackupUsers, saved: BackupUsers, latest: BackupUsers
) -> BackupUsers:
    """Return `latest` with user numbers that fit the leases of the restored state.

    `saved` is the next save after `restored`, whose new users may own leases already.
    """
    owners = {(user.name, user.number) for user in (*restored.users, *saved.users)}
    result = BackupUsers()
    result.CopyFrom(latest)
    result.last_number = max(restored.last_number, saved.last_number)
    for user in result.users:
        # A successor of the cluster may have given the number of an owner to another user.
        if (user.name, user.number) not in owners:
            result.last_number += 1
            user.number = result.last_number
    # The keys of a removed user belong to the restored data, so they stay until they expire.
    kept = {*restored.kept_owners, *saved.kept_owners, *(number for _, number in owners)}
    result.kept_owners[:] = sorted(kept.difference(user.number for user in result.users))
    return result


def _revocations(having: BackupUsers, lacking: BackupUsers) -> Iterator[str]:
    common = {revoked.serial for revoked in lacking.revoked_certificates}
    for revoked in having.revoked_certificates:
        if revoked.serial not in common:
            holder = f" of {as_typed(revoked.name)}" if revoked.name else ""
            yield f"certificate {revoked.serial}{holder}"


def _compare_roles(old: BackupUsers, new: BackupUsers, changes: AccessChanges) -> None:
    previous = {role.name: role for role in old.roles}
    for role in new.roles:
        subject = f"role {as_typed(role.name)}"
        before = previous.pop(role.name, None)
        if before is None:
            changes.granted.append(f"{subject} was added")
            before = Role()
        changes.withdrawn.extend(f"{subject} lost {one}" for one in _permissions(before, role))
        changes.granted.extend(f"{subject} got {one}" for one in _permissions(role, before))
    changes.withdrawn.extend(f"role {as_typed(name)} was removed" for name in previous)


def _permissions(having: Role, lacking: Role) -> Iterator[str]:
    """Describe the permissions that only `having` has."""
    for capability in having.capabilities:
        if capability not in lacking.capabilities:
            yield f"the capability {capability}"
    others = {(grant.key, grant.range_end): grant for grant in lacking.grants}
    for grant in having.grants:
        other = others.get((grant.key, grant.range_end), Grant())
        kinds = ["read"] if grant.read and not other.read else []
        kinds += ["write"] if grant.write and not other.write else []
        if kinds:
            yield f"{' and '.join(kinds)} access to {_keys(grant.key, grant.range_end)}"


def _keys(key: bytes, range_end: bytes) -> str:
    start = as_typed(os.fsdecode(key))
    if not range_end:
        return f"the key {start}"
    if range_end == b"\x00":  # no upper bound
        return "all keys" if key == b"\x01" else f"the keys from {start}"
    stem = key.rstrip(b"\xff")
    if stem and range_end == stem[:-1] + bytes([stem[-1] + 1]):
        return f"the prefix {start}"
    return f"the keys from {start} to {as_typed(os.fsdecode(range_end))}"


def _compare_users(old: BackupUsers, new: BackupUsers, changes: AccessChanges) -> None:
    previous = {user.name: user for user in old.users}
    for user in new.users:
        subject = f"user {as_typed(user.name)}"
        before = previous.pop(user.name, None)
        if before is None:
            changes.granted.append(f"{subject} was added")
            before = User()
        elif before.password != user.password:
            if before.HasField("password"):
                changes.withdrawn.append(f"the password of {subject} was changed or removed")
            else:
                changes.granted.append(f"{subject} got a password")
        for role in before.roles:
            if role not in user.roles:
                changes.withdrawn.append(f"{subject} lost the role {as_typed(role)}")
        for role in user.roles:
            if role not in before.roles:
                changes.granted.append(f"{subject} got the role {as_typed(role)}")
    changes.withdrawn.extend(f"user {as_typed(name)} was removed" for name in previous)
