"""Replica managers that share several partitions."""

from collections import Counter
from collections.abc import Callable
from dataclasses import replace

from kvorum_proto import command_pb2 as wire
from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_proto.peer_pb2 import Bootstrap, InitialMember
from kvorum_server.config.options import Config
from kvorum_server.events import (
    PeerConnected,
    PeerDisconnected,
    Proposed,
)
from kvorum_server.types import (
    CATALOG_GROUP,
    GroupId,
    NodeId,
)
from tests.unit.server.multigroup.manager_setup import (
    CLIENT,
    CONFIG,
    Machine,
    Trio,
    encoded,
)
from tests.unit.server.placement.catalog_setup import Catalog

PARTITIONS = 4
REPLICAS = 3
TIMEOUT_TICKS = 1200
QUICK = replace(CONFIG, preferred_leader_wait_ms=200, node_absence_ms_max=3000)


class PartitionedCluster(Trio):
    """Four nodes that share the partitions, by default four."""

    def __init__(
        self, partitions: int = PARTITIONS, replicas: int = REPLICAS, config: Config = QUICK
    ) -> None:
        super().__init__(config, 4, partitions=partitions, replicas=replicas)
        self.partitions = range(1, partitions + 1)

    def up(self) -> list[Machine]:
        return [m for m in self.machines if m.identity not in self.cut_off]

    def leader(self, group: GroupId) -> Machine | None:
        leaders = [m for m in self.up() if group in m.manager.replicas and m.is_leader(group)]
        return leaders[0] if len(leaders) == 1 else None

    def catalog(self) -> wire.MembersResult:
        """Return the members as applied by the catalog leader."""
        leader = self.leader(CATALOG_GROUP)
        assert leader is not None
        assert leader.manager.directory.catalog is not None
        answer = leader.manager.directory.catalog.read(wire.Query(members=wire.MembersQuery()))
        assert isinstance(answer, wire.Result)
        return answer.members

    def submit(self, submission: wire.Submission) -> None:
        """Submit a catalog command and assert that it succeeds."""
        leader = self.leader(CATALOG_GROUP)
        assert leader is not None
        (request,) = leader.request()
        leader.turn(Proposed(CLIENT, CATALOG_GROUP, (request,), encoded(submission)))
        self.settle()
        assert leader.answers[request].HasField("done"), leader.answers[request]

    def holders(self) -> dict[GroupId, set[NodeId | None]]:
        """Return the voters of each partition, according to its leader. Omit partitions that have
        no leader, have learners, or are in the middle of a membership change.
        """
        found: dict[GroupId, set[NodeId | None]] = {}
        for group in self.partitions:
            leader = self.leader(group)
            known = None if leader is None else leader.manager.replicas[group].applied_configuration
            if known is not None and not known.is_joint and not known.learners:
                found[group] = {known.identity_of(voter) for voter in known.voters}
        return found

    def loads(self) -> dict[NodeId | None, int]:
        """Return the partition count per node, or an empty dict during any change."""
        holders = self.holders()
        if len(holders) < len(self.partitions):
            return {}
        return dict(Counter(identity for voters in holders.values() for identity in voters))

    def is_led_as_preferred(self) -> bool:
        """Return whether each partition is led by its preferred leader."""
        return self.leader(CATALOG_GROUP) is not None and all(
            (leader := self.leader(placement.group)) is not None
            and leader.identity == placement.seats[0].identity
            for placement in self.catalog().placements
            if placement.group != CATALOG_GROUP
        )

    def until(self, reached: Callable[[], bool]) -> int:
        """Tick until `reached()` is true and return the number of ticks."""
        for ticks in range(TIMEOUT_TICKS):
            if reached():
                return ticks
            self.tick()
        raise AssertionError((self.loads(), self.catalog()))

    def lose(self, machine: Machine) -> None:
        """Disconnect `machine` from the other nodes."""
        self.cut_off = {machine.identity}
        for other in self.up():
            other.turn(PeerDisconnected(machine.identity))
            machine.turn(PeerDisconnected(other.identity))

    def find(self, machine: Machine) -> None:
        """Reconnect `machine`."""
        self.cut_off = set()
        for other in self.up():
            if other is not machine:
                machine.now = max(machine.now, other.now)
                other.turn(PeerConnected(machine.identity))
                machine.turn(PeerConnected(other.identity))


def running(partitions: int) -> PartitionedCluster:
    cluster = PartitionedCluster(partitions)
    cluster.until(lambda: cluster.leader(CATALOG_GROUP) is not None)
    cluster.tick(200)
    return cluster


def catalog_of(zones: str, *, replicas: int, partitions: int = 1) -> Catalog:
    """Return the catalog of a new cluster with one node for each letter of `zones`."""
    members = [
        InitialMember(identity=n, name=f"n{n}", zone=zone) for n, zone in enumerate(zones, 1)
    ]
    return Catalog(
        Bootstrap(members=members, partitions=partitions, replicas=replicas, level=FEATURE_LEVEL)
    )
