"""The data that ``kvorum ring`` displays as a table, JSON or SVG: which nodes store each partition.

The list of partitions comes from the node with the most recent catalog. The leaders come
from the status that the nodes report for each group. Nodes are sorted by name.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from kvorum import NodeStatus
from kvorum_cli.internals.features import CATALOG_GROUP
from kvorum_cli.views.groups import known_groups
from kvorum_cli.views.output import counted


@dataclass(frozen=True, slots=True)
class PartitionView:
    """A partition with the names of its leader ("" if there is none) and replicas."""

    group: int
    token_first: int
    token_last: int
    """The partition holds the keys whose hashes are from `token_first` to this value, inclusive."""
    leader: str
    replicas: tuple[str, ...]

    @property
    def tokens(self) -> str:
        """The partition's range of key hashes, abbreviated to four hex digits."""
        return f"{self.token_first:016x}"[:4] + "-" + f"{self.token_last:016x}"[:4]


@dataclass(frozen=True, slots=True)
class NodeShare:
    """The number of partitions that one node stores and leads.

    `keys` is the fraction of all keys that the node holds, assuming that keys are spread evenly.
    """

    name: str
    zone: str
    weight: int
    """The node's intended share of the replicas, relative to the other nodes."""
    replicas: int
    leaders: int
    keys: float


@dataclass(frozen=True, slots=True)
class RingView:
    partitions: tuple[PartitionView, ...]
    nodes: tuple[NodeShare, ...]

    @classmethod
    def of(cls, statuses: Sequence[NodeStatus]) -> RingView:
        newest = max(statuses, key=_catalog_index)
        members = [member for member in newest.members if not member.expected]
        names = {member.address: member.name for member in members}
        leaders = {group.group: group.leader for group in known_groups(statuses)}
        partitions = tuple(
            PartitionView(
                part.group,
                part.token_first,
                part.token_last,
                leaders.get(part.group) or names.get(part.leader, ""),
                tuple(names.get(address, address) for address in part.replicas),
            )
            for part in newest.partitions
        )
        nodes = []
        for member in sorted(members, key=lambda member: member.name):
            held = sum(member.name in part.replicas for part in partitions)
            led = sum(member.name == part.leader for part in partitions)
            share = held / max(1, len(partitions))
            nodes.append(NodeShare(member.name, member.zone, member.weight, held, led, share))
        return cls(partitions, tuple(nodes))

    @property
    def summary(self) -> str:
        """The number of partitions, and the range of replicas and leaders per node."""
        count = len(self.partitions)
        copies = max((len(part.replicas) for part in self.partitions), default=0)
        held = _spread([node.replicas for node in self.nodes])
        led = _spread([node.leaders for node in self.nodes])
        return (
            f"{counted(count, 'partition')} with {counted(copies, 'replica')} each; "
            f"a node holds {held} and leads {led}"
        )


def _catalog_index(status: NodeStatus) -> int:
    return max(
        (group.applied for group in status.groups if group.group == CATALOG_GROUP), default=0
    )


def _spread(counts: Sequence[int]) -> str:
    """Format the minimum and maximum of `counts`.

    >>> _spread([3, 4, 3]), _spread([2, 2])
    ('3 to 4', '2')
    """
    minimum = min(counts, default=0)
    maximum = max(counts, default=0)
    return str(minimum) if minimum == maximum else f"{minimum} to {maximum}"
