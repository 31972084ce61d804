"""Who may call what on a node, where rights count: one table for frames, gRPC and HTTP.

What a call does to keys, members or users is judged later, request by request
(``multigroup/access.py``). Here stands what the call itself takes. ``docs/operate/security.md`` has
the same table for people, and a test compares them.
"""

import enum
from collections.abc import Callable, Mapping
from typing import Protocol, TypeAlias

import grpc

from kvorum_proto.command_pb2 import PERMISSION_DENIED, UNAUTHENTICATED, Error
from kvorum_proto.shorten import shorten
from kvorum_server.auth.permission_checks import judge_capability
from kvorum_server.auth.permissions import Capability
from kvorum_server.auth.tokens import Identity
from kvorum_server.multigroup.access import Access
from kvorum_server.transport.remote_caller import RemoteCaller


class Anybody(enum.Enum):
    """Who need not be a user."""

    AT_ALL = enum.auto()
    WITH_NODE_CERTIFICATE = enum.auto()


ANY_USER = None
TAKES: Mapping[str, Capability | Anybody | None] = {
    "KV/Session": ANY_USER,
    "KV/Execute": ANY_USER,
    "KV/Watch": ANY_USER,
    "Store/*": ANY_USER,
    "Cluster/Status": "status",
    "Cluster/TransferLeadership": "members",
    "Cluster/CompareStates": "members",
    "Cluster/Backup": "backup",
    "Auth/Login": Anybody.AT_ALL,
    "Auth/WhoAmI": Anybody.AT_ALL,
    "Peer/Exchange": Anybody.WITH_NODE_CERTIFICATE,
    "grpc.health.v1.Health/*": Anybody.AT_ALL,
    "grpc.reflection.v1alpha.ServerReflection/*": Anybody.AT_ALL,
    "/livez": Anybody.AT_ALL,
    "/readyz": Anybody.AT_ALL,
    "/metrics": "status",
    "/api/cluster": "status",
    "/api/keys": ANY_USER,
    "/": Anybody.AT_ALL,
}
"""By method, or by path; a star stands for all methods of a service, and ``/`` for the files of the
dashboard, which hold nothing of the cluster, and its login. Reflection tells what is in the source,
and grpcurl asks for it before a login."""


class Note(Protocol):
    """Writes a line of the audit log, see ``AuditLog``."""

    def __call__(
        self, *, user: str, address: str, act: str, about: object, outcome: str, reason: str = ""
    ) -> None: ...


FOR_EVER_SECONDS = 10 * 365 * 86_400
"""It never leaves the process but for other nodes, and a user's end is its end."""

Refuse: TypeAlias = Callable[[str, RemoteCaller], Error | None]
"""Why somebody may not call a method, or see a path; None: he may."""


def status_of(error: Error) -> grpc.StatusCode:
    """With which status of gRPC a call ends that is refused."""
    known = {
        PERMISSION_DENIED: grpc.StatusCode.PERMISSION_DENIED,
        UNAUTHENTICATED: grpc.StatusCode.UNAUTHENTICATED,
    }
    return known.get(error.code, grpc.StatusCode.UNAVAILABLE)


def taken_by(method: str) -> Capability | Anybody | None:
    """What a call of a method takes, or a look at a path."""
    if method in TAKES:
        return TAKES[method]
    if method.startswith("/") and not method.startswith("/api/"):
        return TAKES["/"]
    service = method.rpartition("/")[0]
    return TAKES.get(f"{service}/*", ANY_USER)


class CallGuard:
    """Knows callers by what they have shown; ``note`` writes the audit log."""

    def __init__(self, access: Access, note: Note) -> None:
        self._access = access
        self._note = note

    def identity(self, caller: RemoteCaller) -> Identity | None:
        """The user who calls; None: nobody in particular."""
        identity = self._access.identify(caller.names.user, caller.token)
        return None if isinstance(identity, Error) else identity

    def token(self, identity: Identity | None) -> str:
        """What this node shows to itself and others when it asks in the name of a user."""
        if identity is None or not self._access.can_issue:
            return ""
        return self._access.issue(identity, FOR_EVER_SECONDS)

    def denial(self, identity: Identity | None, capability: Capability) -> str:
        """Return why a user lacks a capability, without an audit line; empty if it has it."""
        rights = self._access.known_rights(identity)
        return "" if rights is None else judge_capability(rights, capability)

    def note_rejection(self, caller: RemoteCaller, method: str, reason: str) -> None:
        """Write an audit line for a call that was rejected for its connection or certificate."""
        self._note(
            user=caller.names.user,
            address=caller.address,
            act=shorten(method),
            about={},
            outcome="refused",
            reason=reason,
        )

    def refuse(self, method: str, caller: RemoteCaller) -> Error | None:
        """Why somebody may not call a method."""
        taken = taken_by(method)
        # A node reads the status of others, also before it joins their cluster.
        node = caller.names.node if taken == "status" else ""
        if isinstance(taken, Anybody) or (node and not self._access.is_removed_node(node)):
            return None
        error, identity = None, self._access.identify(caller.names.user, caller.token)
        if isinstance(identity, Error) and node and not caller.token:
            reason = f"the certificate is of node {node}, which was removed from this cluster"
            error, identity = Error(code=PERMISSION_DENIED, message=reason), None
        elif isinstance(identity, Error):
            error, identity = identity, None
        else:
            error = self._access.refuse(identity, taken)
        if error is not None or taken in ("members", "backup"):
            self._note(
                user=caller.names.user if identity is None else identity.name,
                address=caller.address,
                act=method,
                about={},
                outcome="done" if error is None else "refused",
                reason="" if error is None else error.message,
            )
        return error
