"""The methods of `AsyncClient` that manage users, roles and authentication.

A call returns once the cluster has committed the change. Calls can be retried, but removing
something that no longer exists is rejected.
"""

from collections.abc import Sequence

from kvorum._cluster.members import _change
from kvorum._core.results import ACCOUNTS, Decoder
from kvorum._core.routing import CATALOG_GROUP
from kvorum._errors import DeadlineExceeded, InvalidRequest, Unavailable
from kvorum._kv.key_value import KeyValue
from kvorum._operations import FIRST_KEY, TO_THE_END, as_key, as_text, range_of
from kvorum._types import Bytes, Duration
from kvorum._types.accounts import Accounts
from kvorum_proto.command_pb2 import (
    ChangeRole,
    Grant,
    PasswordHash,
    Query,
    RevokeCertificate,
    Submission,
)
from kvorum_proto.credentials.passwords import PASSWORD_BYTES_MAX, hash_password
from kvorum_proto.net.certificate_names import parse_serial
from kvorum_proto.runtime.threads import in_thread

# Maps each user's name to the number by which leases record their owner.
_NUMBERS: Decoder[dict[str, int]] = Decoder(
    "users", lambda result: {user.name: user.number for user in result.users.users}
)
_OWNED_KEYS: Decoder[int] = Decoder("leases", lambda result: result.leases.owned_keys)


class UserMethods(KeyValue):
    async def accounts(self, *, timeout: Duration | None = None) -> Accounts:
        """Return the users and roles of the cluster, and whether auth is enabled.

        When auth is enabled, this and the other account methods require the `users` capability,
        except that users may change their own password. Every node enforces a change within two
        seconds.

        Args:
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Returns:
            The users, roles and revoked certificates.

        Example::

            await kv.add_role("readers")
            assert "readers" in [role.name for role in (await kv.accounts()).roles]
        """
        caller = self._caller
        _, timeout = await caller.connect("accounts", timeout)
        query = Query()
        query.users.SetInParent()
        return await caller.query(caller.dispatcher.route(CATALOG_GROUP), query, ACCOUNTS, timeout)

    async def add_user(
        self,
        name: str,
        *,
        password: str | None = None,
        roles: Sequence[str] = (),
        reuse_name: bool = False,
        timeout: Duration | None = None,
    ) -> None:
        """Create a user.

        Args:
            name: The name of the user.
            password: The password. Without one, the user authenticates with a certificate whose
                common name is `name`.
            roles: The names of existing roles to assign.
            reuse_name: Accept the name of a removed user. That user's certificates then
                authenticate the new one, so first call `revoke_certificate` for them.
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Raises:
            InvalidRequest: The name is in use or belonged to a removed user, a role does not exist,
                or the password is empty or longer than 1024 bytes.

        Example::

            await kv.add_role("readers")
            await kv.add_user("ada", password="correct horse", roles=["readers"])
        """
        submission = Submission()
        submission.add_user.name = as_text(name, "the name of the user")
        submission.add_user.roles.extend(sorted(set(_texts(roles, "the name of a role"))))
        if password is not None:
            submission.add_user.password.CopyFrom(await _hashed(password))
        if not reuse_name:
            await self._check_not_removed(name, timeout)
        await _change(self._caller, submission, timeout)

    async def _check_not_removed(self, name: str, timeout: Duration | None) -> None:
        caller = self._caller
        _, timeout = await caller.connect("add_user", timeout)
        query = Query()
        query.users.only_removed_names = True
        found = await caller.query(caller.dispatcher.route(CATALOG_GROUP), query, ACCOUNTS, timeout)
        if name in found.removed_names:
            raise InvalidRequest(
                f"a user {name!r} was removed, and its certificates would be valid again; revoke "
                "them with 'kvorum cert revoke', then run 'kvorum user add' with --reuse-name, or "
                "pass reuse_name=True"
            )

    async def set_password(
        self, name: str, password: str | None, *, timeout: Duration | None = None
    ) -> None:
        """Change or remove a user's password, invalidating the old tokens and connections.

        Users may replace their own existing password without the `users` capability. If this client
        logs in with the password that is being replaced, it switches to the new one.

        Args:
            name: The name of the user.
            password: The new password, or None to remove it.
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Raises:
            InvalidRequest: The user does not exist, or the password is empty or longer than 1024
                bytes.

        Example::

            await kv.add_user("grace")
            await kv.set_password("grace", "battery staple")
        """
        submission = Submission()
        submission.set_password.name = as_text(name, "the name of the user")
        if password is not None:
            submission.set_password.password.CopyFrom(await _hashed(password))
        await _change(self._caller, submission, timeout)
        login = self._caller.environment.login
        if login is not None and login.user == name and login.password and password:
            login.password = password

    async def remove_user(
        self, name: str, *, keep_keys: bool = True, timeout: Duration | None = None
    ) -> int | None:
        """Delete a user. Its locks and its keys with a TTL or a lease stay until they expire.

        Args:
            name: The name of the user.
            keep_keys: If false, delete those keys immediately.
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Returns:
            The number of those keys, or None if a partition is unavailable.

        Raises:
            InvalidRequest: The user does not exist, or auth is enabled and the user is the last one
                with the `users` capability.

        Example::

            await kv.add_user("guest")
            await kv.remove_user("guest")
            assert "guest" not in [user.name for user in (await kv.accounts()).users]
        """
        caller = self._caller
        query = Query()
        _, timeout = await caller.connect("accounts", timeout)
        query.users.SetInParent()
        numbers = await caller.query(
            caller.dispatcher.route(CATALOG_GROUP), query, _NUMBERS, timeout
        )
        _check_known("user", name, list(numbers))
        count = await self._count_owned_keys(numbers[name], timeout)
        submission = Submission()
        submission.remove_user.name = name
        submission.remove_user.keep_leases = keep_keys
        await _change(caller, submission, timeout)
        return count

    async def _count_owned_keys(self, user: int, timeout: Duration | None) -> int | None:
        caller = self._caller
        query = Query()
        query.leases.owner = user
        table = await caller.table("leases", timeout)
        routes = map(caller.dispatcher.route, table.groups)
        calls = [caller.start_query(route, query, _OWNED_KEYS, timeout) for route in routes]
        try:
            return sum(await caller.finish_all(calls))
        except Unavailable, DeadlineExceeded:
            return None  # an outage must not keep a compromised user from being removed

    async def add_role(self, name: str, *, timeout: Duration | None = None) -> None:
        """Create a role without permissions. An existing role is left unchanged.

        Args:
            name: The name of the role.
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Example::

            await kv.add_role("writers")
            assert "writers" in [role.name for role in (await kv.accounts()).roles]
        """
        submission = Submission()
        submission.add_role.name = as_text(name, "the name of the role")
        await _change(self._caller, submission, timeout)

    async def remove_role(self, name: str, *, timeout: Duration | None = None) -> None:
        """Delete a role and remove it from all users.

        Args:
            name: The name of the role.
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Raises:
            InvalidRequest: The role does not exist, or auth is enabled and no user with the `users`
                capability would remain.

        Example::

            await kv.add_role("guests")
            await kv.remove_role("guests")
            assert "guests" not in [role.name for role in (await kv.accounts()).roles]
        """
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
        everything: bool = False,
        read: bool = False,
        write: bool = False,
        capabilities: Sequence[str] = (),
        users: Sequence[str] = (),
        timeout: Duration | None = None,
    ) -> None:
        """Add key permissions, capabilities or users to a role.

        Locks, queues and other recipes are authorized by name, as if the name were a key. They
        require both read and write permission.

        Args:
            role: The name of the role.
            key: A single key, instead of a range.
            start: The first key of the range.
            end: The end of the range (exclusive).
            prefix: Select the keys with this prefix, which must not be empty.
            everything: Select all keys.
            read: Allow reading the keys.
            write: Allow writing the keys.
            capabilities: Cluster-wide permissions: `"members"` (change members and limits, and run
                maintenance), `"backup"` (save backups and read every key), `"users"` (manage users
                and roles) and `"status"` (read status and metrics).
            users: The users to assign the role to.
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Raises:
            InvalidRequest: The role or a user does not exist, or keys are given without `read` or
                `write` (or the reverse).

        Example::

            await kv.add_role("web")
            await kv.grant("web", prefix="config/", read=True, capabilities=["status"])
        """
        change = ChangeRole(
            name=as_text(role, "the name of the role"),
            capabilities_granted=_texts(capabilities, "a capability"),
            users_added=_texts(users, "the name of a user"),
        )
        change.granted.extend(_grants(key, start, end, prefix, read, write, everything))
        await _change(self._caller, Submission(change_role=change), timeout)

    async def revoke(
        self,
        role: str,
        key: Bytes | None = None,
        *,
        start: Bytes | None = None,
        end: Bytes | None = None,
        prefix: Bytes | None = None,
        everything: bool = False,
        read: bool = False,
        write: bool = False,
        capabilities: Sequence[str] = (),
        users: Sequence[str] = (),
        timeout: Duration | None = None,
    ) -> None:
        """Remove key permissions, capabilities or users from a role.

        A range must match a granted range exactly. Revoking both `read` and `write` succeeds if
        the role has at least one of these permissions.

        Args:
            role: The name of the role.
            key: A single key, instead of a range.
            start: The first key of the range.
            end: The end of the range (exclusive).
            prefix: Select the keys with this prefix, which must not be empty.
            everything: Select all keys.
            read: Remove read permission.
            write: Remove write permission.
            capabilities: The capabilities to remove.
            users: The users to remove the role from.
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Raises:
            InvalidRequest: The role does not have a given range, capability or user. Nothing is
                changed.

        Example::

            await kv.add_role("batch")
            await kv.grant("batch", prefix="jobs/", read=True, write=True)
            await kv.revoke("batch", prefix="jobs/", write=True)
        """
        change = ChangeRole(
            name=as_text(role, "the name of the role"),
            capabilities_revoked=_texts(capabilities, "a capability"),
            users_removed=_texts(users, "the name of a user"),
        )
        change.revoked.extend(_grants(key, start, end, prefix, read, write, everything))
        known = await self.accounts(timeout=timeout)
        _check_granted(change, known)
        await _change(self._caller, Submission(change_role=change), timeout)

    async def enable_auth(self, *, timeout: Duration | None = None) -> None:
        """Enable authentication, so that every request requires a permission.

        Args:
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Raises:
            InvalidRequest: Auth would be ineffective or would lock out all users. This is the case
                without TLS, without a user who has the `users` capability, or while a member
                accepts plaintext or is unreachable.

        Example::

            await kv.enable_auth()
            assert (await kv.accounts()).enabled
        """
        await _change(self._caller, _set_auth(enabled=True), timeout)

    async def disable_auth(self, *, timeout: Duration | None = None) -> None:
        """Disable authentication, giving every client full access. Users and roles are kept.

        Args:
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Example::

            await kv.disable_auth()
            assert not (await kv.accounts()).enabled
        """
        await _change(self._caller, _set_auth(enabled=False), timeout)

    async def revoke_certificate(
        self, serial: str, *, name: str = "", undo: bool = False, timeout: Duration | None = None
    ) -> None:
        """Revoke a certificate; nodes close its connections within two seconds.

        The revocation applies whether or not auth is enabled. `accounts` lists all revocations.

        Args:
            serial: The certificate's serial number in hexadecimal, with or without colons.
            name: A label for the list, usually the name in the certificate.
            undo: Remove the revocation instead.
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Raises:
            InvalidRequest: `serial` is invalid, a connected node uses the certificate, or `undo`
                is given for a certificate that is not revoked.

        Example::

            await kv.revoke_certificate("5f:3a:9c", name="old-laptop")
            assert (await kv.accounts()).revoked_certificates[0].name == "old-laptop"
        """
        try:
            serial = parse_serial(as_text(serial, "the serial number"))
        except ValueError as error:
            raise InvalidRequest(str(error)) from None
        if undo:
            known = await self.accounts(timeout=timeout)
            if all(revoked.serial != serial for revoked in known.revoked_certificates):
                raise InvalidRequest(f"the certificate {serial} is not revoked")
        command = RevokeCertificate(serial=serial, name=as_text(name, "the name"), undo=undo)
        await _change(self._caller, Submission(revoke_certificate=command), timeout)

    async def rotate_token_key(self, *, timeout: Duration | None = None) -> None:
        """Replace the key that signs tokens; nodes reject all earlier tokens within two seconds.

        Clients with a password log in again automatically.

        Args:
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Example::

            await kv.rotate_token_key()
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
    everything: bool = False,
) -> list[Grant]:
    """Return a list with the grant for the selected keys, or [] if none are selected."""
    if key is not None and (start is not None or end is not None or prefix is not None):
        raise InvalidRequest("give a key or a range, not both")
    has_keys = any(bound is not None for bound in (key, start, end, prefix))
    if everything and has_keys:
        raise InvalidRequest("give everything=True or a key or range, not both")
    for name, bound in (("prefix", prefix), ("start", start)):
        if bound is not None and not as_key(bound, name):
            raise InvalidRequest(f"{name} is empty; to select all keys, pass everything=True")
    if not has_keys and not everything:
        if read or write:
            raise InvalidRequest(
                "read and write permissions must name the keys that they apply to; give a key, a "
                "prefix, or start and end"
            )
        return []
    if not read and not write:
        raise InvalidRequest("a grant must allow read, write or both")
    if everything:
        return [Grant(key=FIRST_KEY, range_end=TO_THE_END, read=read, write=write)]
    first, range_end = (as_key(key), b"") if key is not None else range_of(start, end, prefix)
    return [Grant(key=first, range_end=range_end, read=read, write=write)]


def _check_granted(change: ChangeRole, known: Accounts) -> None:
    """Raise `InvalidRequest` if `change` revokes a permission or role that was not granted, so that
    a typo does not look like a successful revocation.
    """
    roles = {role.name: role for role in known.roles}
    _check_known("role", change.name, list(roles))
    role = roles[change.name]

    def not_granted(problem: str) -> InvalidRequest:
        return InvalidRequest(f"{problem}; 'kvorum role list' shows what it has")

    for revoked in change.revoked:
        same = [grant for grant in role.grants if _is_range(grant.key, grant.range_end, revoked)]
        if not same:
            raise not_granted(
                f"the role {role.name!r} has no grant of exactly this range to revoke"
            )
        if not any(
            (grant.read and revoked.read) or (grant.write and revoked.write) for grant in same
        ):
            access = "read" if revoked.read else "write"
            raise not_granted(f"the role {role.name!r} has no permission to {access} this range")
    for capability in change.capabilities_revoked:
        if capability not in role.capabilities:
            raise not_granted(f"the role {role.name!r} has no capability {capability!r}")
    users = {user.name: user for user in known.users}
    for name in change.users_removed:
        _check_known("user", name, list(users))
        if role.name not in users[name].roles:
            raise not_granted(f"the role {role.name!r} has no user {name!r}")


def _is_range(key: bytes, range_end: bytes, other: Grant) -> bool:
    return (key, range_end) == (other.key, other.range_end)


def _check_known(kind: str, name: str, names: Sequence[str]) -> None:
    if name not in names:
        known = ", ".join(sorted(names)) or "none"
        raise InvalidRequest(f"no {kind} is named {name!r}; the existing {kind}s are: {known}")


async def _hashed(password: str) -> PasswordHash:
    """Validate and hash a password. Only the hash is sent to the cluster."""
    if not password:
        raise InvalidRequest("the password is empty")
    if len(as_text(password, "the password").encode()) > PASSWORD_BYTES_MAX:
        raise InvalidRequest(f"the password is too long; the limit is {PASSWORD_BYTES_MAX} bytes")
    return await in_thread(lambda: hash_password(password))
