"""Tables of consensus groups, merged from the status of each node.

Only the leader knows the progress of all replicas, so each group is shown from the view of the
leader of its latest term, or else from that of the most advanced replica.

With one partition, the table shows log details. With several, it shows each group's leader,
replicas and maximum lag. A second table shows the membership changes in progress.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from rich.console import Console
from rich.table import Table

from kvorum import GroupStatus, NodeStatus
from kvorum_cli.internals.features import CATALOG_GROUP
from kvorum_cli.views.table import side_by_side

LOG_COLUMNS = (
    "GROUP", "LEADER", ">TERM", ">REVISION", ">COMPACTED", ">COMMIT", ">LOG", ">SESSIONS",
)  # fmt: skip
HOLDER_COLUMNS = ("GROUP", "LEADER", "REPLICAS", ">LAG", ">REVISION")
MOVE_COLUMNS = ("GROUP", "COMES", "GOES", "CAUGHT UP", "WAITS FOR")
BAR_LENGTH = 20


def known_groups(statuses: Sequence[NodeStatus]) -> list[GroupStatus]:
    """Return the most authoritative report on each group."""
    best: dict[int, GroupStatus] = {}
    for status in statuses:
        for group in status.groups:
            present = best.get(group.group)
            if present is None or _authority(group) > _authority(present):
                best[group.group] = group
    return [best[number] for number in sorted(best)]


def _authority(group: GroupStatus) -> tuple[int, bool, int]:
    return group.term, group.role == "leader", group.commit


def names_of(statuses: Sequence[NodeStatus]) -> dict[int, str]:
    return {
        member.identity: member.name
        for status in statuses
        for member in status.members
        if member.identity
    }


def group_table(target: Console, statuses: Sequence[NodeStatus]) -> Table:
    groups = known_groups(statuses)
    if sum(group.group != CATALOG_GROUP for group in groups) <= 1:
        return side_by_side(target, LOG_COLUMNS, list(map(log_row, groups)))
    names = names_of(statuses)
    return side_by_side(target, HOLDER_COLUMNS, [holder_row(group, names) for group in groups])


def log_row(group: GroupStatus) -> tuple[str, ...]:
    return (
        _title(group),
        group.leader or "none",
        str(group.term),
        str(group.revision),
        str(group.compacted_revision),
        str(group.commit),
        f"{group.log_first}-{group.log_last}" if group.log_first <= group.log_last else "-",
        str(group.sessions),
    )


def holder_row(group: GroupStatus, names: Mapping[int, str]) -> tuple[str, ...]:
    """Return the cells of `HOLDER_COLUMNS`. The lag is that of the slowest replica, in entries."""
    holders = sorted(names.get(replica.identity, "?") for replica in group.replicas)
    lags = [group.log_last - replica.matched for replica in group.replicas]
    return (
        _title(group),
        group.leader or "none",
        " ".join(holders),
        str(max(lags, default=0)) if group.role == "leader" else "-",
        str(group.revision),
    )


def write_quorum_line(groups: Sequence[GroupStatus]) -> str:
    """Describe the write quorum, or return "" if it is the usual majority.

    If partitions differ during a membership change, describe the smallest write quorum.
    """
    voters = {
        group.group: sum(replica.role == "voter" for replica in group.replicas)
        for group in groups
        if group.group != CATALOG_GROUP
    }
    unusual = [
        group
        for group in groups
        if (count := voters.get(group.group)) and group.write_quorum not in (0, count // 2 + 1)
    ]
    if not unusual:
        return ""
    least = min(unusual, key=lambda group: (group.write_quorum, -group.election_quorum))
    return (
        f"a write is kept by {least.write_quorum} of {voters[least.group]} nodes and survives the "
        f"loss of {least.write_quorum - 1}; a new leader needs {least.election_quorum}"
    )


def _title(group: GroupStatus) -> str:
    return f"{group.group} (catalog)" if group.group == CATALOG_GROUP else str(group.group)


# --- Membership changes in progress ---


@dataclass(frozen=True, slots=True)
class Move:
    """A change of one group's replicas that is in progress.

    `caught_up` is the fraction of the log that the slowest new replica has, or None if no replica
    is being added.
    """

    group: int
    added: tuple[str, ...]
    removed: tuple[str, ...]
    caught_up: float | None
    waiting: str
    """The leader's description of what blocks the change, or "" if nothing does."""


def moves(statuses: Sequence[NodeStatus]) -> list[Move]:
    """Return the membership changes in progress, as reported by the group leaders."""
    names = names_of(statuses)
    permanent_learners = {
        member.identity for status in statuses for member in status.members if member.learner
    }
    found = []
    for group in known_groups(statuses):
        if group.role != "leader":
            continue
        newcomers = [
            replica
            for replica in group.replicas
            if replica.role == "learner" and replica.identity not in permanent_learners
        ]
        leaving = [replica for replica in group.replicas if replica.role == "outgoing"]
        if newcomers or leaving or group.waiting:
            least = min((replica.matched for replica in newcomers), default=None)
            found.append(
                Move(
                    group.group,
                    tuple(names.get(replica.identity, "?") for replica in newcomers),
                    tuple(names.get(replica.identity, "?") for replica in leaving),
                    None if least is None else min(1.0, least / max(1, group.log_last)),
                    group.waiting,
                )
            )
    return found


def move_table(target: Console, found: Sequence[Move]) -> Table:
    rows = [
        (
            str(move.group),
            " ".join(move.added) or "-",
            " ".join(move.removed) or "-",
            "-" if move.caught_up is None else bar(move.caught_up),
            move.waiting or "-",
        )
        for move in found
    ]
    return side_by_side(target, MOVE_COLUMNS, rows)


def bar(part: float) -> str:
    """Return a progress bar for a fraction from 0 to 1.

    >>> bar(0.5), bar(0.999)
    ('██████████░░░░░░░░░░  50 %', '███████████████████░  99 %')
    """
    full = int(part * BAR_LENGTH)
    return f"{'█' * full}{'░' * (BAR_LENGTH - full)} {int(part * 100):>3} %"
