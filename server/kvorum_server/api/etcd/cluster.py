"""The ``Cluster`` service. A member has one address, which serves as its peer and client URL."""

from collections.abc import Iterable
from urllib.parse import urlsplit

from kvorum_proto import command_pb2 as wire
from kvorum_proto import etcd_pb2 as etcd
from kvorum_server.api.backend.backend import NodeParts
from kvorum_server.api.backend.statuses import NO_LEADER, etcd_failure
from kvorum_server.api.etcd.context import Context, EtcdMethod, unary, unimplemented
from kvorum_server.api.etcd.errors import EtcdError, kvorum_failure
from kvorum_server.transport.call_guard import CallGuard
from kvorum_server.transport.status import Status
from kvorum_server.types import CATALOG_GROUP

MEMBER_NOT_FOUND = etcd_failure(Status.NOT_FOUND, "member not found")
NOT_A_LEARNER = etcd_failure(Status.FAILED_PRECONDITION, "can only promote a learner member")
INVALID_URLS = etcd_failure(Status.INVALID_ARGUMENT, "given member URLs are invalid")
URL_EXISTS = etcd_failure(Status.FAILED_PRECONDITION, "Peer URLs already exists")
SEVERAL_URLS = kvorum_failure(
    Status.INVALID_ARGUMENT, "a member has only one address; give exactly one peer URL"
)
REPLACEMENT_PENDING = kvorum_failure(
    Status.FAILED_PRECONDITION,
    "a node with the same name is expected to replace this member; cancel the replacement with "
    "'kvorum member cancel NAME' first",
)


class ClusterService:
    def __init__(self, node: NodeParts, guard: CallGuard) -> None:
        self._node = node
        self._guard = guard
        self.methods: dict[str, EtcdMethod] = {
            "MemberList": unary(etcd.MemberListRequest, self._list),
            "MemberAdd": unimplemented(
                "a new member needs a name, which etcd's MemberAdd request does not carry; "
                "run 'kvorum member add NAME ADDRESS'"
            ),
            "MemberRemove": unary(etcd.MemberRemoveRequest, self._remove),
            "MemberUpdate": unary(etcd.MemberUpdateRequest, self._update),
            "MemberPromote": unary(etcd.MemberPromoteRequest, self._promote),
        }

    async def _list(
        self, context: Context, request: etcd.MemberListRequest
    ) -> etcd.MemberListResponse:
        # etcd's clients find their endpoints with this call, so it must work for every user. A
        # linearizable read of the members requires the capability "status".
        if request.linearizable and not self._guard.denial(context.backend.identity, "status"):
            members = await _current_members(context)
        elif (catalog := self._node.manager.directory.catalog) is not None:
            members = [member for member in catalog.members() if not member.leaving_since]
        else:
            raise EtcdError(NO_LEADER)
        return etcd.MemberListResponse(
            header=context.header(), members=self._convert(context, members)
        )

    async def _remove(
        self, context: Context, request: etcd.MemberRemoveRequest
    ) -> etcd.MemberRemoveResponse:
        members = await _current_members(context)
        member = _find(members, request.ID)
        membership = await context.client.membership(timeout=context.timeout())
        if any(node.name == member.name for node in membership.expected):
            raise EtcdError(REPLACEMENT_PENDING)
        # The id is unambiguous, even if a leaving member has the same name.
        await context.client.remove_member(
            member.name, also=[member.name], timeout=context.timeout()
        )
        members.remove(member)
        return etcd.MemberRemoveResponse(
            header=context.header(), members=self._convert(context, members)
        )

    async def _update(
        self, context: Context, request: etcd.MemberUpdateRequest
    ) -> etcd.MemberUpdateResponse:
        if len(request.peerURLs) > 1:
            raise EtcdError(SEVERAL_URLS)
        address = _address_in(request.peerURLs[0] if request.peerURLs else "")
        members = await _current_members(context)
        member = _find(members, request.ID)
        if any(other.address == address for other in members if other is not member):
            raise EtcdError(URL_EXISTS)
        await context.client.move_member(member.name, address, timeout=context.timeout())
        member.address = address
        return etcd.MemberUpdateResponse(
            header=context.header(), members=self._convert(context, members)
        )

    async def _promote(
        self, context: Context, request: etcd.MemberPromoteRequest
    ) -> etcd.MemberPromoteResponse:
        members = await _current_members(context)
        member = _find(members, request.ID)
        if not member.learner:
            raise EtcdError(NOT_A_LEARNER)
        await context.client.promote_member(member.name, timeout=context.timeout())
        member.learner = False
        return etcd.MemberPromoteResponse(
            header=context.header(), members=self._convert(context, members)
        )

    def _convert(self, context: Context, members: Iterable[wire.MemberInfo]) -> list[etcd.Member]:
        # During a migration to TLS both schemes work, and a client keeps the one that it uses.
        is_tls = context.exchange.caller.is_encrypted or not self._node.config.accepts_plaintext
        scheme = "https" if is_tls else "http"
        return [
            etcd.Member(
                ID=member.identity,
                name=member.name,
                peerURLs=[f"{scheme}://{member.address}"],
                clientURLs=[f"{scheme}://{member.address}"],
                isLearner=member.learner,
            )
            for member in sorted(members, key=lambda member: member.identity)
        ]


async def _current_members(context: Context) -> list[wire.MemberInfo]:
    """Return the members from a linearizable read, without those that are being removed."""
    query = wire.Query()
    query.members.SetInParent()
    result = await context.query(query, group=CATALOG_GROUP)
    return [member for member in result.members.members if not member.leaving_since]


def _find(members: Iterable[wire.MemberInfo], identity: int) -> wire.MemberInfo:
    for member in members:
        if member.identity == identity:
            return member
    raise EtcdError(MEMBER_NOT_FOUND)


def _address_in(url: str) -> str:
    """Return the ``host:port`` of a peer URL. Raise EtcdError if the URL has any other part.

    >>> _address_in("https://[::1]:7400")
    '[::1]:7400'
    """
    try:
        parts = urlsplit(url)
        is_valid = parts.hostname and parts.port and "@" not in parts.netloc
    except ValueError:
        raise EtcdError(INVALID_URLS) from None
    if not is_valid or url not in (f"http://{parts.netloc}", f"https://{parts.netloc}"):
        raise EtcdError(INVALID_URLS)
    return parts.netloc
