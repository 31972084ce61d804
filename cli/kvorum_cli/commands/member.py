"""``kvorum member``: list and change the cluster membership.

The operator declares the target membership, and the cluster converges to it in steps that each
preserve a quorum. Each command prints the recorded change. By default, ``add`` and ``replace`` do
not wait for the groups to change, because their node must first be started. Ctrl-C stops only the
waiting.

Unknown member names are rejected here, with a suggestion. Most other errors come from the cluster.
"""

import asyncio
import difflib
import sys
from collections.abc import Callable, Iterable
from pathlib import Path

import click

from kvorum import AsyncClient, ClusterStatus, Member, Membership
from kvorum_cli.calls import call
from kvorum_cli.commands.new_member import setup_for
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.internals.features import CATALOG_GROUP
from kvorum_cli.settings import (
    Command,
    CommandGroup,
    Number,
    UserPath,
    settings,
    show_help_without_subcommand,
)
from kvorum_cli.views.output import write_json, write_line, write_stderr
from kvorum_cli.views.table import (
    MemberView,
    console,
    member_table,
    member_views,
    print_renderables,
)
from kvorum_proto.text.quoting import as_typed

POLL_SECONDS = 0.2
STATUS_SECONDS_MAX = 2.0
"""A node that does not respond within this time is shown as unreachable."""

wait_option = click.option(
    "--wait/--no-wait", default=True, help="Wait until the groups have changed. [--wait]"
)
start_option = click.option(
    "--wait/--no-wait",
    default=False,
    help="Wait until the node has joined and the groups have changed. [--no-wait]",
)
directory_option = click.option(
    "--directory",
    type=UserPath(file_okay=False, path_type=Path),
    metavar="DIRECTORY",
    help="Directory of 'kvorum cluster create': write the new node's file, and update the others.",
)
zone_option = click.option("--zone", metavar="ZONE", help="With --directory: the new node's zone.")


@click.group(cls=CommandGroup)
@click.pass_context
def member(context: click.Context) -> None:
    show_help_without_subcommand(context)


# --- list ---


@member.command(
    "list",
    cls=Command,
    examples="""
    kvorum member list
    kvorum member list --output json
    """,
)
def list_members() -> None:
    """List the members and their state.

    Shows voters, learners, nodes that are expected to join, and nodes that are leaving.
    """

    async def run(client: AsyncClient) -> tuple[Membership, ClusterStatus]:
        membership = await client.membership()
        timeout = min(settings().timeout_seconds, STATUS_SECONDS_MAX)
        return membership, await client.cluster_status(timeout=timeout)

    membership, status = call(run)
    views = member_views(membership, status)
    if settings().json:
        write_json(_json_members(membership, views))
        return
    print_renderables(console(settings().color), member_table(views))


def _json_members(membership: Membership, views: list[MemberView]) -> dict[str, object]:
    return {
        "members": [
            {
                "name": view.name,
                "address": view.address,
                "role": view.role,
                "state": view.state,
                "lag": view.lag,
                "identity": view.identity or None,
                "supported_level": view.supported_level,
                "replaces": view.replaces or None,
                "zone": view.zone,
                "weight": view.weight,
                "partitions": view.partitions,
            }
            for view in views
        ],
        "groups": [
            {
                "group": group.group,
                "voters": list(group.voters),
                "learners": list(group.learners),
                "settled": group.settled,
            }
            for group in membership.groups
        ],
    }


# --- Changes ---


@member.command(
    cls=Command,
    examples="""
    kvorum member add n4 10.0.0.4:7400 --directory prod
    kvorum member add n5 10.0.0.5:7400 --learner
    """,
)
@click.argument("name")
@click.argument("address", metavar="HOST:PORT")
@click.option(
    "--learner", is_flag=True, help="Add a learner: it replicates data but does not vote."
)
@directory_option
@zone_option
@start_option
def add(
    name: str, address: str, learner: bool, directory: Path | None, zone: str | None, wait: bool
) -> None:
    """Add a node, and write its file or print its options.

    HOST:PORT is the address that the other nodes use to reach the new node. Without --learner, the
    node becomes a voter once it has caught up.
    """
    _check_address(address)
    setup = setup_for(directory, zone)

    async def run(client: AsyncClient) -> None:
        setup.prepare(name, address, await client.membership())
        await client.add_member(name, address, learner=learner)
        setup.complete(await client.membership(), {"added": name})
        if wait:
            done = f"{name} is a member"
            await await_change(client, lambda now: remaining_to_join(now, name), done)

    call(run, name)


@member.command(
    cls=Command,
    examples="""
    kvorum member replace n2 n5 10.0.0.5:7400 --directory prod
    kvorum member replace n2
    """,
)
@click.argument("name")
@click.argument("new_name", required=False)
@click.argument("address", metavar="[HOST:PORT]", required=False)
@directory_option
@zone_option
@start_option
def replace(
    name: str,
    new_name: str | None,
    address: str | None,
    directory: Path | None,
    zone: str | None,
    wait: bool,
) -> None:
    """Replace a member with a new node.

    Writes the new node's file, or prints its options. The old member, which may be down, is removed
    once the new one has caught up. Without NEW_NAME and HOST:PORT, the new node reuses the old
    name, address and zone; use this for a machine that lost its disk.
    """
    if new_name is not None and address is None:
        raise click.UsageError(
            "the new node's address is missing: give both NEW_NAME and HOST:PORT, or omit both "
            "to reuse the name and address of the old member"
        )
    if address is not None:
        _check_address(address)
    setup = setup_for(directory, zone)

    async def run(client: AsyncClient) -> None:
        old = await _find(client, name)
        newcomer = new_name or name
        target = address or old.address
        setup.prepare(newcomer, target, await client.membership())
        await client.replace_member(name, new_name=newcomer, address=target)
        setup.complete(await client.membership(), {"replaced": name, "by": newcomer})
        if wait:
            done = f"{newcomer} has replaced {name}"
            await await_change(client, lambda now: remaining_to_join(now, newcomer), done)

    call(run, name)


@member.command(cls=Command, examples="kvorum member cancel n4")
@click.argument("name")
def cancel(name: str) -> None:
    """Cancel a pending addition or replacement.

    NAME is the new node; stop it first if it is running. The member that it was to replace stays.
    If NAME has joined or was cancelled already, the command changes nothing and exits with 5.
    """
    call(lambda client: client.cancel_join(name), name)
    _print_result({"cancelled": name}, f"{name} is no longer expected to join")


@member.command(cls=Command, examples="kvorum member promote n5")
@click.argument("name")
@wait_option
def promote(name: str, wait: bool) -> None:
    """Promote a learner to voter once it has caught up."""

    async def run(client: AsyncClient) -> None:
        await _find(client, name)  # rejects an unknown name
        await client.promote_member(name)
        _print_result({"promoted": name}, f"{name} will become a voter")
        if wait:
            await await_change(client, lambda now: remaining_to_join(now, name), f"{name} votes")

    call(run, name)


@member.command(cls=Command, examples="kvorum member remove n2")
@click.argument("name")
@click.option(
    "--also",
    multiple=True,
    metavar="OLD",
    help="Also remove OLD, which NAME is still replacing; repeatable.",
)
@wait_option
def remove(name: str, also: tuple[str, ...], wait: bool) -> None:
    """Remove a member, or a node that has not joined yet.

    Rejected if a group would lose its quorum of connected nodes. A removed node stops
    automatically, and its data directory cannot rejoin the cluster. Because that directory holds
    the key that signs tokens, the cluster then replaces the key.

    Also rejected if NAME refers to both a member and its replacement. To cancel a replacement, use
    'kvorum member cancel'.
    """

    async def run(client: AsyncClient) -> None:
        await _find(client, name, expected=True)  # rejects an unknown name
        membership = await client.membership()
        is_expected = name in {node.name for node in membership.expected}
        await client.remove_member(name, also=also)
        if is_expected:
            _print_result({"removed": name}, f"{name} is no longer expected to join")
            return
        names = " and ".join(dict.fromkeys((name, *also)))
        _print_result({"removed": name}, f"{names} will be removed")
        if wait:
            # Wait with the same client, which has discovered all members. A new client would know
            # only the configured endpoints, which may name only the node that is leaving.
            await await_change(client, remaining_to_converge, f"{name} is no longer a member")

    call(run, name)


@member.command(
    cls=Command,
    examples="""
    kvorum member drain n4
    kvorum member drain n4 --undo
    """,
)
@click.argument("name")
@click.option("--undo", is_flag=True, help="Allow the member to hold partitions again.")
@wait_option
def drain(name: str, undo: bool, wait: bool) -> None:
    """Move all partitions off a member without removing it.

    Use it before long maintenance, or to check that the other nodes can carry the load. Requires a
    cluster with several partitions, and enough other nodes to hold them.
    """

    async def run(client: AsyncClient) -> None:
        await _find(client, name)  # rejects an unknown name
        await client.drain_member(name, undo=undo)
        if undo:
            _print_result({"filled": name}, f"{name} may hold partitions again")
            return
        _print_result({"drained": name}, f"{name} will be drained")
        if wait:
            done = f"{name} holds no partition"
            await await_change(client, lambda now: remaining_to_drain(now, name), done)

    call(run, name)


@member.command(
    cls=Command,
    examples="""
    kvorum member transfer n2
    kvorum member transfer n2 --group 1
    """,
)
@click.argument("name")
@click.option("--group", type=Number(0), metavar="N", help="Only this group. [all]")
@wait_option
def transfer(name: str, group: int | None, wait: bool) -> None:
    """Transfer leadership to a member.

    Applies to every group in which NAME votes, unless --group is given. Exits with 4 if NAME does
    not become leader in time. With several partitions, leadership returns to the preferred leaders
    after a few seconds.
    """

    async def run(client: AsyncClient) -> list[int]:
        await _find(client, name)  # rejects an unknown name
        membership = await client.membership()
        voting = [layout.group for layout in membership.groups if name in layout.voters]
        if group is not None and group not in voting:
            raise Stop(
                Exit.REFUSED,
                f"cannot transfer leadership to {name}: it is not a voter in group {group}",
            )
        wanted = voting if group is None else [group]
        for number in wanted:
            await client.transfer_leadership(number, name)
        return wanted

    wanted = call(run, name)
    _print_result({"leader": name, "groups": wanted}, f"{name} will lead {_named_groups(wanted)}")
    if wait:
        call(lambda client: _await_leader(client, name, wanted), name)


@member.command(cls=Command, examples="kvorum member move n2 10.0.1.2:7400")
@click.argument("name")
@click.argument("address", metavar="HOST:PORT")
def move(name: str, address: str) -> None:
    """Change the address of a member.

    The member keeps its data and its vote. A node that restarts with a new address normally reports
    it automatically; use this command if the node cannot.
    """
    _check_address(address)

    async def run(client: AsyncClient) -> None:
        await _find(client, name)  # rejects an unknown name
        await client.move_member(name, address)

    call(run, name)
    _print_result({"moved": name, "address": address}, f"{name} is reached at {address}")


# --- Names ---


async def _find(client: AsyncClient, name: str, *, expected: bool = False) -> Member:
    membership = await client.membership()
    present = {node.name: node for node in membership.members}
    if name in present:
        return present[name]
    expected_members = {node.name: node for node in membership.expected}
    if expected and name in expected_members:
        return Member(0, name, expected_members[name].address)  # its identity is not known yet
    if name in expected_members:
        raise Stop(
            Exit.REFUSED,
            f"node {name} was added to the cluster but has not joined yet; start it, or run "
            f"'kvorum member cancel {as_typed(name)}'",
        )
    names = sorted(present)
    close_matches = difflib.get_close_matches(name, names, n=2, cutoff=0.5)
    hint = (
        f"did you mean {' or '.join(map(repr, close_matches))}?"
        if close_matches
        else f"members: {_list(names)}"
    )
    raise Stop(Exit.REFUSED, f"no member is named {name!r}; {hint}")


def _list(names: Iterable[str]) -> str:
    return ", ".join(names)


def _named_groups(groups: list[int]) -> str:
    return f"group{'' if len(groups) == 1 else 's'} {_list(map(str, groups))}"


def _check_address(address: str) -> None:
    host, _, port = address.rpartition(":")
    if not host or not port.isdecimal() or not 0 < int(port) < 65536 or "," in address:
        raise click.UsageError(
            f"the address {address!r} must be host:port, with a port from 1 to 65535"
        )


# --- Output ---


def _print_result(fields: dict[str, object], line: str) -> None:
    if settings().json:
        write_json(fields)
    else:
        write_line(line)
    sys.stdout.flush()  # the command may wait next


# --- Waiting ---


def remaining_to_join(membership: Membership, name: str) -> str:
    """Describe the steps left until the node `name` has joined; return "" if there are none."""
    if any(node.name == name for node in membership.expected):
        return f"{name} to be started"
    return remaining_to_converge(membership)


def remaining_to_converge(membership: Membership) -> str:
    """Describe what remains until all membership changes are complete, or return "" if they are."""
    unsettled = sum(not group.settled for group in membership.groups)
    if unsettled:
        return f"{unsettled} of {len(membership.groups)} groups to change"
    leaving = [node.name for node in membership.members if node.leaving]
    return f"{_list(leaving)} to leave" if leaving else ""


def remaining_to_drain(membership: Membership, name: str) -> str:
    """Describe how many partitions must still move off `name`, or return "" if none."""
    partitions = [group for group in membership.groups if group.group != CATALOG_GROUP]
    held = sum(name in group.voters or not group.settled for group in partitions)
    return f"{held} of {len(partitions)} partitions to move" if held else ""


async def await_change(
    client: AsyncClient, missing: Callable[[Membership], str], done: str
) -> None:
    """Poll the membership until `missing` returns "", and then print `done`. Until then, show the
    result of `missing` as the progress line.
    """
    line = ProgressLine()
    while what := missing(await client.membership()):
        reasons = await _reasons(client)
        line.show(f"waiting for {what}" + (f" ({reasons})" if reasons else ""))
        await asyncio.sleep(POLL_SECONDS)
    line.end(done)


async def _reasons(client: AsyncClient) -> str:
    """Return the group leaders' reasons why their membership changes have not finished."""
    status = await client.cluster_status(timeout=STATUS_SECONDS_MAX)
    reasons = {
        f"group {group.group}: {group.waiting}"
        for node in status.nodes
        for group in node.groups
        if group.waiting
    }
    return "; ".join(sorted(reasons))


async def _await_leader(client: AsyncClient, name: str, groups: list[int]) -> None:
    """Retry the leadership transfers until `name` leads all `groups`, or the timeout expires."""
    line = ProgressLine()
    loop = asyncio.get_running_loop()
    deadline = loop.time() + settings().timeout_seconds
    while missing := await _groups_with_other_leader(client, name, groups):
        if loop.time() > deadline:
            raise Stop(
                Exit.UNAVAILABLE,
                f"{name} does not lead {_named_groups(missing)} yet: the node may be down or "
                "behind the current leader; check its state with 'kvorum status'",
            )
        line.show(f"waiting for {name} to lead {_named_groups(missing)}")
        for group in missing:
            await client.transfer_leadership(group, name)
        await asyncio.sleep(POLL_SECONDS)
    line.end(f"{name} leads {_named_groups(groups)}")


async def _groups_with_other_leader(client: AsyncClient, name: str, groups: list[int]) -> list[int]:
    status = await client.cluster_status(timeout=STATUS_SECONDS_MAX)
    led_groups = {
        group.group
        for node in status.nodes
        if node.name == name
        for group in node.groups
        if group.role == "leader"
    }
    return [group for group in groups if group not in led_groups]


class ProgressLine:
    """A message on standard error. On a terminal, each one overwrites the previous one."""

    def __init__(self) -> None:
        self._shown = ""

    def show(self, text: str) -> None:
        if text == self._shown:
            return
        if sys.stderr.isatty():
            sys.stderr.write(f"\r\x1b[K{text}")
            sys.stderr.flush()
        else:
            write_stderr(f"{text}\n")
        self._shown = text

    def end(self, text: str) -> None:
        if self._shown and sys.stderr.isatty():
            sys.stderr.write("\r\x1b[K")
        if text and not settings().json:
            write_line(text)
