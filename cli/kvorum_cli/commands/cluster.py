"""``kvorum status``, ``kvorum compact`` and ``kvorum cluster``.

``status`` must work without a quorum, so it queries each node directly and lists the unreachable
ones with the reason. The other commands are ordinary requests.
"""

import asyncio
import contextlib
import dataclasses
import sys
from collections.abc import AsyncIterator, Sequence

import click
from rich.console import Console, Group, RenderableType
from rich.live import Live

from kvorum import (
    AsyncClient,
    ClusterStatus,
    Compacted,
    FaultTolerance,
    LimitUsage,
    Membership,
    NodeStatus,
    PeerStatus,
    ReclaimedSpace,
    Unavailable,
    fault_tolerance_of,
)
from kvorum_cli.calls import call
from kvorum_cli.commands.cluster_files import create, renew
from kvorum_cli.commands.member import await_change, remaining_to_converge, wait_option
from kvorum_cli.exits import Exit, Stop, unreachable_hint
from kvorum_cli.internals.features import status_at, undo_since
from kvorum_cli.settings import (
    Command,
    CommandGroup,
    Number,
    Settings,
    settings,
    show_help_without_subcommand,
)
from kvorum_cli.views.groups import group_table, known_groups, move_table, moves, write_quorum_line
from kvorum_cli.views.output import counted, escape, write_json, write_line
from kvorum_cli.views.table import (
    NodeView,
    console,
    headline,
    node_table,
    print_renderables,
    table_of,
)
from kvorum_proto.agreement import VOTERS_MAX
from kvorum_proto.text.amounts import amount_of, human_size, parse_limits

WATCH_SECONDS = 1.0
STATUS_SECONDS_MAX = 2.0
"""A node that does not respond within this time is shown as unreachable."""


@click.command(
    cls=Command,
    examples="""
    kvorum status
    kvorum status --watch
    kvorum status --output json
    """,
)
@click.option("--watch", is_flag=True, help="Refresh every second until Ctrl-C.")
def status(watch: bool) -> None:
    """Queries each node directly, so it works without a quorum. Exits with 4 if no node responds,
    and with 9 if no responding node has a replica of some partition.

    LAG counts the entries that the leader has committed and the node has not applied; above 1,000,
    the node is 'catching up'. DISK is the size of its log and database. COMPACTED is the oldest
    readable revision, LOG the range of entries in the log, and SESSIONS the number of client
    sessions. With several partitions, COMMIT and APPLIED are sums, and TERM and LAG are maxima.
    COMES and GOES list the nodes that gain and lose a replica.
    """
    if watch:
        call(_watch)
        return
    chosen = settings()
    views = call(lambda client: query_nodes(client, chosen))
    _show(chosen, views)
    if all(view.status is None for view in views):
        hint = unreachable_hint(endpoints_given=chosen.endpoints_given)
        raise Stop(Exit.UNAVAILABLE, f"no node answers at {chosen.endpoints_or_default}{hint}")
    check_all_partitions_reachable([view.status for view in views if view.status is not None])


async def query_nodes(
    client: AsyncClient, chosen: Settings, earlier: Sequence[PeerStatus] = ()
) -> list[NodeView]:
    """Return the status or the error of each endpoint and member, sorted by name.

    If no endpoint reports any members, also query the `earlier` members of a previous call. Raise
    `PermissionDenied` or `Unauthenticated` if any node rejects the client.
    """
    timeout = min(chosen.timeout_seconds, STATUS_SECONDS_MAX)
    found = await client.cluster_status(timeout=timeout)
    if earlier and not any(node.members for node in found.nodes):
        addresses = [member.address for member in earlier if not member.expected]
        found = await status_at(client, [*await client.endpoints(), *addresses], timeout)
    members = [member for node in found.nodes for member in node.members]
    names = {member.address: member.name for member in (*earlier, *members)}
    views = [NodeView(node.name, node.endpoint, node, "", found.nodes) for node in found.nodes]
    for endpoint, reason in found.unreachable:
        name = names.get(endpoint, "")
        _, no_status, cause = reason.rpartition("gave no status: ")
        if not no_status:
            # The node responded. If it is in another cluster, this query returns its name. If it
            # rejected the client, this query raises that error.
            with contextlib.suppress(Unavailable):
                name = (await client.status(endpoint, timeout=timeout)).name
        is_foreign = reason.startswith(f"{endpoint} ")
        problem = reason.removeprefix(f"{endpoint} ") if is_foreign else f"unreachable: {cause}"
        views.append(NodeView(name, endpoint, None, problem))
    return sorted(views, key=lambda view: (view.name == "", view.name, view.address))


def missing_partitions(statuses: Sequence[NodeStatus]) -> list[int]:
    """Return the partitions that have no replica on any responding node."""
    known = {partition.group for status in statuses for partition in status.partitions}
    return sorted(known - {replica.group for status in statuses for replica in status.groups})


def check_all_partitions_reachable(statuses: Sequence[NodeStatus]) -> None:
    if missing := missing_partitions(statuses):
        raise Stop(
            Exit.INCOMPLETE,
            f"no reachable node holds group {', '.join(map(str, missing))}, so its keys are "
            "unavailable; start the nodes that are down, or see docs/operate/repair.md "
            "if their data is permanently lost",
        )


def _show(chosen: Settings, views: list[NodeView]) -> None:
    if chosen.json:
        write_json(json_status(views))
        return
    target = console(chosen.color)
    print_renderables(target, *_parts(target, views))


def _parts(target: Console, views: list[NodeView]) -> list[RenderableType]:
    statuses = [view.status for view in views if view.status is not None]
    # A node that has just started may not know the partitions yet.
    with_partitions = [status for status in statuses if status.partitions] or statuses
    parts: list[RenderableType] = [headline(with_partitions[0])] if with_partitions else []
    parts.append(node_table(views))
    if statuses:
        parts += ["", group_table(target, statuses), "", _fault_tolerance(views).text]
        if quorum_line := write_quorum_line(known_groups(statuses)):
            parts.append(quorum_line)
        if since := undo_since(statuses):
            parts.append(f"undo reaches back to {since}")
    if found := moves(statuses):
        parts += ["", move_table(target, found)]
    return parts


def _fault_tolerance(views: list[NodeView]) -> FaultTolerance:
    statuses = tuple(view.status for view in views if view.status is not None)
    return fault_tolerance_of(ClusterStatus(statuses, ()))


async def _rounds(client: AsyncClient, chosen: Settings) -> AsyncIterator[list[NodeView]]:
    """Poll the nodes periodically, even after the configured endpoints have left the cluster."""
    members: list[PeerStatus] = []
    while True:
        views = await query_nodes(client, chosen, members)
        statuses = [view.status for view in views if view.status]
        if reported := [member for status in statuses for member in status.members]:
            members = reported
        yield views
        await asyncio.sleep(WATCH_SECONDS)


async def _watch(client: AsyncClient) -> None:
    chosen = settings()
    target = console(chosen.color)
    if chosen.json or not target.is_terminal:
        async for views in _rounds(client, chosen):
            _show(chosen, views)
            sys.stdout.flush()
    # `_rounds` never ends, so only a terminal gets here.
    with Live(console=target, auto_refresh=False) as live:
        async for views in _rounds(client, chosen):
            live.update(Group(*_parts(target, views)), refresh=True)


def json_status(views: list[NodeView]) -> dict[str, object]:
    return {
        "nodes": [_json_node(view.address, view.status) for view in views if view.status],
        "tolerated_failures": _fault_tolerance(views).failures,
        "undo_since": undo_since(view.status for view in views if view.status),
        "unreachable": [
            {"name": view.name, "address": view.address, "reason": view.problem}
            for view in views
            if view.status is None
        ],
    }


def _json_node(address: str, node: NodeStatus) -> dict[str, object]:
    fields = dataclasses.asdict(node)
    del fields["endpoint"]
    return {**fields, "address": address, "cluster_id": node.cluster_id.hex()}


@click.command(
    cls=Command,
    examples="""
    kvorum compact 1200
    kvorum compact --keep 1000
    kvorum compact --keep 1 --reclaim
    """,
)
@click.argument("revision", type=Number(1), required=False)
@click.option("--keep", type=Number(1), metavar="N", help="Keep the last N revisions.")
@click.option("--group", type=Number(1), metavar="N", help="Compact only this partition. [all]")
@click.option("--reclaim", is_flag=True, help="Wait until every node has freed the disk space.")
def compact(revision: int | None, keep: int | None, group: int | None, reclaim: bool) -> None:
    """Current values are kept, and reads at older revisions are rejected afterwards. Each partition
    has its own revisions, so REVISION requires --group if there are several partitions.

    Nodes normally free the disk space gradually. With --reclaim, they rewrite their database files
    now, which can take minutes. The command then prints each node's disk usage before and after,
    and exits with 9 if a node did not finish.

    If --reclaim is the only argument, no more history is discarded. The nodes only free the space
    left by earlier compactions.
    """
    if reclaim and revision is None and keep is None and group is None:
        _reclaim({})
        return
    if (revision is None) == (keep is None):
        raise click.UsageError("give either REVISION or --keep")

    async def run(client: AsyncClient) -> dict[int, int]:
        groups = [part.group for part in await client.partitions()]
        if group is not None:
            groups = [group]
        elif revision is not None and len(groups) > 1:
            raise click.UsageError(
                f"REVISION applies to one partition, but there are {len(groups)} partitions: "
                "select one with --group"
            )
        if revision is None:
            assert keep is not None, "one of the two is given"
            return await _compact_all_but(client, groups, keep)
        for number in groups:
            await client.compact(revision, group=number)
        return dict.fromkeys(groups, revision)

    oldest = call(run)
    if not (reclaim and settings().json):  # `_reclaim` prints one JSON object for both steps
        _print_compacted(oldest)
    if reclaim:
        _reclaim(oldest)


def _reclaim(oldest: dict[int, int]) -> None:
    """Reclaim disk space on all nodes. `oldest` is only copied to the JSON output."""
    sys.stdout.flush()
    results = call(lambda client: client.reclaim_space())
    if settings().json:
        write_json({"oldest_revisions": oldest, "nodes": list(map(dataclasses.asdict, results))})
    else:
        for result in results:
            write_line(_describe_reclaimed(result))
    if failed := ", ".join(result.name for result in results if result.error):
        raise Stop(
            Exit.INCOMPLETE,
            f"disk space was not reclaimed on {failed}; the output shows the reason for each node; "
            "run 'kvorum compact --reclaim' to retry",
        )


def _describe_reclaimed(result: ReclaimedSpace) -> str:
    name = escape(result.name.encode())
    if result.error:
        return f"{name}: not reclaimed: {escape(result.error.encode())}"
    line = f"{name}: {human_size(result.bytes_before)} before, {human_size(result.bytes_after)} now"
    if result.bytes_held:
        line += f"; {human_size(result.bytes_held)} more is freed when backups and scans end"
    return line


async def _compact_all_but(client: AsyncClient, groups: list[int], keep: int) -> dict[int, int]:
    """Keep only the last `keep` revisions of `groups`. Return the oldest revision of each group
    that was compacted.
    """
    compacted = {}
    for group in groups:
        oldest = await client.current_revision(group=group) - keep + 1
        if oldest > 0:
            with contextlib.suppress(Compacted):  # the history is already that short
                await client.compact(oldest, group=group)
                compacted[group] = oldest
    return compacted


def _print_compacted(oldest: dict[int, int]) -> None:
    """Print a summary. `oldest` has the oldest remaining revision of each compacted group."""
    if settings().json:
        write_json({"oldest_revisions": oldest})
    elif not oldest:
        write_line("nothing to compact: the history is not longer than --keep")
    elif len(oldest) == 1:
        write_line(f"compacted: revision {max(oldest.values())} is the oldest that can be read")
    else:
        write_line(f"compacted {len(oldest)} partitions")


@click.group(cls=CommandGroup)
@click.pass_context
def cluster(context: click.Context) -> None:
    show_help_without_subcommand(context)


cluster.add_command(create)
cluster.add_command(renew)


@cluster.command(
    "level",
    cls=Command,
    examples="""
    kvorum cluster level
    kvorum cluster level 10
    """,
)
@click.argument("level", type=Number(1), required=False)
def feature_level(level: int | None) -> None:
    """Show the feature level, or raise it after an upgrade.

    The level is the version of the stored formats and commands that the cluster uses. Until it is
    raised, nodes can be rolled back to the older release. Raising it cannot be undone, and is
    rejected (exit code 5) while a member does not support the level. Succeeds without a change if
    the cluster is already at LEVEL or above.
    """

    async def run(client: AsyncClient) -> Membership:
        if level is not None:
            await client.raise_level(level)
        return await client.membership()

    membership = call(run, "" if level is None else str(level))
    if settings().json:
        write_json({"level": membership.level, "supported_level": membership.supported_level})
        return
    write_line(f"feature level {membership.level}{level_hint(membership)}")


@cluster.command(cls=Command, examples="kvorum cluster resume")
def resume() -> None:
    """Accept writes again after 'backup save --final'.

    Delete the final backup: it lacks the later writes, although it is still marked as final. Do not
    resume a cluster whose clients have moved to a restored one.
    """
    was_frozen = call(lambda client: client.resume_writes())
    if settings().json:
        write_json({"was_frozen": was_frozen})
    elif was_frozen:
        write_line(
            "the cluster accepts writes again; delete its final backup, because a restore of that "
            "file would lose the writes from now on"
        )
    else:
        write_line("nothing to resume: the cluster is not frozen")


def level_hint(membership: Membership) -> str:
    """Return a hint on how to raise the feature level, or "" if no member supports a higher one."""
    newest = max((member.supported_level for member in membership.members), default=0)
    if newest <= membership.level:
        return ""
    if membership.supported_level > membership.level:
        level = membership.supported_level
        return f"; every member supports {level}: 'kvorum cluster level {level}' raises it"
    old = [member.name for member in membership.members if member.supported_level < newest]
    return f"; {newest} is possible when these are upgraded: {', '.join(sorted(old))}"


@cluster.command(
    cls=Command,
    examples="""
    kvorum cluster replicas
    kvorum cluster replicas 5
    """,
)
@click.argument("count", type=Number(1, VOTERS_MAX), required=False)
@wait_option
def replicas(count: int | None, wait: bool) -> None:
    """Show or change the number of replicas of each partition.

    With majority quorums, three replicas tolerate one node failure, five tolerate two, and seven
    tolerate three. The cluster keeps serving requests during the change, and finishes it even if
    this command is interrupted.
    """

    async def run(client: AsyncClient) -> Membership:
        if count is not None:
            await client.set_replicas(count)
            if wait:
                await await_change(client, remaining_to_converge, "")
        return await client.membership()

    membership = call(run, "" if count is None else str(count))
    if settings().json:
        write_json({"replicas": membership.replicas, "settled": membership.settled})
        return
    line = f"{counted(membership.replicas, 'replica')} per partition"
    remaining = remaining_to_converge(membership)
    write_line(f"{line}; waiting for {remaining}" if remaining else line)


@cluster.command(
    cls=Command,
    examples="""
    kvorum cluster limits
    kvorum cluster limits leases_max=200000 session_idle_ms=20min
    """,
)
@click.argument("changes", nargs=-1, metavar="[NAME=VALUE]...")
def limits(changes: tuple[str, ...]) -> None:
    """Show the limits and their use, or raise cluster limits.

    The use is that of the fullest partition or node. Raising a limit cannot be undone. If a VALUE
    is below the current limit or above what the cluster supports, nothing changes (exit code 5).
    """
    try:
        wanted = parse_limits(changes)
    except ValueError as error:
        raise click.UsageError(str(error)) from None

    async def run(client: AsyncClient) -> list[LimitUsage]:
        if wanted:
            await client.raise_limits(wanted)
        return [usage for usage in await client.limits() if not wanted or usage.name in wanted]

    found = call(run, " ".join(changes))
    if settings().json:
        write_json({"limits": [dataclasses.asdict(usage) for usage in found]})
        return
    table = table_of("LIMIT", "SCOPE", ">VALUE", ">USED", ">USE", "FULLEST")
    for usage in found:
        use = ["-", "-", "-"]
        if usage.used is not None:
            place = f"partition {usage.group}" if usage.group else usage.node
            use = [amount_of(usage.name, usage.used), f"{100 * usage.used // usage.limit}%", place]
        scope = "node" if usage.group is None else "cluster"
        table.add_row(usage.name, scope, amount_of(usage.name, usage.limit), *use)
    print_renderables(console(settings().color), table)
