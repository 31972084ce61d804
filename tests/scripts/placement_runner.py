"""Runs golden stories about where partitions are, with these words:

    found NODES PARTITIONS      a new cluster of n1, n2...; three replicas, two moves at once
    join NAME, remove NAME, drain NAME, fill NAME
    away NAME, lost NAME, back NAME
    plan                        the leader of the catalog proposes, and the catalog takes it
    follow                      groups do what their placements say, if newcomers are there
    settle                      both, until there is nothing to do
    who                         who votes in each partition, the preferred leader first

``plan`` shows who comes and who goes; a group that stays as it is and gets another preferred leader
is shown with that one alone.
"""

from collections.abc import Iterable

from kvorum_server.types import GroupId, NodeId
from tests.unit.server.placement.planner_setup import PlannedCluster


class PlacementRunner:
    """One cluster and the words of the stories."""

    def __init__(self) -> None:
        self.cluster = PlannedCluster()

    def run(self, command: list[str]) -> list[str]:
        """What a command makes happen, line by line."""
        verb, *words = command[0].split(" ")
        cluster = self.cluster
        match verb:
            case "found":
                nodes, partitions = map(int, words)
                self.cluster = PlannedCluster(nodes, partitions)
            case "join":
                cluster.join(identity(words[0]))
            case "remove":
                cluster.roster.remove(words[0], cluster.next())
            case "drain" | "fill":
                cluster.drain(words[0], undo=verb == "fill")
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
            case "who":
                return [f"{group}: {names(held)}" for group, held in self.held()]
            case _:
                raise AssertionError(f"no story has the word {verb!r}")
        return []

    def held(self) -> Iterable[tuple[GroupId, list[NodeId]]]:
        """The seats of each partition."""
        for group, placement in sorted(self.cluster.roster.placements.items())[1:]:
            yield group, [seat.identity for seat in placement.seats]

    def plan(self) -> list[str]:
        """The commands of the planner, applied and shown."""
        lines = []
        for change in self.cluster.plan():
            before = dict(self.held())[change.group]
            after = [seat.identity for seat in change.seats]
            come = [f"+{names([one])}" for one in after if one not in before]
            go = [f"-{names([one])}" for one in before if one not in after]
            lines.append(f"plan -> {change.group}: {' '.join([*come, *go]) or names(after[:1])}")
            self.cluster.roster.place(change, self.cluster.next())
        return lines


def identity(name: str) -> NodeId:
    """That of node n4 is 44."""
    return 11 * int(name[1:])


def names(identities: Iterable[NodeId]) -> str:
    """The nodes of these identities."""
    return " ".join(f"n{identity // 11}" for identity in identities)
