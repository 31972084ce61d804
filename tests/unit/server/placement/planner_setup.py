"""A model cluster for tests of the planner, which decides on which nodes each Raft group runs.

Replicas move to the planned nodes only when `follow` is called.
"""

from collections import Counter

from kvorum_proto.command_pb2 import AddMember, DrainMember, GroupReport, JoinMember, PlaceGroup
from kvorum_proto.peer_pb2 import Bootstrap, InitialMember
from kvorum_server.placement.planner import next_changes, ring_nodes, target_nodes
from kvorum_server.placement.roster import Roster
from kvorum_server.types import CATALOG_GROUP, GroupId, NodeId

PARTITIONS = 12
REPLICAS = 3
MOVES_MAX = 2


class PlannedCluster:
    """The catalog's desired placement, the actual members of each group, and a planner."""

    def __init__(self, count: int = 4, partitions: int = PARTITIONS) -> None:
        self.partitions = partitions
        members = [
            InitialMember(identity=11 * number, name=f"n{number}", address=f"n{number}:7400")
            for number in range(1, count + 1)
        ]
        bootstrap = Bootstrap(members=members, partitions=partitions, replicas=REPLICAS)
        self.roster = Roster.from_bootstrap(bootstrap)
        self.version = 100
        self.away: set[NodeId] = set()
        self.lost: set[NodeId] = set()
        self.voters: dict[GroupId, set[NodeId]] = {}
        self.holders: dict[GroupId, set[NodeId]] = {}
        for group in self.roster.placements:
            self.follow(group)

    def next(self) -> int:
        self.roster.check_invariants()
        self.version += 1
        return self.version

    def plan(self) -> list[PlaceGroup]:
        """Return the changes that the catalog leader would propose now."""
        connected = set(self.roster.members) - self.away
        nodes = ring_nodes(self.roster, replicas=REPLICAS, able=connected, lost=self.lost)
        targets = target_nodes(self.roster, nodes, partitions=self.partitions, replicas=REPLICAS)
        return next_changes(
            self.roster, targets, nodes, replicas=REPLICAS, connected=connected, moves_max=MOVES_MAX
        )

    def follow(self, group: GroupId) -> bool:
        """Move `group` to its planned nodes, record the move in the roster, and return True.

        If one of the new voters is down, do nothing and return False.
        """
        placement = self.roster.placements[group]
        voters = {seat.identity for seat in placement.seats if seat.voter}
        newcomers = voters - self.voters.get(group, set())
        if newcomers & self.away:
            return False
        if group != CATALOG_GROUP:
            assert len(voters) == REPLICAS, "never below the replica count"
        self.voters[group] = voters
        self.holders[group] = {seat.identity for seat in placement.seats}
        report = GroupReport(
            group=group,
            index=self.next(),
            version=placement.version,
            voters=sorted(voters),
            learners=[seat.identity for seat in placement.seats if not seat.voter],
        )
        self.roster.report(report, self.version)
        return True

    def settle(self) -> int:
        """Run the planner to completion and return the number of replicas moved."""
        moved = 0
        for _ in range(300):
            changes = self.plan()
            for change in changes:
                newcomers = {seat.identity for seat in change.seats} - self.holders[change.group]
                moved += len(newcomers)
                assert not newcomers & self.away, "an absent node must not receive replicas"
                self.roster.place(change, self.next())
            if not changes:
                return moved
            assert sum(map(self.is_moving, self.holders)) <= MOVES_MAX
            for group in self.roster.placements:
                self.follow(group)
        raise AssertionError(f"the planner does not converge: {self.plan()}")

    def is_moving(self, group: GroupId) -> bool:
        seats = self.roster.placements[group].seats
        return not {seat.identity for seat in seats} <= self.holders[group]

    def loads(self) -> Counter[NodeId]:
        held = [voters for group, voters in self.voters.items() if group != CATALOG_GROUP]
        return Counter(identity for voters in held for identity in voters)

    def join(self, identity: NodeId, *, learner: bool = False) -> None:
        name = f"n{identity // 11}"
        self.roster.add(AddMember(name=name, address=f"{name}:7400", learner=learner))
        self.roster.join(JoinMember(identity=identity, name=name), self.next())
        self.follow(CATALOG_GROUP)

    def drain(self, name: str, *, undo: bool = False) -> None:
        self.roster.drain(DrainMember(name=name, undo=undo))
