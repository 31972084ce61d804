"""Changing who belongs to the cluster: methods of AsyncClient.

An operator says what shall be, and the cluster gets there by itself, in small steps. So these calls
return when the catalog has noted it, and :func:`membership` tells how far the cluster has come. All
of them are idempotent and need no session: after UnknownOutcome simply repeat the call.
"""

from dataclasses import replace

from kvorum._cluster import status as _status
from kvorum._core.endpoints import parse_address
from kvorum._core.results import DONE, MEMBERS, MEMBERSHIP, Decoder, T_co
from kvorum._core.routing import CATALOG_GROUP
from kvorum._errors import InvalidRequest
from kvorum._io.caller import Caller
from kvorum._kv.key_value import KeyValue
from kvorum._operations import UINT32_MAX, as_text, as_whole
from kvorum._types import Member, Membership
from kvorum_proto.command_pb2 import CommandBatch, Query, Submission

NAME = "the name of the member"


class MemberMethods(KeyValue):
    """Membership methods of `AsyncClient`."""

    async def members(self, *, timeout: float | None = None) -> tuple[Member, ...]:
        """The nodes of the cluster, as its catalog knows them; those that are leaving included."""
        return await _ask(self._caller, MEMBERS, timeout)

    async def membership(self, *, timeout: float | None = None) -> Membership:
        """The nodes of the cluster, those that are expected, and how far its groups have followed."""
        return await _ask(self._caller, MEMBERSHIP, timeout)

    async def add_member(
        self,
        name: str,
        address: str,
        *,
        learner: bool = False,
        timeout: float | None = None,
    ) -> None:
        """A node of this name, reached at ``host:port``, may join: start it with ``--join`` then.

        A *learner* receives everything and does not vote until :meth:`promote_member`. Raises
        InvalidRequest with the reason when the cluster refuses: the name or address is taken, or there
        would be too many voters.
        """
        address = parse_address(address)
        submission = Submission()
        submission.add_member.name = as_text(name, NAME)
        submission.add_member.address = address
        submission.add_member.learner = learner
        await _change(self._caller, submission, timeout)

    async def replace_member(
        self,
        name: str,
        *,
        new_name: str = "",
        address: str = "",
        timeout: float | None = None,
    ) -> None:
        """A new node takes the places of a member, which leaves when the new one has caught up.

        Without ``new_name`` and ``address`` the new node has those of the old one: a machine that lost
        its disk and comes back empty. Start it with ``--join``. Raises InvalidRequest with the reason
        when the cluster refuses.
        """
        if not address:
            address = (await _member(self, name, timeout)).address
        address = parse_address(address)
        submission = Submission()
        submission.replace_member.name = as_text(name, NAME)
        submission.replace_member.new_name = as_text(new_name or name, NAME)
        submission.replace_member.address = address
        await _change(self._caller, submission, timeout)

    async def promote_member(self, name: str, *, timeout: float | None = None) -> None:
        """A learner shall vote. Raises InvalidRequest when nobody has that name, or too many vote."""
        submission = Submission()
        submission.promote_member.name = as_text(name, NAME)
        await _change(self._caller, submission, timeout)

    async def remove_member(self, name: str, *, timeout: float | None = None) -> None:
        """A member leaves, or a node is expected no more.

        Raises InvalidRequest with the reason when a group could not do without it now. The identity
        of a removed node never comes back: its data directory is of no use to this cluster any more.
        """
        submission = Submission()
        submission.remove_member.name = as_text(name, NAME)
        await _change(self._caller, submission, timeout)

    async def drain_member(
        self, name: str, *, undo: bool = False, timeout: float | None = None
    ) -> None:
        """A member gives its partitions to others and stays a member; with ``undo`` it may hold some
        again.

        For clusters with several partitions. Raises InvalidRequest with the reason when the others
        could not hold everything.
        """
        submission = Submission()
        submission.drain_member.name = as_text(name, NAME)
        submission.drain_member.undo = undo
        await _change(self._caller, submission, timeout)

    async def move_member(self, name: str, address: str, *, timeout: float | None = None) -> None:
        """A member is reached at another ``host:port`` from now on; it keeps its data and its vote.

        A node that is started with its new address says so itself. This is for one that cannot be
        reached for it. Raises InvalidRequest when nobody has that name.
        """
        member = await _member(self, name, timeout)
        submission = Submission()
        submission.set_member.identity = member.identity
        submission.set_member.name = member.name
        submission.set_member.address = parse_address(address)
        submission.set_member.supported_level = member.supported_level
        submission.set_member.zone = member.zone
        submission.set_member.weight = member.weight
        await _change(self._caller, submission, timeout)

    async def raise_level(self, level: int, *, timeout: float | None = None) -> None:
        """The cluster may use everything that programs of this feature level know.

        For the end of an upgrade: from then on no older program can be a member, and there is no way
        back. Raises InvalidRequest with the name of a member that does not support the level.
        Nothing changes if the cluster is at ``level`` or above.
        """
        if level < 1:
            raise InvalidRequest(f"feature levels begin at 1, not {level}")
        submission = Submission()
        submission.raise_level.level = as_whole(level, "level", UINT32_MAX)
        await _change(self._caller, submission, timeout)

    async def transfer_leadership(
        self, group: int, target: str = "", *, timeout: float | None = None
    ) -> None:
        """Asks the leader of a group to hand over to the node of that name (default: the best one).

        Returns when the leader has been told; look at :meth:`cluster_status` for the outcome. Raises
        InvalidRequest for a group that is neither the catalog (0) nor a partition.
        """
        target = as_text(target, NAME)
        if group != CATALOG_GROUP:
            group = (await self._caller.table("transfer_leadership", timeout or None)).known(group)
        addresses = await self._caller.connections.addresses()
        seconds, cluster_id = (
            self._caller.seconds(timeout or None),
            self._caller.dispatcher.cluster_id,
        )
        await _status.transfer_leadership(
            self._caller.environment.dial, addresses, group, target, seconds, cluster_id
        )


async def _member(client: MemberMethods, name: str, timeout: float | None) -> Member:
    present = {member.name: member for member in await client.members(timeout=timeout)}
    if name not in present:
        known = ", ".join(sorted(present))
        raise InvalidRequest(f"no member is named {name!r}; the members are {known}")
    return present[name]


async def _ask(caller: Caller, decoder: Decoder[T_co], timeout: float | None) -> T_co:
    await caller.table("members", timeout)
    query = Query()
    query.members.SetInParent()
    route = caller.dispatcher.route(CATALOG_GROUP)
    return await caller.query(route, query, decoder, timeout)


async def _change(caller: Caller, submission: Submission, timeout: float | None) -> None:
    await caller.table("members", timeout)
    batch = CommandBatch(submissions=[submission])
    route = caller.dispatcher.route(CATALOG_GROUP)
    done = replace(DONE, request=submission.WhichOneof("command") or "")
    await caller.finish(caller.start_idempotent(route, batch, done, timeout))
