"""The methods of `AsyncClient` for the cluster's members, limits, feature level and leaders.

The catalog has no sessions, so the client may resend only idempotent commands.
"""

import asyncio
from collections.abc import Collection, Mapping
from dataclasses import replace
from functools import partial

from kvorum._cluster import status as _status
from kvorum._core.endpoints import parse_address
from kvorum._core.results import DONE, MEMBERS, MEMBERSHIP, Decoder
from kvorum._core.routing import CATALOG_GROUP
from kvorum._errors import InvalidRequest, UnknownOutcome
from kvorum._io.caller import Caller
from kvorum._kv.key_value import KeyValue
from kvorum._operations import UINT32_MAX, as_text, as_whole
from kvorum._types import Duration
from kvorum._types.membership import Member, Membership
from kvorum_proto.command_pb2 import CommandBatch, Query, Result, Submission
from kvorum_proto.text.quoting import as_typed

NAME = "the name of the member"


class MemberMethods(KeyValue):
    async def members(self, *, timeout: Duration | None = None) -> tuple[Member, ...]:
        """List the members of the cluster, including those that are leaving.

        Args:
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Returns:
            One `Member` for each member of the cluster.

        Example::

            addresses = {member.name: member.address for member in await kv.members()}
            assert "n1" in addresses
        """
        return await _query_members(self._caller, MEMBERS, timeout)

    async def membership(self, *, timeout: Duration | None = None) -> Membership:
        """Return the members, the added nodes that have not joined yet, and the progress of
        membership changes.

        Methods such as `add_member` return once the cluster has durably recorded the change. The
        cluster then carries it out in small steps. Poll this method to see when they are done.

        Args:
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Returns:
            The current and the target membership.

        Example::

            while not (await kv.membership()).settled:
                await asyncio.sleep(0.1)
        """
        return await _query_members(self._caller, MEMBERSHIP, timeout)

    async def add_member(
        self,
        name: str,
        address: str,
        *,
        learner: bool = False,
        timeout: Duration | None = None,
    ) -> None:
        """Allow a new node to join. Start the node with `--join` afterwards.

        Args:
            name: The name of the new node.
            address: Its address, as `host:port`.
            learner: Replicate to the node, but give it no vote until `promote_member`.
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Raises:
            InvalidRequest: The name or address is in use, or the cluster would exceed 64 members
                or, if it has a single partition, seven voters.

        Example::

            await kv.add_member("n4", "10.0.0.4:7400", learner=True)
            assert [node.name for node in (await kv.membership()).expected] == ["n4"]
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
        timeout: Duration | None = None,
    ) -> None:
        """Replace a member with a new node. The member leaves once the new node has caught up.

        Start the new node with `--join`. If the same machine rejoins with an empty data directory,
        for example after a disk failure, omit `new_name` and `address`.

        Args:
            name: The member to replace.
            new_name: The name of the new node. Defaults to `name`.
            address: The address of the new node. Defaults to the member's address.
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Raises:
            InvalidRequest: The cluster rejects the replacement, for example because the member does
                not exist or is leaving, or another member has `new_name` or `address`.

        Example::

            await kv.replace_member("n3", new_name="n4", address="10.0.0.4:7400")
            assert (await kv.membership()).expected[0].replaces == "n3"
        """
        if not address:
            address = (await _member(self, name, timeout)).address
        address = parse_address(address)
        submission = Submission()
        submission.replace_member.name = as_text(name, NAME)
        submission.replace_member.new_name = as_text(new_name or name, NAME)
        submission.replace_member.address = address
        await _change(self._caller, submission, timeout)

    async def promote_member(self, name: str, *, timeout: Duration | None = None) -> None:
        """Promote a learner to a voter.

        Args:
            name: The name of the learner.
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Raises:
            InvalidRequest: The member does not exist, has not joined or is leaving, or a cluster
                with a single partition would exceed seven voters.

        Example::

            for member in await kv.members():
                if member.learner:
                    await kv.promote_member(member.name)
        """
        submission = Submission()
        submission.promote_member.name = as_text(name, NAME)
        await _change(self._caller, submission, timeout)

    async def remove_member(
        self, name: str, *, also: Collection[str] = (), timeout: Duration | None = None
    ) -> None:
        """Remove a member, or cancel the addition of a node that has not joined yet.

        Removal is permanent: the node's data directory can never rejoin this cluster. When the
        member has left, the cluster invalidates all tokens, and connected clients get new ones.

        Args:
            name: The name of the node.
            also: The members that the node is still replacing, which are removed with it. Include
                `name` if a leaving member has the same name.
            timeout: The deadline for each request, in seconds.

        Raises:
            InvalidRequest: The member does not exist or is still needed, for example because the
                other members cannot hold all replicas, or because it is replacing a member that
                is not in `also`. Also raised if `name` refers to two nodes.

        Example::

            await kv.add_member("n4", "10.0.0.4:7400")
            await kv.remove_member("n4")
            assert (await kv.membership()).expected == ()
        """
        submission = Submission()
        submission.remove_member.name = name = as_text(name, NAME)
        if isinstance(also, str | bytes):
            raise InvalidRequest(f"also must be a list of names, such as [{also!r}]")
        named = {as_text(other, NAME) for other in also}
        membership, replaced = await _query_replacement(self._caller, name, timeout)
        _check_unambiguous(membership, name, named)
        _check_removable(name, replaced, named)
        await _change(self._caller, submission, timeout)

    async def cancel_join(self, name: str, *, timeout: Duration | None = None) -> None:
        """Cancel `add_member` or `replace_member` for a node that has not joined yet.

        The member that the node was to replace stays. This method is safe
        to call again. Stop the new node first, and do not cancel from two clients concurrently: if
        the join completes or is cancelled during the call, the member named `name` is removed.

        Args:
            name: The name of the new node.
            timeout: The deadline for each request, in seconds.

        Raises:
            InvalidRequest: No node with this name is expected to join. Nothing was changed.
            UnknownOutcome: The response was lost, so the join may have been cancelled.

        Example::

            await kv.replace_member("n3")
            await kv.cancel_join("n3")
            assert (await kv.membership()).expected == ()
        """
        submission = Submission()
        submission.remove_member.name = name = as_text(name, NAME)
        membership, replaced = await _query_replacement(self._caller, name, timeout)
        if replaced:
            raise InvalidRequest(
                f"{name} has already joined to replace {' and '.join(sorted(replaced))}, which "
                f"cannot be cancelled, so nothing was changed; {_how_to_finish(name)}"
            )
        _check_cancellable(membership, name)
        # The catalog has one command for both purposes, so a second copy could remove a member.
        await _change(self._caller, submission, timeout, may_resend=False)

    async def drain_member(
        self, name: str, *, undo: bool = False, timeout: Duration | None = None
    ) -> None:
        """Move a member's partitions to other nodes, without removing the member.

        The move is complete when no partition in `Membership.groups` lists the member and
        `Membership.settled` is true.

        Args:
            name: The name of the member.
            undo: Allow the member to hold partitions again.
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Raises:
            InvalidRequest: The cluster has a single partition, the member does not exist or is
                being removed, or the other members cannot hold all replicas.

        Example::

            await kv.drain_member("n3", undo=True)  # after maintenance
            assert not any(member.draining for member in await kv.members())
        """
        submission = Submission()
        submission.drain_member.name = as_text(name, NAME)
        submission.drain_member.undo = undo
        await _change(self._caller, submission, timeout)

    async def move_member(
        self, name: str, address: str, *, timeout: Duration | None = None
    ) -> None:
        """Change a member's address. The member keeps its data and its vote.

        A node that restarts with a new address normally announces it. Use this method if the node
        cannot do so.

        Args:
            name: The name of the member.
            address: The new address, as `host:port`.
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Raises:
            InvalidRequest: The member does not exist.

        Example::

            member = (await kv.members())[0]
            await kv.move_member(member.name, member.address)  # pass the new address here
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

    async def set_replicas(self, replicas: int, *, timeout: Duration | None = None) -> None:
        """Change the number of voting replicas of every partition.

        Replicas are copied or deleted in the background, until `Membership.settled` is true.

        Args:
            replicas: The new number, from 1 to 7. Three replicas tolerate one failure, and five
                tolerate two.
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Raises:
            InvalidRequest: The cluster has too few members, `replicas` is below the write quorum,
                or the call lowers the number of replicas while a member is unreachable.

        Example::

            await kv.set_replicas(3)
            assert (await kv.membership()).replicas == 3
        """
        submission = Submission()
        submission.set_replicas.replicas = as_whole(replicas, "replicas", UINT32_MAX)
        await _change(self._caller, submission, timeout)

    async def raise_limits(
        self, limits: Mapping[str, int], *, timeout: Duration | None = None
    ) -> None:
        """Raise cluster limits, and wait until every partition uses them. This cannot be undone.

        Args:
            limits: The new values by option name, in the unit of the option.
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Raises:
            InvalidRequest: A name is not a cluster limit.
                Also raised if a value is below the current one, exceeds the limit's maximum, or
                would make responses or snapshot messages too large. Nothing was changed.
            UnknownOutcome: Not every partition confirmed the change in time. Retrying is safe.

        Example::

            await kv.raise_limits({"leases_max": 200_000})
        """
        if not isinstance(limits, Mapping) or not limits:
            raise InvalidRequest("limits must name a limit, as in {'leases_max': 200_000}")
        submission = Submission()
        wanted = submission.raise_limits.limits
        for name, value in limits.items():
            wanted[as_text(name, "the name of a limit")] = as_whole(value, name)
        deadline = asyncio.get_running_loop().time() + self._caller.seconds(timeout or None)
        await _change(self._caller, submission, timeout)
        await _await_limits(self._caller, wanted, deadline)

    async def raise_level(self, level: int, *, timeout: Duration | None = None) -> None:
        """Raise the cluster's feature level, to finish an upgrade.

        This cannot be undone, and releases that do not support the level can no longer be members.
        Nothing changes if the cluster is already at `level` or above.

        Args:
            level: The new feature level.
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Raises:
            InvalidRequest: A member, named in the message, does not support the level.

        Example::

            membership = await kv.membership()
            await kv.raise_level(membership.supported_level)
            assert (await kv.membership()).level == membership.supported_level
        """
        if level < 1:
            raise InvalidRequest(f"level is {level}; a feature level must be at least 1")
        submission = Submission()
        submission.raise_level.level = as_whole(level, "level", UINT32_MAX)
        await _change(self._caller, submission, timeout)
        directory = self._caller.dispatcher.directory
        directory.level = max(directory.level, level)  # the nodes announce it a few ticks later

    async def transfer_leadership(
        self, group: int, target: str = "", *, timeout: Duration | None = None
    ) -> None:
        """Request that a group's leader hand over to another node.

        The call returns once the leader has received the request. Use `cluster_status` to see the
        outcome.

        Args:
            group: The number of a partition, or 0 for the catalog, which stores members and users.
            target: The name of the new leader. By default the leader chooses one.
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Raises:
            InvalidRequest: The group does not exist.
            Unavailable: The group had no reachable leader until the deadline.

        Example::

            partition = await kv.partition_of("greeting")
            await kv.transfer_leadership(partition.group)
        """
        target = as_text(target, NAME)
        if group != CATALOG_GROUP:
            table = await self._caller.table("transfer_leadership", timeout or None)
            group = table.known(group)
        addresses = await self._caller.connections.addresses()
        seconds = self._caller.seconds(timeout or None)
        cluster_id = self._caller.dispatcher.cluster_id
        await _status.transfer_leadership(
            self._caller.environment.dial, addresses, group, target, seconds, cluster_id
        )


async def _query_replacement(
    caller: Caller, name: str, timeout: Duration | None
) -> tuple[Membership, set[str]]:
    """Return the membership, and the names of the members that would leave together with `name`."""

    def decode(result: Result) -> tuple[Membership, set[str]]:
        membership = MEMBERSHIP.decode(result)
        if any(node.name == name for node in membership.expected):
            return membership, set()  # the removal only cancels the join
        # A replacement inherits the ring number of the member that it replaces.
        members = result.members.members
        numbers = {one.ring_number for one in members if one.name == name and not one.leaving_since}
        return membership, {
            one.name
            for one in members
            if one.leaving_since and one.ring_number and one.ring_number in numbers
        }

    return await _query_members(caller, Decoder(MEMBERSHIP.arm, decode), timeout)


def _check_unambiguous(membership: Membership, name: str, also: set[str]) -> None:
    members = sum(member.name == name for member in membership.members)
    typed = as_typed(name)
    if members and any(node.name == name for node in membership.expected):
        raise InvalidRequest(
            f"{name} is both a member and a node that has not joined yet, so nothing was changed; "
            f"cancel the join with 'kvorum member cancel {typed}' first"
        )
    if members > 1 and name not in also:
        raise InvalidRequest(
            f"{name} is both a leaving member and a new one, so nothing was changed; to remove "
            f"both, run 'kvorum member remove {typed} --also {typed}'"
        )


def _check_removable(name: str, replaced: set[str], also: set[str]) -> None:
    if unrelated := sorted(also - replaced - {name}):
        raise InvalidRequest(
            f"{name} is not replacing {' or '.join(unrelated)}, so nothing was changed; remove "
            "each member separately"
        )
    if unnamed := sorted(replaced - also - {name}):
        flags = " ".join(f"--also {as_typed(other)}" for other in sorted(replaced - {name}))
        raise InvalidRequest(
            f"removing {name} would also remove {' and '.join(unnamed)}, which it is replacing, so "
            f"nothing was changed; {_how_to_finish(name)}; to remove them together, run "
            f"'kvorum member remove {as_typed(name)} {flags}'"
        )


def _how_to_finish(name: str) -> str:
    return (
        f"let {name} catch up, or replace it with 'kvorum member replace {as_typed(name)} "
        "NEW_NAME HOST:PORT'"
    )


def _check_cancellable(membership: Membership, name: str) -> None:
    expected = [node.name for node in membership.expected]
    if name not in expected:
        hint = "it may have joined or been cancelled already"
        if expected:
            hint = f"the expected nodes are {', '.join(expected)}"
        raise InvalidRequest(
            f"no node named {name!r} is expected to join, so nothing was changed; {hint}"
        )


async def _await_limits(caller: Caller, wanted: Mapping[str, int], deadline: float) -> None:
    """Wait until the leader of every partition reports at least the `wanted` limits."""
    table = await caller.table("raise_limits", None)
    has_leaders = partial(_status.has_leaders, table.groups)
    while (seconds := deadline - asyncio.get_running_loop().time()) > 0:
        dial = caller.environment.dial
        addresses = await caller.connections.addresses()
        status = await _status.cluster_status(
            dial, addresses, seconds, caller.dispatcher.cluster_id, until=has_leaders
        )
        reports = [usage for node in status.nodes for usage in node.limits if usage.group]
        are_raised = all(usage.limit >= wanted.get(usage.name, 0) for usage in reports)
        if has_leaders(status) and are_raised:
            return
        await asyncio.sleep(_status.LEADER_POLL_SECONDS)
    raise UnknownOutcome(
        "the cluster recorded the limits, but not every partition confirmed them in time; a "
        "partition switches as soon as it has a leader"
    )


async def _member(client: MemberMethods, name: str, timeout: Duration | None) -> Member:
    present = {member.name: member for member in await client.members(timeout=timeout)}
    if name not in present:
        known = ", ".join(sorted(present))
        raise InvalidRequest(f"no member is named {name!r}; the members are {known}")
    return present[name]


async def _query_members[T](caller: Caller, decoder: Decoder[T], timeout: Duration | None) -> T:
    _, timeout = await caller.connect("members", timeout)
    query = Query()
    query.members.SetInParent()
    route = caller.dispatcher.route(CATALOG_GROUP)
    return await caller.query(route, query, decoder, timeout)


async def _change(
    caller: Caller, submission: Submission, timeout: Duration | None, *, may_resend: bool = True
) -> None:
    _, timeout = await caller.connect("members", timeout)
    batch = CommandBatch(submissions=[submission])
    route = caller.dispatcher.route(CATALOG_GROUP)
    done = replace(DONE, request=submission.WhichOneof("command") or "")
    call, future = caller.start_idempotent(route, batch, done, timeout)
    call.repeatable = may_resend
    await caller.finish((call, future))
