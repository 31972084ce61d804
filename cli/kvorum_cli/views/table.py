"""Node and member tables, and table rendering. The group tables are in ``groups.py``.

``kvorum up`` and ``kvorum status`` show the same columns, with one :class:`NodeView` per row. With
several partitions, ROLE shows how many groups the node leads, COMMIT and APPLIED are sums, and TERM
and LAG are maxima. The catalog affects only the STATE column.

On a terminal, tables fit its width. Redirected output has no width limit, so that each row stays
complete and on one line for ``grep`` and ``awk``.
"""

import math
import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import partial

from rich.console import Console, RenderableType
from rich.measure import Measurement
from rich.table import Table
from rich.text import Text

from kvorum import ClusterStatus, GroupStatus, Membership, NodeStatus
from kvorum_cli.internals.features import CATALOG_GROUP
from kvorum_cli.views.output import counted
from kvorum_proto.text.amounts import human_size
from kvorum_proto.wire.rules import FROZEN_ALARM

HEALTHY = "healthy"
CATCHING_UP_LAG = 1000
"""A follower that lags by more entries is shown as catching up."""
LONG_TABLE_ROWS = 16
PARTS_GAP = 3
_STYLES = {
    HEALTHY: "green",
    "starting": "yellow",
    "catching up": "yellow",
    "draining": "yellow",
    "leaving": "yellow",
    "expected": "yellow",
}


@dataclass(frozen=True, slots=True)
class NodeView:
    """A node's status, or the reason (`problem`) why the status is missing."""

    name: str
    address: str
    status: NodeStatus | None = None
    problem: str = ""
    cluster: Sequence[NodeStatus] = ()
    """The statuses of all nodes, from which this node's lag is computed."""

    @property
    def state(self) -> str:
        if self.status is None:
            return self.problem or "unreachable"
        if set(self.status.alarms) - {FROZEN_ALARM}:
            return "; ".join(self.status.alarms)
        if not self.status.groups or any(not group.leader for group in self.status.groups):
            return "no leader"
        if any(lag > CATCHING_UP_LAG for lag in self.status.lags(self.cluster).values()):
            return "catching up"
        return FROZEN_ALARM if self.status.alarms else HEALTHY

    @property
    def groups(self) -> tuple[GroupStatus, ...]:
        if self.status is None:
            return ()
        return tuple(group for group in self.status.groups if group.group != CATALOG_GROUP)

    @property
    def lag(self) -> int | None:
        """The node's largest number of committed but unapplied entries in any partition.

        None if the node follows no partition, or if its status is unknown.
        """
        lags = {} if self.status is None else self.status.lags(self.cluster)
        return max((lag for group, lag in lags.items() if group != CATALOG_GROUP), default=None)

    @property
    def role(self) -> str:
        roles = [group.role for group in self.groups]
        if len(roles) > 1:
            return f"leads {roles.count('leader')} of {len(roles)}"
        return roles[0] if roles else "-"

    @property
    def term(self) -> int:
        return max((group.term for group in self.groups), default=0)


def short_cluster_id(cluster_id: bytes) -> str:
    """Abbreviate a cluster ID for display.

    >>> short_cluster_id(bytes.fromhex("c1f3000000000000000000000000009a"))
    'c1f3…9a'
    """
    text = cluster_id.hex()
    return f"{text[:4]}…{text[-2:]}" if len(text) > 8 else text or "?"


def headline(status: NodeStatus, *places: str) -> str:
    """Return the version, cluster ID, protocol and partition count if known, and then `places`,
    which are locations such as the data directory.
    """
    partitions = len(status.partitions)
    parts = (
        f"kvorum {status.version}",
        f"cluster {short_cluster_id(status.cluster_id)}",
        status.protocol,
        counted(partitions, "partition") if partitions else "",
        *places,
    )
    return " · ".join(filter(None, parts))


def node_row(view: NodeView) -> tuple[str, ...]:
    groups = view.groups
    return (
        view.name or "-",
        view.address,
        view.role,
        str(view.term) if groups else "-",
        str(sum(group.commit for group in groups)) if groups else "-",
        str(sum(group.applied for group in groups)) if groups else "-",
        "-" if view.lag is None else str(view.lag),
        human_size(view.status.disk_bytes) if view.status else "-",
        view.state,
    )


def node_table(views: Iterable[NodeView]) -> Table:
    table = table_of(
        "NODE", "ADDRESS", "ROLE", ">TERM", ">COMMIT", ">APPLIED", ">LAG", ">DISK", "STATE"
    )
    for view in views:
        row = node_row(view)
        table.add_row(*row[:-1], _styled(row[-1]))
    return table


@dataclass(frozen=True, slots=True)
class MemberView:
    """One row of ``kvorum member list``: a member, or a node that was added but has not joined."""

    name: str
    address: str
    role: str
    state: str
    lag: int | None = None
    """See `NodeView.lag`."""
    identity: str = ""
    supported_level: int | None = None
    """The highest feature level that the node supports, or None if it has not joined."""
    replaces: str = ""
    """For a node that has not joined, the name of the member that it will replace, if any."""
    zone: str = ""
    weight: int = 1
    """The member's intended share of the replicas, relative to the other members."""
    partitions: int | None = None
    """The number of partitions for which this member is assigned as a voter.

    None if the cluster has only one partition.
    """


def member_views(membership: Membership, status: ClusterStatus) -> list[MemberView]:
    """Return the members sorted by name, followed by the nodes that have not joined yet."""
    nodes = {node.identity: node for node in status.nodes}
    partitions = [group for group in membership.groups if group.group != CATALOG_GROUP]
    views = []
    for member in membership.members:
        view = NodeView(member.name, member.address, nodes.get(member.identity), "", status.nodes)
        state = view.state
        if member.leaving:
            state = "leaving"
        elif member.draining:
            state = "draining"
        held = sum(member.name in group.voters for group in partitions)
        views.append(
            MemberView(
                member.name,
                member.address,
                "learner" if member.learner else "voter",
                state,
                view.lag,
                f"{member.identity:016x}",
                member.supported_level,
                zone=member.zone,
                weight=member.weight,
                partitions=held if len(partitions) > 1 else None,
            )
        )
    expected = [
        MemberView(
            newcomer.name,
            newcomer.address,
            "learner" if newcomer.learner else "voter",
            f"expected, replaces {newcomer.replaces}" if newcomer.replaces else "expected",
            replaces=newcomer.replaces,
        )
        for newcomer in membership.expected
    ]
    return sorted(views, key=lambda view: view.name) + expected


def member_table(views: Iterable[MemberView]) -> Table:
    views = list(views)
    is_spread = any(view.partitions is not None for view in views)
    spread = ("ZONE", ">WEIGHT", ">PARTITIONS") if is_spread else ()
    table = table_of("NAME", "ADDRESS", "ROLE", *spread, ">LAG", "IDENTITY", "STATE")
    for view in views:
        held = (view.zone or "-", str(view.weight), str(view.partitions or 0)) if is_spread else ()
        lag = "-" if view.lag is None else str(view.lag)
        identity = view.identity or "-"
        table.add_row(view.name, view.address, view.role, *held, lag, identity, _styled(view.state))
    return table


# --- Rendering ---


def console(color: bool | None) -> Console:
    """Return a console for standard output.

    `color` is ``--color`` or ``--no-color``. With None, colours are used only on a terminal, and
    only if NO_COLOR is not set.

    Strings are printed literally, because rich would read ``[fd00::1]`` as markup and ``:lock:`` as
    an emoji. Use `Text` for styles.
    """
    literal = partial(Console, markup=False, emoji=False, highlight=False)
    if not sys.stdout.isatty():
        return literal(
            width=sys.maxsize,
            force_terminal=False,
            color_system="standard" if color else None,
            no_color=not color,
        )
    return literal(no_color=None if color is None else not color)


def print_renderables(target: Console, *parts: RenderableType) -> None:
    """Print tables and lines, stripping trailing spaces unless `target` is a terminal."""
    if target.is_terminal:
        target.print(*parts, sep="\n")
        return
    with target.capture() as text:
        target.print(*parts, sep="\n")
    sys.stdout.writelines(f"{line.rstrip()}\n" for line in text.get().splitlines())


def side_by_side(target: Console, columns: Sequence[str], rows: Sequence[Sequence[str]]) -> Table:
    """Return a table of `rows`. On a wide enough terminal, a long table is split into parts that
    are shown side by side."""
    whole = _filled(columns, rows)
    if not target.is_terminal or len(rows) <= LONG_TABLE_ROWS:
        return whole
    width = Measurement.get(target, target.options, whole).maximum + PARTS_GAP
    fitting = max(1, (target.width + PARTS_GAP) // width)
    parts = min(fitting, math.ceil(len(rows) / LONG_TABLE_ROWS))
    length = math.ceil(len(rows) / parts)
    grid = Table.grid(padding=(0, PARTS_GAP, 0, 0))
    grid.add_row(
        *(_filled(columns, rows[first : first + length]) for first in range(0, len(rows), length))
    )
    return grid


def _filled(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> Table:
    table = table_of(*columns)
    for row in rows:
        table.add_row(*row)
    return table


def table_of(*columns: str) -> Table:
    """Return an empty table. A column whose name starts with ``>`` is right-aligned.

    Only the last column wraps.
    """
    table = Table(box=None, pad_edge=False, padding=(0, 2, 0, 0), header_style="bold")
    for column in columns:
        last = column == columns[-1]
        table.add_column(
            column.removeprefix(">"),
            justify="right" if column.startswith(">") else "left",
            no_wrap=not last,
            overflow="ellipsis",
        )
    return table


def _styled(state: str) -> Text:
    style = _STYLES.get(state.partition(",")[0], "red")  # as in "expected, replaces n1"
    return Text.styled(state, style)
