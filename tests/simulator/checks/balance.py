"""Checks of replica counts and balance. A single partition is checked only for its voters.

While members join, leave, drain and fail, no partition may have fewer voters than the replication
factor. After all faults are repaired, each partition must have exactly the voters of its placement,
led by the first one unless that is on probation, with as few as possible in one zone. Equivalent
nodes may differ by at most one replica and one leadership. With zones and weights, the ring must
have nothing left to move.
"""

from collections import Counter
from collections.abc import Mapping

from kvorum_proto.command_pb2 import MemberInfo
from kvorum_proto.levels import ZONES_LEVEL
from kvorum_server.placement.ring import RingNode, place
from kvorum_server.placement.roster import Roster
from kvorum_server.types import Configuration, EntryKind, NodeId
from tests.simulator.checks.checkers import require
from tests.simulator.world.cluster import Cluster
from tests.simulator.world.node import Node


def check_replicas(cluster: Cluster) -> None:
    """Raise Violation if a partition ever had too few voters."""
    wanted = cluster.options.replicas
    for group in cluster.key_groups:
        for entry in cluster.checkers.log(group):
            if entry.kind is EntryKind.CONFIGURATION:
                voters = Configuration.decode(entry.payload).voters
                require(
                    len(voters) >= wanted,
                    f"entry {entry.index} of group {group} leaves too few voters: {voters}",
                )


def describe_imbalance(cluster: Cluster) -> str:
    """Describe a remaining imbalance, or return an empty string if there is none."""
    roster = cluster.roster()
    if roster is None:
        return "no node has a catalog replica"
    for group in cluster.key_groups:
        seats = roster.placements[group].seats
        wanted = {(seat.identity, seat.voter) for seat in seats}
        configuration = cluster.newest_configuration(group, cluster.members)
        assert configuration is not None, "every group must have a replica"
        held = {(m.identity, m.replica in configuration.voters) for m in configuration.members}
        if held != wanted:
            return f"group {group} is held by {sorted(held)}, expected {sorted(wanted)}"
        if len(configuration.voters) != roster.replicas(cluster.options.replicas):
            return f"group {group} has the wrong number of voters: {configuration.voters}"
        if not roster.is_spread:
            return _describe_crowded_zone(roster, group)
        leader = cluster.node_of(roster.preferred_leader(group))
        leads = leader.manager is not None and leader.manager.replicas[group].is_leader
        if not leads and not _is_on_probation(leader, group, cluster):
            return f"group {group} is not led by {leader.name}"
    return _describe_uneven_load(roster, cluster)


def _describe_crowded_zone(roster: Roster, group: int) -> str:
    """Describe a zone that has more voters of `group` than necessary, if there is one."""
    voters = [seat.identity for seat in roster.placements[group].seats if seat.voter]
    sizes = Counter(member.zone for member in roster.eligible())
    per_zone_max = next(
        limit
        for limit in range(len(voters) + 1)
        if sum(min(limit, size) for size in sizes.values()) >= len(voters)
    )
    zones = Counter(roster.members[identity].zone for identity in voters)
    if max(zones.values()) > per_zone_max and (roster.is_spread or roster.level >= ZONES_LEVEL):
        return f"group {group} has too many replicas in one zone: {dict(zones)}"
    return ""


def _is_on_probation(node: Node, group: int, cluster: Cluster) -> bool:
    """Return whether the leader of `group` avoids `node`, whose disk was slow repeatedly.

    With some options, ordinary syncs count as slow, so this can outlast the faults indefinitely.
    """
    for holder in cluster.holders(group):
        if holder.manager is not None and holder.manager.replicas[group].is_leader:
            fitness = holder.manager.fitness
            probation = fitness._probations.get(node.identity)
            return probation is not None and probation.is_active(fitness._ticks)
    return False


def _describe_uneven_load(roster: Roster, cluster: Cluster) -> str:
    eligible = {
        identity: member
        for identity, member in sorted(roster.members.items())
        if not (member.learner or member.draining or member.leaving_since)
    }
    is_uniform = len({(member.zone, member.weight or 1) for member in eligible.values()}) == 1
    held: Counter[int] = Counter()
    led: Counter[int] = Counter()
    for group in cluster.key_groups:
        held.update(seat.identity for seat in roster.placements[group].seats if seat.voter)
        led[roster.preferred_leader(group)] += 1
    for what, loads in (("held", held), ("led", led)):
        if set(loads) - set(eligible):
            return f"partitions are {what} by {sorted(set(loads) - set(eligible))}"
        counts = [loads[identity] for identity in eligible]
        if is_uniform and max(counts) - min(counts) > 1:
            return f"partitions are {what} unevenly: {dict(loads)}"
    return _describe_misplacement(roster, cluster, eligible)


def _describe_misplacement(
    roster: Roster, cluster: Cluster, eligible: Mapping[NodeId, MemberInfo]
) -> str:
    """Describe a placement that violates the zones or weights, if there is one."""
    replicas, partitions = roster.replicas(cluster.options.replicas), cluster.options.partitions
    present = {
        group: tuple(seat.identity for seat in roster.placements[group].seats if seat.voter)
        for group in cluster.key_groups
    }
    for group in present:
        if crowded := _describe_crowded_zone(roster, group):
            return crowded
    nodes = [
        RingNode(identity, member.ring_number, member.zone, member.weight or 1)
        for identity, member in eligible.items()
    ]
    targets = place(present, nodes, partitions=partitions, replicas=replicas)
    moving = [group for group, target in targets.items() if target != present[group]]
    return f"the ring would move groups {moving}" if moving else ""
