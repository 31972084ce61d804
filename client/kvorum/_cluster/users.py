"""Who may do what: methods of AsyncClient.

They take the capability ``users`` where rights count. Like those for members they return when the
catalog has noted the change, and may be repeated, though what is gone already is refused; every
node goes by it within two seconds.
"""

import asyncio
from collections.abc import Sequence

from kvorum._cluster.members import _change
from kvorum._core.results import ACCOUNTS
from kvorum._core.routing import CATALOG_GROUP
from kvorum._errors import InvalidRequest
from kvorum._kv.key_value import KeyValue
from kvorum._operations import as_key, as_text, range_of
from kvorum._types import Accounts, Bytes
from kvorum_proto.command_pb2 import (
    ChangeRole,
    Grant,
    PasswordHash,
    Query,
    RevokeCertificate,
    Submission,
)
from kvorum_proto.net.certificate_names import parse_serial
from kvorum_proto.passwords import PASSWORD_BYTES_MAX, hash_password


class UserMethods(KeyValue):
    """User, role and authentication methods of `AsyncClient`."""

    async def accounts(self, *, timeout: float | None = None) -> Accounts:
        """The users and roles of the cluster, and whether rights count there."""
        caller = self._caller
        await caller.table("accounts", timeout)
        query = Query()
        query.users.SetInParent()
        return await caller.query(caller.dispatcher.route(CATALOG_GROUP), query, ACCOUNTS, timeout)

    async def add_user(
        self,
        name: str,
        *,
        password: str | None = None,
        roles: Sequence[str] = (),
        timeout: float | None = None,
    ) -> None:
        """A new user. Without a password a certificate of this common name proves who it is.

        Raises InvalidRequest when the name is taken or a role is not there.
        """
        submission = Submission()
        submission.add_user.name = as_text(name, "the name of the user")
        submission.add_user.roles.extend(sorted(set(_texts(roles, "the name of a role"))))
        if password is not None:
            submission.add_user.password.CopyFrom(await _hashed(password))
        await _change(self._caller, submission, timeout)

    async def set_password(
        self, name: str, password: str | None, *, timeout: float | None = None
    ) -> None:
        """Change or remove a user's password, which ends the tokens and connections of the old one.

        A user who has a password may replace it without the capability ``users``. If this client logs
        in as that user, it continues with the new password.

        Args:
            name: The user.
            password: The new password, or None to remove it.
            timeout: The deadline in seconds.

        Raises:
            InvalidRequest: The user does not exist, or the password is empty or too long.
        """
        submission = Submission()
        submission.set_password.name = as_text(name, "the name of the user")
        if password is not None:
            submission.set_password.password.CopyFrom(await _hashed(password))
        await _change(self._caller, submission, timeout)
        login = self._caller.environment.login
        if login is not None and login.user == name and login.password and password:
            login.password = password

    async def remove_user(self, name: str, *, timeout: float | None = None) -> None:
        """A user may do nothing any more. Raises InvalidRequest when there is none of this name, or
        when nobody would be left who may change users.
        """
        known = await self.accounts(timeout=timeout)
        _check_known("user", name, [user.name for user in known.users])
        submission = Submission()
        submission.remove_user.name = name
        await _change(self._caller, submission, timeout)

    async def add_role(self, name: str, *, timeout: float | None = None) -> None:
        """A role that may do nothing yet; one that is there stays as it is."""
        submission = Submission()
        submission.add_role.name = as_text(name, "the name of the role")
        await _change(self._caller, submission, timeout)

    async def remove_role(self, name: str, *, timeout: float | None = None) -> None:
        """Takes a role from all who have it. Raises InvalidRequest as :meth:`remove_user` does."""
        known = await self.accounts(timeout=timeout)
        _check_known("role", name, [role.name for role in known.roles])
        submission = Submission()
        submission.remove_role.name = name
        await _change(self._caller, submission, timeout)

    async def grant(
        self,
        role: str,
        key: Bytes | None = None,
        *,
        start: Bytes | None = None,
        end: Bytes | None = None,
        prefix: Bytes | None = None,
        read: bool = False,
        write: bool = False,
        capabilities: Sequence[str] = (),
        users: Sequence[str] = (),
        timeout: float | None = None,
    ) -> None:
        """Gives a role the right to ``read`` or ``write`` a key, [start, end), or all with a prefix,
        capabilities (``members``, ``backup``, ``users``, ``status``), and users who have the role.

        ``prefix=""`` stands for all keys. Locks, queues and other recipes are judged by their names, as
        if these were keys; they take both rights.
        """
        change = ChangeRole(
            name=as_text(role, "the name of the role"),
            capabilities_granted=_texts(capabilities, "a capability"),
            users_added=_texts(users, "the name of a user"),
        )
        change.granted.extend(_grants(key, start, end, prefix, read, write))
        await _change(self._caller, Submission(change_role=change), timeout)

    async def revoke(
        self,
        role: str,
        key: Bytes | None = None,
        *,
        start: Bytes | None = None,
        end: Bytes | None = None,
        prefix: Bytes | None = None,
        read: bool = False,
        write: bool = False,
        capabilities: Sequence[str] = (),
        users: Sequence[str] = (),
        timeout: float | None = None,
    ) -> None:
        """Takes away what :meth:`grant` gave: the same ranges, not parts of them. Raises InvalidRequest
        and changes nothing when a range, a capability or a user is named that the role does not have.
        Of ``read`` and ``write`` together it is enough that it has one.
        """
        change = ChangeRole(
            name=as_text(role, "the name of the role"),
            capabilities_revoked=_texts(capabilities, "a capability"),
            users_removed=_texts(users, "the name of a user"),
        )
        change.revoked.extend(_grants(key, start, end, prefix, read, write))
        known = await self.accounts(timeout=timeout)
        _check_granted(change, known)
        await _change(self._caller, Submission(change_role=change), timeout)

    async def enable_auth(self, *, timeout: float | None = None) -> None:
        """From now on rights count, and whoever has none may do nothing.

        Raises InvalidRequest with the reason when that would lock everybody out, or nobody: without
        TLS, without a user who may change users, or while a member accepts plaintext or cannot be
        reached.
        """
        await _change(self._caller, _set_auth(enabled=True), timeout)

    async def disable_auth(self, *, timeout: float | None = None) -> None:
        """Whoever reaches the cluster may do everything again; users and roles stay."""
        await _change(self._caller, _set_auth(enabled=False), timeout)

    async def revoke_certificate(
        self, serial: str, *, name: str = "", undo: bool = False, timeout: float | None = None
    ) -> None:
        """Revoke a certificate; nodes close its connections within two seconds.

        The revocation applies whether or not auth is enabled. :meth:`accounts` lists it.

        Args:
            serial: The certificate's serial number in hexadecimal, with or without colons.
            name: A label for the list, usually the name in the certificate.
            undo: Remove the revocation instead.
            timeout: The time limit in seconds.

        Raises:
            InvalidRequest: `serial` is invalid, the cluster is below feature level 5, or `undo` is
                given for a certificate that is not revoked.
        """
        try:
            serial = parse_serial(as_text(serial, "the serial number"))
        except ValueError as error:
            raise InvalidRequest(str(error)) from None
        if undo:
            known = await self.accounts(timeout=timeout)
            if all(one.serial != serial for one in known.revoked_certificates):
                raise InvalidRequest(f"the certificate {serial} is not revoked")
        command = RevokeCertificate(serial=serial, name=as_text(name, "the name"), undo=undo)
        await _change(self._caller, Submission(revoke_certificate=command), timeout)

    async def rotate_token_key(self, *, timeout: float | None = None) -> None:
        """Replace the key that signs tokens; nodes reject all earlier tokens within two seconds.

        Clients with a password log in again automatically.

        Args:
            timeout: The deadline in seconds.

        Raises:
            InvalidRequest: The cluster is below feature level 5.
        """
        submission = Submission()
        submission.rotate_token_key.SetInParent()
        await _change(self._caller, submission, timeout)


def _set_auth(*, enabled: bool) -> Submission:
    submission = Submission()
    submission.set_auth.enabled = enabled
    return submission


def _texts(values: Sequence[str], name: str) -> list[str]:
    return [as_text(value, name) for value in values]


def _grants(
    key: Bytes | None,
    start: Bytes | None,
    end: Bytes | None,
    prefix: Bytes | None,
    read: bool,
    write: bool,
) -> list[Grant]:
    """The grant that the arguments describe, if they describe one."""
    if key is not None and (start is not None or end is not None or prefix is not None):
        raise InvalidRequest("give a key or a range, not both")
    if key is None and start is None and end is None and prefix is None:
        if read or write:
            raise InvalidRequest("to read or write what? give a key, a prefix, or start and end")
        return []
    if not read and not write:
        raise InvalidRequest("a right to keys is to read, to write, or both")
    first, range_end = (as_key(key), b"") if key is not None else range_of(start, end, prefix)
    return [Grant(key=first, range_end=range_end, read=read, write=write)]


def _check_granted(change: ChangeRole, known: Accounts) -> None:
    """Raises InvalidRequest when something is to be revoked that is not there: whoever has mistyped
    would believe that a right is gone.
    """
    roles = {role.name: role for role in known.roles}
    _check_known("role", change.name, list(roles))
    role = roles[change.name]

    def lacks(what: str) -> InvalidRequest:
        return InvalidRequest(
            f"the role {role.name!r} has no {what}; 'kvorum role list' shows what it has"
        )

    for revoked in change.revoked:
        same = [one for one in role.grants if _is_range(one.key, one.range_end, revoked)]
        if not same:
            raise lacks("grant of exactly this range")
        if not any((one.read and revoked.read) or (one.write and revoked.write) for one in same):
            raise lacks(f"right to {'read' if revoked.read else 'write'} this range")
    for capability in change.capabilities_revoked:
        if capability not in role.capabilities:
            raise lacks(f"capability {capability!r}")
    users = {user.name: user for user in known.users}
    for name in change.users_removed:
        _check_known("user", name, list(users))
        if role.name not in users[name].roles:
            raise lacks(f"user {name!r}")


def _is_range(key: bytes, range_end: bytes, other: Grant) -> bool:
    return (key, range_end) == (other.key, other.range_end)


def _check_known(kind: str, name: str, names: Sequence[str]) -> None:
    if name not in names:
        known = ", ".join(sorted(names)) or "none"
        raise InvalidRequest(f"no {kind} is named {name!r}; there are: {known}")


async def _hashed(password: str) -> PasswordHash:
    """Only its hash leaves this process."""
    if not password:
        raise InvalidRequest("the password is empty")
    if len(as_text(password, "the password").encode()) > PASSWORD_BYTES_MAX:
        raise InvalidRequest(f"a password has at most {PASSWORD_BYTES_MAX} bytes")
    return await asyncio.to_thread(hash_password, password)
