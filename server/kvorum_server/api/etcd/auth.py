"""Implements etcd's ``Auth`` service on top of kvorum's own users, roles and login tokens.

kvorum ignores some redundant changes for which etcd reports an error, such as adding a role that
already exists. To report etcd's errors, the methods read the current users and roles before they
make a change.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from kvorum_proto import command_pb2 as wire
from kvorum_proto import etcd_pb2 as etcd
from kvorum_proto.credentials.passwords import PASSWORD_BYTES_MAX, hash_password
from kvorum_server.api.backend.sdk import FIRST_KEY, change_catalog
from kvorum_server.api.backend.statuses import NO_LEADER, PERMISSION_DENIED, Failure, etcd_failure
from kvorum_server.api.etcd.context import Context, EtcdMethod, check_size, parse, unary
from kvorum_server.api.etcd.errors import USER_EMPTY, EtcdError, kvorum_failure
from kvorum_server.api.etcd.grants import INVALID_MANAGEMENT, grant_of, permission_of
from kvorum_server.api.native.logins import LoginRejected, Logins, check_encrypted
from kvorum_server.auth.accounts import CAPABILITIES, AccountTable
from kvorum_server.multigroup.replica_manager import ReplicaManager
from kvorum_server.transport.call_guard import CallGuard
from kvorum_server.transport.status import Status
from kvorum_server.types import CATALOG_GROUP, TO_THE_END

ROOT: Final = "root"
"""The name of the user and of the role that etcd requires before it enables auth."""
ALL_KEYS: Final = wire.Grant(key=FIRST_KEY, range_end=TO_THE_END, read=True, write=True)

POLL_SECONDS: Final = 0.01
APPLY_SECONDS_MAX: Final = 2.0
"""How long a call waits for this node to apply a change that the cluster has accepted."""

USER_EXISTS = etcd_failure(Status.FAILED_PRECONDITION, "user name already exists")
USER_NOT_FOUND = etcd_failure(Status.FAILED_PRECONDITION, "user name not found")
ROLE_EXISTS = etcd_failure(Status.FAILED_PRECONDITION, "role name already exists")
ROLE_NOT_FOUND = etcd_failure(Status.FAILED_PRECONDITION, "role name not found")
ROLE_EMPTY = etcd_failure(Status.INVALID_ARGUMENT, "role name is empty")
ROLE_NOT_GRANTED = etcd_failure(Status.FAILED_PRECONDITION, "role is not granted to the user")
PERMISSION_NOT_GIVEN = etcd_failure(Status.INVALID_ARGUMENT, "permission not given")
PERMISSION_NOT_GRANTED = etcd_failure(
    Status.FAILED_PRECONDITION, "permission is not granted to the role"
)
NO_ROOT_USER = etcd_failure(Status.FAILED_PRECONDITION, "root user does not exist")
NO_ROOT_ROLE = etcd_failure(Status.FAILED_PRECONDITION, "root user does not have root role")
NOT_ENABLED = etcd_failure(Status.FAILED_PRECONDITION, "authentication is not enabled")
WRONG_CREDENTIALS = etcd_failure(
    Status.INVALID_ARGUMENT, "authentication failed, invalid user ID or password"
)
INVALID_PASSWORD = kvorum_failure(
    Status.INVALID_ARGUMENT,
    f"the password is empty or too long; give 1 to {PASSWORD_BYTES_MAX} bytes, or add the user "
    "with the option no_password",
)
HASHED_PASSWORD = kvorum_failure(
    Status.UNIMPLEMENTED,
    "hashedPassword is not supported, because passwords are stored as scrypt hashes; "
    "send the password itself",
)


class AuthService:
    def __init__(self, manager: ReplicaManager, logins: Logins, guard: CallGuard) -> None:
        self._guard = guard
        self._manager = manager
        self._logins = logins
        self._hashing = ThreadPoolExecutor(1, "password-hashing")
        """Computes one password hash at a time, because each needs 32 MiB."""
        self.methods: dict[str, EtcdMethod] = {
            "Authenticate": EtcdMethod(self._authenticate),
            "AuthStatus": unary(etcd.AuthStatusRequest, self._status),
            "AuthEnable": unary(etcd.AuthEnableRequest, self._enable),
            "AuthDisable": unary(etcd.AuthDisableRequest, self._disable),
            "UserAdd": unary(etcd.AuthUserAddRequest, self._add_user),
            "UserGet": unary(etcd.AuthUserGetRequest, self._get_user),
            "UserList": unary(etcd.AuthUserListRequest, _list_users),
            "UserDelete": unary(etcd.AuthUserDeleteRequest, self._delete_user),
            "UserChangePassword": unary(etcd.AuthUserChangePasswordRequest, self._change_password),
            "UserGrantRole": unary(etcd.AuthUserGrantRoleRequest, self._grant_role),
            "UserRevokeRole": unary(etcd.AuthUserRevokeRoleRequest, self._revoke_role),
            "RoleAdd": unary(etcd.AuthRoleAddRequest, self._add_role),
            "RoleGet": unary(etcd.AuthRoleGetRequest, self._get_role),
            "RoleList": unary(etcd.AuthRoleListRequest, _list_roles),
            "RoleDelete": unary(etcd.AuthRoleDeleteRequest, self._delete_role),
            "RoleGrantPermission": unary(etcd.AuthRoleGrantPermissionRequest, self._grant),
            "RoleRevokePermission": unary(etcd.AuthRoleRevokePermissionRequest, self._revoke),
        }

    # --- Authentication ---

    async def _authenticate(self, context: Context) -> None:
        message = await context.exchange.read() or b""
        check_size(message, context.backend)
        request = parse(etcd.AuthenticateRequest, message)
        is_enabled = self._manager.access.is_enforced
        caller = context.exchange.caller
        with _login_errors(None if is_enabled else NOT_ENABLED):
            # The client is not logged in yet, so the limits on a user's calls do not apply.
            # `_logins` enforces its own limits on login attempts.
            token = await self._logins.token(
                request.name, request.password, caller, is_renewable=True
            )
        response = etcd.AuthenticateResponse(header=context.header(), token=token)
        context.exchange.post(response.SerializeToString())

    async def _status(
        self, context: Context, request: etcd.AuthStatusRequest
    ) -> etcd.AuthStatusResponse:
        accounts = self._local_accounts()
        return etcd.AuthStatusResponse(
            header=context.header(), enabled=accounts.enabled, authRevision=accounts.version
        )

    async def _enable(
        self, context: Context, request: etcd.AuthEnableRequest
    ) -> etcd.AuthEnableResponse:
        command = wire.Submission(set_auth=wire.SetAuth(enabled=True))
        self._authorize(context, command)
        accounts = await _read_accounts(context)
        if not accounts.enabled:
            if ROOT not in _find(accounts.users, ROOT, NO_ROOT_USER).roles:
                raise EtcdError(NO_ROOT_ROLE)
            await self._change(context, command)
            # The client logs in next, and the key that signs tokens may not exist yet.
            await _wait_briefly(lambda: self._manager.access.can_issue)
        return etcd.AuthEnableResponse(header=context.header())

    async def _disable(
        self, context: Context, request: etcd.AuthDisableRequest
    ) -> etcd.AuthDisableResponse:
        await self._change(context, wire.Submission(set_auth=wire.SetAuth(enabled=False)))
        return etcd.AuthDisableResponse(header=context.header())

    # --- Users ---

    async def _add_user(
        self, context: Context, request: etcd.AuthUserAddRequest
    ) -> etcd.AuthUserAddResponse:
        self._authorize(context, wire.Submission(add_user=wire.AddUser(name=request.name)))
        accounts = await _read_accounts(context)
        if not request.name:
            raise EtcdError(USER_EMPTY)
        if any(user.name == request.name for user in accounts.users):
            raise EtcdError(USER_EXISTS)
        password = None if request.options.no_password else await self._hash(context, request)
        command = wire.AddUser(name=request.name, password=password)
        await self._change(context, wire.Submission(add_user=command))
        return etcd.AuthUserAddResponse(header=context.header())

    async def _change_password(
        self, context: Context, request: etcd.AuthUserChangePasswordRequest
    ) -> etcd.AuthUserChangePasswordResponse:
        # Users may replace their own password without the capability "users".
        user = self._manager.access.user(request.name)
        if user is None or user.name != _user_name(context) or not user.HasField("password"):
            self._authorize(
                context, wire.Submission(set_password=wire.SetPassword(name=request.name))
            )
            _find((await _read_accounts(context)).users, request.name, USER_NOT_FOUND)
        command = wire.SetPassword(name=request.name, password=await self._hash(context, request))
        await self._change(context, wire.Submission(set_password=command))
        return etcd.AuthUserChangePasswordResponse(header=context.header())

    async def _hash(
        self,
        context: Context,
        request: etcd.AuthUserAddRequest | etcd.AuthUserChangePasswordRequest,
    ) -> wire.PasswordHash:
        """Validate the new password in `request` and return its hash, or raise EtcdError."""
        if request.hashedPassword:
            raise EtcdError(HASHED_PASSWORD)
        if not 0 < len(request.password.encode()) <= PASSWORD_BYTES_MAX:
            raise EtcdError(INVALID_PASSWORD)
        with _login_errors():
            check_encrypted(context.exchange.caller)
        return await asyncio.get_running_loop().run_in_executor(
            self._hashing, hash_password, request.password
        )

    async def _get_user(
        self, context: Context, request: etcd.AuthUserGetRequest
    ) -> etcd.AuthUserGetResponse:
        # As in etcd and Auth.WhoAmI, users may see their own roles.
        user = self._manager.access.user(request.name)
        if user is None or user.name != _user_name(context):
            user = _find((await _read_accounts(context)).users, request.name, USER_NOT_FOUND)
        return etcd.AuthUserGetResponse(header=context.header(), roles=user.roles)

    async def _delete_user(
        self, context: Context, request: etcd.AuthUserDeleteRequest
    ) -> etcd.AuthUserDeleteResponse:
        command = wire.Submission(remove_user=wire.RemoveUser(name=request.name, keep_leases=True))
        self._authorize(context, command)
        accounts = await _read_accounts(context)
        if accounts.enabled and request.name == ROOT:
            raise EtcdError(INVALID_MANAGEMENT)
        _find(accounts.users, request.name, USER_NOT_FOUND)
        await self._change(context, command)
        return etcd.AuthUserDeleteResponse(header=context.header())

    async def _grant_role(
        self, context: Context, request: etcd.AuthUserGrantRoleRequest
    ) -> etcd.AuthUserGrantRoleResponse:
        change = wire.ChangeRole(name=request.role, users_added=[request.user])
        command = wire.Submission(change_role=change)
        self._authorize(context, command)
        accounts = await _read_accounts(context)
        _find(accounts.users, request.user, USER_NOT_FOUND)
        if request.role == ROOT:  # etcd grants this role even if it was never added
            await self._ensure_root_role(context, accounts)
        else:
            _find(accounts.roles, request.role, ROLE_NOT_FOUND)
        await self._change(context, command)
        return etcd.AuthUserGrantRoleResponse(header=context.header())

    async def _revoke_role(
        self, context: Context, request: etcd.AuthUserRevokeRoleRequest
    ) -> etcd.AuthUserRevokeRoleResponse:
        change = wire.ChangeRole(name=request.role, users_removed=[request.name])
        command = wire.Submission(change_role=change)
        self._authorize(context, command)
        accounts = await _read_accounts(context)
        if accounts.enabled and request.name == request.role == ROOT:
            raise EtcdError(INVALID_MANAGEMENT)
        if request.role not in _find(accounts.users, request.name, USER_NOT_FOUND).roles:
            raise EtcdError(ROLE_NOT_GRANTED)
        await self._change(context, command)
        return etcd.AuthUserRevokeRoleResponse(header=context.header())

    # --- Roles ---

    async def _add_role(
        self, context: Context, request: etcd.AuthRoleAddRequest
    ) -> etcd.AuthRoleAddResponse:
        command = wire.Submission(add_role=wire.AddRole(name=request.name))
        self._authorize(context, command)
        accounts = await _read_accounts(context)
        if not request.name:
            raise EtcdError(ROLE_EMPTY)
        if request.name == ROOT:  # `_grant_role` may have created this role already
            await self._ensure_root_role(context, accounts)
        elif any(role.name == request.name for role in accounts.roles):
            raise EtcdError(ROLE_EXISTS)
        else:
            await self._change(context, command)
        return etcd.AuthRoleAddResponse(header=context.header())

    async def _ensure_root_role(self, context: Context, accounts: wire.UsersResult) -> None:
        """Create the role ``root`` with all permissions, unless that role already has some."""
        role = next((role for role in accounts.roles if role.name == ROOT), None)
        if role is None:
            await self._change(context, wire.Submission(add_role=wire.AddRole(name=ROOT)))
        if role is None or not (role.grants or role.capabilities):
            change = wire.ChangeRole(
                name=ROOT, granted=[ALL_KEYS], capabilities_granted=CAPABILITIES
            )
            await self._change(context, wire.Submission(change_role=change))

    async def _get_role(
        self, context: Context, request: etcd.AuthRoleGetRequest
    ) -> etcd.AuthRoleGetResponse:
        # Users may see their own roles without the capability "users".
        own_roles = self._manager.access.roles_of(_user_name(context) or "")
        role = next((role for role in own_roles if role.name == request.role), None)
        if role is None:
            role = _find((await _read_accounts(context)).roles, request.role, ROLE_NOT_FOUND)
        permissions = (permission_of(grant, context.keyspace) for grant in role.grants)
        return etcd.AuthRoleGetResponse(
            header=context.header(), perm=[found for found in permissions if found is not None]
        )

    async def _delete_role(
        self, context: Context, request: etcd.AuthRoleDeleteRequest
    ) -> etcd.AuthRoleDeleteResponse:
        command = wire.Submission(remove_role=wire.RemoveRole(name=request.role))
        self._authorize(context, command)
        accounts = await _read_accounts(context)
        if accounts.enabled and request.role == ROOT:
            raise EtcdError(INVALID_MANAGEMENT)
        _find(accounts.roles, request.role, ROLE_NOT_FOUND)
        await self._change(context, command)
        return etcd.AuthRoleDeleteResponse(header=context.header())

    async def _grant(
        self, context: Context, request: etcd.AuthRoleGrantPermissionRequest
    ) -> etcd.AuthRoleGrantPermissionResponse:
        self._authorize(context, wire.Submission(change_role=wire.ChangeRole(name=request.name)))
        accounts = await _read_accounts(context)
        if not request.HasField("perm"):
            raise EtcdError(PERMISSION_NOT_GIVEN)
        grant = grant_of(request.perm, context.keyspace)
        _find(accounts.roles, request.name, ROLE_NOT_FOUND)
        change = wire.ChangeRole(name=request.name, granted=[grant])
        # In etcd, a permission replaces the one for the same range, and root never loses access.
        if request.name != ROOT and not (grant.read and grant.write):
            change.revoked.add(
                key=grant.key, range_end=grant.range_end, read=not grant.read, write=not grant.write
            )
        await self._change(context, wire.Submission(change_role=change))
        return etcd.AuthRoleGrantPermissionResponse(header=context.header())

    async def _revoke(
        self, context: Context, request: etcd.AuthRoleRevokePermissionRequest
    ) -> etcd.AuthRoleRevokePermissionResponse:
        self._authorize(context, wire.Submission(change_role=wire.ChangeRole(name=request.role)))
        role = _find((await _read_accounts(context)).roles, request.role, ROLE_NOT_FOUND)
        if not request.key:
            raise EtcdError(PERMISSION_NOT_GRANTED)
        keys = context.keyspace.stored_range(request.key, request.range_end)
        grant = next((held for held in role.grants if (held.key, held.range_end) == keys), None)
        if grant is None:
            raise EtcdError(PERMISSION_NOT_GRANTED)
        if role.name == ROOT and grant == ALL_KEYS:
            raise EtcdError(INVALID_MANAGEMENT)
        change = wire.ChangeRole(name=role.name, revoked=[grant])
        await self._change(context, wire.Submission(change_role=change))
        return etcd.AuthRoleRevokePermissionResponse(header=context.header())

    # --- The catalog ---

    def _authorize(self, context: Context, change: wire.Submission) -> None:
        """Reject and audit `change` if the caller may not manage users."""
        # The leader would also deny the read of the accounts that comes first, but the audit record
        # of that read would not name the user or role that the caller tried to change.
        identity = context.backend.identity
        if identity is not None and (reason := self._guard.denial(identity, "users")):
            self._guard.audit_denial(context.exchange.caller, identity.name, change, reason)
            raise EtcdError(PERMISSION_DENIED)

    def _local_accounts(self) -> AccountTable:
        catalog = self._manager.directory.catalog
        if catalog is None:
            raise EtcdError(NO_LEADER)
        return catalog.accounts

    async def _change(self, context: Context, command: wire.Submission) -> None:
        """Apply `command`, which changes a user, a role or whether auth is enabled. Then wait
        briefly until this node enforces the change.
        """
        manager = self._manager
        version = self._local_accounts().version
        await change_catalog(context.client.caller, command, context.timeout())

        def is_applied() -> bool:
            catalog = manager.directory.catalog
            if catalog is None or catalog.accounts.version == version:
                return False
            # The new version may stem from an earlier change instead of `command`, so also wait
            # until the whole local log is applied.
            log = manager.replicas[CATALOG_GROUP].consensus.status()
            return log.applied >= log.last_index

        # A client may create a user and immediately log in as that user. The login must succeed,
        # because etcd's clients do not retry a rejected login.
        await _wait_briefly(is_applied)


async def _list_users(
    context: Context, request: etcd.AuthUserListRequest
) -> etcd.AuthUserListResponse:
    names = sorted(user.name for user in (await _read_accounts(context)).users)
    return etcd.AuthUserListResponse(header=context.header(), users=names)


async def _list_roles(
    context: Context, request: etcd.AuthRoleListRequest
) -> etcd.AuthRoleListResponse:
    names = sorted(role.name for role in (await _read_accounts(context)).roles)
    return etcd.AuthRoleListResponse(header=context.header(), roles=names)


async def _read_accounts(context: Context) -> wire.UsersResult:
    """Return the users and roles. Raise PermissionDenied without the capability ``users``."""
    query = wire.Query()
    query.users.SetInParent()
    return (await context.query(query, group=CATALOG_GROUP)).users


def _find[Named: (wire.User, wire.Role)](
    candidates: Iterable[Named], name: str, not_found: Failure
) -> Named:
    for candidate in candidates:
        if candidate.name == name:
            return candidate
    raise EtcdError(not_found)


def _user_name(context: Context) -> str | None:
    identity = context.backend.identity
    return None if identity is None else identity.name


@contextlib.contextmanager
def _login_errors(failure: Failure | None = None) -> Iterator[None]:
    """Convert LoginRejected to an EtcdError with `failure`. Without `failure`, wrong credentials
    get etcd's standard error, and other rejections keep their status and message.
    """
    try:
        yield
    except LoginRejected as rejection:
        if failure is None and rejection.is_wrong:
            failure = WRONG_CREDENTIALS
        raise EtcdError(failure or kvorum_failure(rejection.status, str(rejection))) from None


async def _wait_briefly(condition: Callable[[], bool]) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(APPLY_SECONDS_MAX):
            while not condition():
                await asyncio.sleep(POLL_SECONDS)
