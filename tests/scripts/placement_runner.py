"""Run golden scripts for partition placement, with these commands:

    bootstrap NODES PARTITIONS  create n1, n2, ... with three replicas and two concurrent moves
    join NAME, remove NAME, drain NAME, fill NAME
    away NAME, lost NAME, back NAME
    plan                        run the planner and apply its changes to the catalog
    follow                      move groups to their placements, if the new nodes are available
    settle                      repeat plan and follow until nothing changes
    voters                      list the voters of each partition, preferred leader first

``plan`` prints the added and removed replicas. If only the preferred leader of a group changes, it
prints just that node.
"""

from collections.abc import Iterable

from kvorum_server.types import GroupId, NodeId
from tests.unit.server.placement.planner_setup import PlannedCluster


class PlacementRunner:
    """Runs placement commands on one cluster."""

    def __init__(self) -> None:
        self.cluster = PlannedCluster()

    def run(self, command: list[str]) -> list[str]:
        """Run `command` and return its output lines."""
        name, *words = command[0].split(" ")
        cluster = self.cluster
        match name:
            case "bootstrap":
                nodes, partitions = map(int, words)
                self.cluster = PlannedCluster(nodes, partitions)
            case "join":
                cluster.join(identity(words[0]))
            case "remove":
                cluster.roster.remove(words[0], cluster.next())
            case "drain" | "fill":
                cluster.drain(words[0], undo=name == "fill")
            case "away":
                cluster.away.add(identity(words[0]))
            case "lost":
                cluster.lost.add(identity(words[0]))
            case "back":
                cluster.away.discard(identity(words[0]))
                cluster.lost.discard(identity(words[0]))
            case "plan":
                return self.plan() or ["plan -> nothing"]
            case "follow":
                for group in sorted(cluster.roster.placements):
                    cluster.follow(group)
            case "settle":
                return [f"settle -> {cluster.settle()} replicas have moved"]
            case "voters":
                return [f"{group}: {names(held)}" for group, held in self.held()]
            case _:
                raise AssertionError(f"unknown script command: {name!r}")
        return []

    def held(self) -> Iterable[tuple[GroupId, list[NodeId]]]:
        """Yield each partition with the identities of its replicas."""
        for group, placement in sorted(self.cluster.roster.placements.items())[1:]:
            yield group, [seat.identity for seat in placement.seats]

    def plan(self) -> list[str]:
        """Apply the planner's changes and return one line for each."""
        lines = []
        for change in self.cluster.plan():
            before = dict(self.held())[change.group]
            after = [seat.identity for seat in change.seats]
            added = [f"+{names([one])}" for one in after if one not in before]
            removed = [f"-{names([one])}" for one in before if one not in after]
            lines.append(
                f"plan -> {change.group}: {' '.join([*added, *removed]) or names(after[:1])}"
            )
            self.cluster.roster.place(change, self.cluster.next())
        return lines


def identity(name: str) -> NodeId:
    """Return the identity of a node: 44 for n4."""
    return 11 * int(name[1:])


def names(identities: Iterable[NodeId]) -> str:
    """Return the space-separated node names of `identities`."""
    return " ".join(f"n{identity // 11}" for identity in identities)
