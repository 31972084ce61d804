"""Plans which replicas of partitions move to other nodes next.

In a cluster with several partitions, the leader of the catalog runs the planner periodically. The
planner compares each partition's placement with two other sets of nodes:

- The *targets* are the ideal nodes, computed by consistent hashing (see ``ring.py``).
- The *report* lists the actual members, as last reported by the partition's leader.

The planner returns a few commands that change placements towards the targets. Each partition's
leader then changes its members to match the placement (see ``multigroup/reconcile.py``), and sends
a new report. When the reports show that these moves are complete, the planner can start further
moves.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence

from kvorum_proto.command_pb2 import GroupReport, PlaceGroup, Placement, Seat
from kvorum_server.placement.ring import RingNode, place
from kvorum_server.placement.roster import Roster
from kvorum_server.types import GroupId, NodeId

Targets = Mapping[GroupId, Sequence[NodeId]]
"""The nodes that should hold each group, with the preferred leader first."""


def ring_nodes(
    roster: Roster, *, replicas: int, able: Collection[NodeId], lost: Collection[NodeId]
) -> tuple[RingNode, ...]:
    """Return the nodes to put on the ring, in a deterministic order and without learners.

    `able` are the nodes that are connected and have free disk space. Any other node is included
    only if it is already a voter of a partition, and is marked to accept no new replicas.

    A node is *departing* if an operator is removing or draining it, or if it is in `lost` (absent
    for too long). Departing nodes are left out, unless the ring would then have fewer than
    `replicas` nodes. In that case, all departing nodes that are voters of a partition stay on the
    ring.
    """
    holders = {identity for group in roster.partitions for identity in _voters(group)}
    staying: list[RingNode] = []
    departing: list[RingNode] = []
    for identity, member in sorted(roster.members.items()):
        if member.learner:
            continue
        accepts = identity in able
        node = RingNode(
            identity, member.ring_number, member.zone, member.weight or 1, accepts=accepts
        )
        is_departing = member.leaving_since or member.draining or identity in lost
        # A holder that is not `able` keeps its replicas, so that a restart moves no data.
        is_unusable = not accepts and identity not in holders
        if is_departing or is_unusable:
            departing.append(node)
        else:
            staying.append(node)
    if len(staying) < replicas:
        staying += [
            RingNode(node.identity, node.number, node.zone, node.weight, accepts=False)
            for node in departing
            if node.identity in holders
        ]
    return tuple(staying)


def target_nodes(
    roster: Roster, nodes: Collection[RingNode], *, partitions: int, replicas: int
) -> Targets:
    present = {placement.group: _voters(placement) for placement in roster.partitions}
    return place(present, nodes, partitions=partitions, replicas=replicas)


def next_changes(
    roster: Roster,
    targets: Targets,
    nodes: Collection[RingNode],
    *,
    replicas: int,
    connected: Collection[NodeId],
    moves_max: int,
) -> list[PlaceGroup]:
    """Return the next commands that move the placements towards `targets`. `nodes` are the nodes
    that may hold replicas.

    The plan follows these rules:

    - At most `moves_max` groups move replicas at the same time.
    - Groups with a replica on a node outside `nodes` move first.
    - A move in progress is changed only if one of its destination nodes has become unusable.
    - A group without a reachable majority is skipped, and does not count towards `moves_max`.
    - Unless a group has more than `replicas` voters, a voter is removed only together with a
      replacement, and stays until the replacement has caught up.

    The function keeps no state, so planning can continue on another node after a leader change.
    Each command carries the version of the placement that it changes, so only one of two competing
    commands takes effect.
    """
    possible = {node.identity for node in nodes}
    learners = [
        identity
        for identity, member in sorted(roster.members.items())
        if member.learner and not member.leaving_since and not member.draining
    ]
    moving = 0
    free: list[PlaceGroup] = []
    urgent: list[PlaceGroup] = []
    useful: list[PlaceGroup] = []
    for placement in roster.partitions:
        report = roster.reports.get(placement.group)
        if report is None or not _has_quorum(report, connected):
            continue
        voters = _voters(placement)
        target = targets[placement.group]
        is_possible = possible.issuperset(voters)
        is_settled = _is_settled(placement, report)
        if not is_settled:
            moving += 1
        seats = [Seat(identity=identity, voter=True) for identity in target]
        seats += [Seat(identity=identity) for identity in learners]
        keeps_moving = is_possible and not is_settled
        if _members(seats) == _members(placement.seats) or keeps_moving:
            continue
        if len(target) < min(len(voters), replicas):
            continue  # no replacement node is available
        newcomers = {seat.identity for seat in seats}.difference(report.voters, report.learners)
        change = PlaceGroup(group=placement.group, version=placement.version, seats=seats)
        if not newcomers or not is_settled:
            free.append(change)  # no data is copied, or the group already counts as moving
        elif is_possible:
            useful.append(change)
        else:
            urgent.append(change)
    return free + (urgent + useful)[: max(0, moves_max - moving)]


def _voters(placement: Placement) -> tuple[NodeId, ...]:
    return tuple(seat.identity for seat in placement.seats if seat.voter)


def _members(seats: Iterable[Seat]) -> list[tuple[NodeId, bool]]:
    return [(seat.identity, seat.voter) for seat in seats]


def _has_quorum(report: GroupReport, connected: Collection[NodeId]) -> bool:
    return 2 * sum(voter in connected for voter in report.voters) > len(report.voters)


def _is_settled(placement: Placement, report: GroupReport) -> bool:
    """Return whether `report` matches `placement`, so that no change is pending."""
    if report.version < placement.version:
        return False
    reported = [(voter, True) for voter in report.voters]
    reported += [(learner, False) for learner in report.learners]
    return sorted(reported) == sorted(_members(placement.seats))
