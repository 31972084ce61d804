"""Decides whether a client may call a method when authentication is enabled.

The table ``REQUIREMENTS`` applies to gRPC, HTTP and the frame protocol alike. A test compares it
with the table in ``docs/operate/security.md``.

A call can carry many requests, such as reads and writes of keys. ``multigroup/access.py`` checks
the permissions for each of those requests.
"""

import enum
from collections.abc import Mapping
from typing import Protocol, get_args

from kvorum_proto.command_pb2 import PERMISSION_DENIED, UNAUTHENTICATED, Error, Submission
from kvorum_proto.text.shorten import shorten
from kvorum_proto.wire.relay import RELAY
from kvorum_server.auth.auditor import described
from kvorum_server.auth.permission_checks import authorize_capability
from kvorum_server.auth.permissions import Capability, Permissions
from kvorum_server.auth.subjects import FIRST_KEY
from kvorum_server.auth.tokens import Identity, is_renewable
from kvorum_server.multigroup.access import Access
from kvorum_server.transport.remote_caller import RemoteCaller
from kvorum_server.transport.status import Status


class NoLogin(enum.Enum):
    """The access rule for a method that needs no login."""

    PUBLIC = enum.auto()
    NODE_CERTIFICATE = enum.auto()


class Unlisted(enum.Enum):
    """The access rule for a method that is missing from ``REQUIREMENTS``."""

    DENIED = enum.auto()


ANY_USER = None
REQUIREMENTS: Mapping[str, Capability | NoLogin | None] = {
    "KV/Session": ANY_USER,
    "KV/Execute": ANY_USER,
    "KV/Watch": ANY_USER,
    "Store/*": ANY_USER,
    "Cluster/Relay": ANY_USER,
    "Cluster/Status": "status",
    "Cluster/TransferLeadership": "members",
    "Cluster/CompareStates": "members",
    "Cluster/Reclaim": "members",
    "Cluster/Backup": "backup",
    "Auth/Login": NoLogin.PUBLIC,
    "Auth/WhoAmI": NoLogin.PUBLIC,
    "Peer/Exchange": NoLogin.NODE_CERTIFICATE,
    "Peer/Relay": NoLogin.NODE_CERTIFICATE,
    "etcdserverpb.KV/*": ANY_USER,
    "etcdserverpb.Watch/*": ANY_USER,
    "etcdserverpb.Lease/*": ANY_USER,
    "etcdserverpb.Cluster/*": ANY_USER,
    "etcdserverpb.Maintenance/*": "status",
    "etcdserverpb.Maintenance/Status": ANY_USER,
    "etcdserverpb.Maintenance/Alarm": ANY_USER,
    "etcdserverpb.Maintenance/Snapshot": "backup",
    "etcdserverpb.Maintenance/Defragment": "members",
    "etcdserverpb.Maintenance/MoveLeader": "members",
    "etcdserverpb.Auth/*": ANY_USER,
    "etcdserverpb.Auth/Authenticate": NoLogin.PUBLIC,
    "etcdserverpb.Auth/AuthStatus": NoLogin.PUBLIC,
    "v3lockpb.Lock/*": ANY_USER,
    "v3electionpb.Election/*": ANY_USER,
    "grpc.health.v1.Health/*": NoLogin.PUBLIC,
    "grpc.reflection.v1.ServerReflection/*": NoLogin.PUBLIC,
    "grpc.reflection.v1alpha.ServerReflection/*": NoLogin.PUBLIC,
    "/livez": NoLogin.PUBLIC,
    "/readyz": NoLogin.PUBLIC,
    "/metrics": "status",
    "/api/cluster": "status",
    "/api/leases": "status",
    "/api/viewer": ANY_USER,
    "/api/keys": ANY_USER,
    "/api/key": ANY_USER,
    "/api/history": ANY_USER,
    "/api/change": ANY_USER,
    "/api/recipes": ANY_USER,
    "/api/lease": ANY_USER,
    "/v1/kv": ANY_USER,
    "/v1/kv/*": ANY_USER,
    "/v1/watch": ANY_USER,
    "/v1/openapi.json": NoLogin.PUBLIC,
    "/version": NoLogin.PUBLIC,
    "/health": NoLogin.PUBLIC,
    "/login": NoLogin.PUBLIC,
    "/logout": NoLogin.PUBLIC,
    "/": NoLogin.PUBLIC,
}
"""Maps each RPC method or HTTP path to the login or capability that a caller needs.

``Service/*`` matches all methods of a service, and ``/v1/kv/*`` matches the URL of any stored key.
``/`` matches the dashboard's static files, which contain no cluster data. gRPC reflection
is public because it exposes only the public schema, and grpcurl calls it before logging in.
"""

ETCD_HEALTH_METHODS = ("etcdserverpb.Maintenance/Status", "etcdserverpb.Maintenance/Alarm")
"""Like the methods that need ``status``, these also accept the certificate of a node."""


class AuditWriter(Protocol):
    """Writes one audit log record. ``node.audit_log.AuditLog`` defines the fields."""

    def __call__(
        self,
        *,
        user: str,
        address: str,
        act: str,
        about: object,
        outcome: str,
        reason: str = "",
        via: str = "",
    ) -> None: ...


INTERNAL_TOKEN_SECONDS = 10 * 365 * 86_400
"""The lifetime of the tokens for forwarded requests. It can be long, because they are sent only to
nodes and become invalid when the user is deleted.
"""


class Authorize(Protocol):
    """The type of :meth:`CallGuard.authorize`."""

    def __call__(
        self, method: str, caller: RemoteCaller, is_recheck: bool = False, /
    ) -> Error | None: ...


def status_of(error: Error) -> Status:
    known = {
        PERMISSION_DENIED: Status.PERMISSION_DENIED,
        UNAUTHENTICATED: Status.UNAUTHENTICATED,
    }
    return known.get(error.code, Status.UNAVAILABLE)


def requirement_of(method: str) -> Capability | NoLogin | Unlisted | None:
    if method in REQUIREMENTS:
        return REQUIREMENTS[method]
    service = method.rpartition("/")[0]
    return REQUIREMENTS.get(f"{service}/*", Unlisted.DENIED)


class CallGuard:
    """Authenticates and authorizes callers, and audits denials and the calls that need the
    capability ``members`` or ``backup``.
    """

    def __init__(self, access: Access, write_audit: AuditWriter) -> None:
        self._access = access
        self._write_audit = write_audit

    def accounts_version(self) -> object:
        """Return a value whose change invalidates cached decisions.

        The value changes when the accounts change or become stale. It also changes with each second
        of log time, because tokens expire in log time.
        """
        access = self._access
        return access.version, access.log_time // 1000

    def identity(self, caller: RemoteCaller) -> Identity | None:
        identity = self._access.identify(caller.names.user, caller.token)
        return None if isinstance(identity, Error) else identity

    def is_administrator(self, identity: Identity) -> bool:
        """Return whether `identity` is an administrator, as far as this node knows."""
        permissions = self._access.known_permissions(identity)
        return permissions is not None and permissions.is_administrator

    def may_read(self, identity: Identity | None, key: bytes) -> bool:
        """Return whether `identity` may read `key`, as far as this node knows."""
        if not self._access.is_enforced:
            return True
        permissions = self._access.known_permissions(identity)
        return permissions is not None and permissions.may_read(key)

    def permissions(self, identity: Identity | None) -> Permissions:
        """Return what `identity` may do, as far as this node knows."""
        if not self._access.is_enforced:
            return Permissions((FIRST_KEY,), (FIRST_KEY,), frozenset(get_args(Capability)))
        return self._access.known_permissions(identity) or Permissions.of(())

    def token(self, identity: Identity | None) -> str:
        """Return a token for requests on behalf of `identity`, or "" if none can be issued."""
        if identity is None or not self._access.can_issue:
            return ""
        return self._access.issue(identity, INTERNAL_TOKEN_SECONDS)

    def denial(self, identity: Identity | None, capability: Capability) -> str | None:
        """Return an error message if `identity` is known to lack `capability`. Nothing is
        audited.
        """
        permissions = self._access.known_permissions(identity)
        error = None if permissions is None else authorize_capability(permissions, capability)
        return None if error is None else error.message

    def audit_denial(
        self, caller: RemoteCaller, user: str, change: Submission, reason: str
    ) -> None:
        """Record that `user` may not make `change`, which is therefore not sent to the leader."""
        act, about = described(change)
        self._write_audit(
            user=user,
            address=caller.address,
            act=act,
            about=about,
            outcome="refused",
            reason=reason,
        )

    def audit_rejection(self, caller: RemoteCaller, method: str, reason: str) -> None:
        """Record a call that was rejected before its user was authenticated."""
        self._write_audit(
            user=caller.names.user,
            address=caller.address,
            via=caller.via,
            act=shorten(method),
            about={},
            outcome="refused",
            reason=reason,
        )

    def authorize(
        self, method: str, caller: RemoteCaller, is_recheck: bool = False
    ) -> Error | None:
        """Return the error to reply with, or None if `caller` may call `method`.

        `is_recheck` means that the call was admitted earlier. A recheck is audited only if it
        fails, and ignores the expiry of a renewable token.
        """
        if is_recheck and method == RELAY:
            return None  # the member that serves the call rechecks it, and may replace its token
        required = requirement_of(method)
        if isinstance(required, Unlisted):
            if not self._access.is_enforced:
                return None
            reason = f"no permission allows {shorten(method)!r} while auth is enabled"
            self.audit_rejection(caller, method, reason)
            return Error(code=PERMISSION_DENIED, message=reason)
        if isinstance(required, NoLogin):
            return None  # `TlsPolicy` checks NODE_CERTIFICATE
        # A node certificate suffices for the status, which a node reads even before it is a member.
        node = caller.names.node if required == "status" or method in ETCD_HEALTH_METHODS else ""
        if node and not self._access.is_removed_node(node):
            return None
        may_renew = is_renewable(caller.token)
        identity = self._access.identify(
            caller.names.user, caller.token, allow_expired=is_recheck and may_renew
        )
        error: Error | None
        if isinstance(identity, Error):
            error = identity
            if node and not caller.token:  # a node that was not removed was admitted above
                reason = f"the certificate is of node {node}, which was removed from this cluster"
                error = Error(code=PERMISSION_DENIED, message=reason)
            user = caller.names.user
        else:
            error = self._access.check_capability(identity, required)
            if may_renew and error is None and identity is not None:
                self._access.used_tokens.add(caller.token)  # schedules its renewal
            user = caller.names.user if identity is None else identity.name
        audits_success = required in ("members", "backup") and not is_recheck
        if error is not None or audits_success:
            self._write_audit(
                user=user,
                address=caller.address,
                via=caller.via,
                act=method,
                about={},
                outcome="done" if error is None else "refused",
                reason="" if error is None else error.message,
            )
        return error
