"""Assigns partitions to nodes by consistent hashing, with weights, zones and bounded load.

The ring consists of the 2^64 possible tokens. Every node has ``POINTS`` positions (virtual nodes)
on the ring. Each partition covers a range of tokens, and its position is the start of that range.

Walking clockwise from a partition's position orders the nodes, and the first ones hold the
partition's replicas. Adding or removing a node leaves the order of the others unchanged, so few
replicas move.

That alone is unbalanced with a few dozen partitions, and balancing by count alone would move all of
them. The load is therefore bounded: where zones and weights allow, the replica counts of two nodes
differ by at most one. The result depends on the cluster's history, and ignores the size of
partitions.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from hashlib import blake2b
from struct import Struct

from kvorum_proto.wire.tokens import TOKENS
from kvorum_server.types import GroupId, NodeId

POINTS = 128

LOAD_DIFFERENCE_MAX = 1.000001
"""The largest difference in load between two nodes that does not cause rebalancing. It is slightly
above 1 to allow for floating-point errors.

A node's load is its number of replicas (or leaders) minus its fair share.
"""

_DIGEST = Struct(">8Q")
"""One BLAKE2b digest provides eight positions."""

Move = tuple[GroupId, NodeId, NodeId]
"""The transfer of a group's replica or leadership, as (group, source node, target node)."""


@dataclass(frozen=True, slots=True)
class RingNode:
    """A node on the consistent hashing ring.

    ``number`` is a small integer that the cluster assigns to each member. It is hashed to compute
    the node's positions on the ring.
    """

    identity: NodeId
    number: int
    zone: str = ""
    """The failure domain. A group's replicas are spread over the zones."""
    weight: int = 1
    """The node's relative share of the replicas and of the preferred leaders."""
    accepts: bool = True
    """Whether new replicas may be placed on the node. An unreachable node, or one with a full disk,
    accepts none but keeps its existing replicas.
    """


@cache
def points_of(number: int) -> tuple[int, ...]:
    """Return the sorted ring positions of the member `number`. A replacement node inherits the
    number, and therefore the positions.

    >>> len(points_of(1)), points_of(1) == tuple(sorted(points_of(1)))
    (128, True)
    """
    digests = (blake2b(b"%d.%d" % (number, part)).digest() for part in range(POINTS // 8))
    return tuple(sorted(point for digest in digests for point in _DIGEST.unpack(digest)))


def distance(token: int, node: RingNode) -> float:
    """Return the clockwise distance from `token` to `node`, divided by the node's weight."""
    points = points_of(node.number)
    point = points[bisect_left(points, token) % POINTS]
    return (point - token) % TOKENS / node.weight


def divide_by_weight[K](
    total: float, weights: Mapping[K, int], capacity: Mapping[K, float]
) -> dict[K, float]:
    """Split `total` among the keys of `weights` in proportion to their weights, and return the
    shares. No key gets more than its limit in `capacity`.

    >>> divide_by_weight(12, {"a": 1, "b": 1, "c": 4}, {"a": 6, "b": 6, "c": 6})
    {'c': 6, 'a': 3.0, 'b': 3.0}
    """
    shares: dict[K, float] = {}
    while len(shares) < len(weights):
        rest = {key: weight for key, weight in weights.items() if key not in shares}
        whole = sum(rest.values())
        full = [key for key, weight in rest.items() if total * weight >= capacity[key] * whole]
        if not full:
            return shares | {key: total * weight / whole for key, weight in rest.items()}
        for key in full:
            shares[key] = capacity[key]
        total -= sum(capacity[key] for key in full)
    return shares


def place(
    present: Mapping[GroupId, Sequence[NodeId]],
    nodes: Iterable[RingNode],
    *,
    partitions: int,
    replicas: int,
) -> dict[GroupId, tuple[NodeId, ...]]:
    """Assign the replicas of each group to nodes. Return the identities of the chosen nodes by
    group, with the preferred leader first.

    `present` lists the nodes that hold each group now. Replicas on nodes that are not in `nodes`
    are reassigned. With fewer nodes than `replicas`, every node holds every group.

    Consistent hashing alone would give some nodes 50% more load than others. Each node is therefore
    filled only up to its fair share, which depends on its weight. Replicas then move one at a time
    from the fullest node to the emptiest, until their deviations from their shares differ by at
    most one, or no move is possible. Preferred leaders are balanced in the same way.

    Existing replicas stay where possible. After a join, they normally move only to the new node.

    A node holds a partition at most once. The result is deterministic and independent of input
    order, so all nodes of a new cluster compute the same one.

    >>> nodes = [RingNode(identity=10 * number, number=number) for number in (1, 2, 3)]
    >>> first = place({1: (), 2: (), 3: ()}, nodes, partitions=3, replicas=2)
    >>> sorted(node for held in first.values() for node in held)
    [10, 10, 20, 20, 30, 30]
    >>> place(first, nodes, partitions=3, replicas=2) == first
    True
    """
    layout = _Layout(present, nodes, partitions, replicas)
    layout.fill()
    _balance(layout.excess(), layout.movable_replica, layout.move)
    _balance(layout.excess_of_leaders(), layout.movable_leadership, layout.lead)
    return {group: tuple(held) for group, held in layout.held.items()}


class _Layout:
    """An assignment in progress. ``held`` maps each group to its nodes, preferred leader first."""

    def __init__(
        self,
        present: Mapping[GroupId, Sequence[NodeId]],
        nodes: Iterable[RingNode],
        partitions: int,
        replicas: int,
    ) -> None:
        in_order = sorted(nodes, key=lambda node: (node.number, node.identity))
        self._nodes = {node.identity: node for node in in_order}
        self._accepting = [node for node in in_order if node.accepts]
        self._partitions = partitions
        self._replicas = min(replicas, len(in_order))
        self._zones: dict[str, int] = {}
        """The number of nodes in each zone."""
        for node in in_order:
            self._zones[node.zone] = self._zones.get(node.zone, 0) + 1
        self._zone_limit = next(
            limit
            for limit in range(replicas + 1)
            if sum(min(limit, size) for size in self._zones.values()) >= self._replicas
        )
        """The fewest replicas of a group per zone with which all its replicas can be placed."""
        self.held: dict[GroupId, list[NodeId]] = {group: [] for group in sorted(present)}
        self._groups: dict[NodeId, set[GroupId]] = {node.identity: set() for node in in_order}
        """The inverse of ``held``."""
        for group, held in self.held.items():
            for identity in present[group]:
                if identity in self._nodes and self._fits(group, self._nodes[identity]):
                    held.append(identity)
                    self._groups[identity].add(group)
        self._trim()
        self._shares = self._fair_shares()

    def _trim(self) -> None:
        """Drop surplus replicas: first from nodes that accept none, then from the fullest nodes."""

        def burden(identity: NodeId) -> tuple[bool, float]:
            node = self._nodes[identity]
            return not node.accepts, len(self._groups[identity]) / node.weight

        for group, held in self.held.items():
            while len(held) > self._replicas:
                # Among equals, drop the last node, so that the preferred leader stays.
                dropped = max(reversed(held), key=burden)
                held.remove(dropped)
                self._groups[dropped].remove(group)

    def _fair_shares(self) -> dict[NodeId, float]:
        """Return the target number of replicas for each node that accepts new ones.

        Shares follow the weights, but zones take priority: with three zones and three replicas,
        each zone gets a third, even if it has only one node.
        """
        group_count = len(self.held)
        capacity = {
            zone: min(self._zone_limit, size) * group_count for zone, size in self._zones.items()
        }
        total = self._replicas * group_count
        for node in self._nodes.values():
            if not node.accepts:
                load = len(self._groups[node.identity])
                capacity[node.zone] -= load
                total -= load
        weights: dict[str, dict[NodeId, int]] = {}
        for node in self._accepting:
            weights.setdefault(node.zone, {})[node.identity] = node.weight
        zones = divide_by_weight(
            total, {zone: sum(members.values()) for zone, members in weights.items()}, capacity
        )
        shares: dict[NodeId, float] = {}
        for zone, members in weights.items():
            shares |= divide_by_weight(zones[zone], members, dict.fromkeys(members, group_count))
        return shares

    def _fits(self, group: GroupId, node: RingNode, instead_of: NodeId = 0) -> bool:
        """Return whether `node` lacks a replica of `group` and its zone may hold another. For a
        move, `instead_of` is the node that gives up its replica.
        """
        held = self.held[group]
        if node.identity in held:
            return False
        others = [self._nodes[other].zone for other in held if other != instead_of]
        return others.count(node.zone) < self._zone_limit

    def _distance(self, group: GroupId, node: RingNode) -> float:
        return distance((group - 1) * TOKENS // self._partitions, node)

    # --- Replicas ---

    def fill(self) -> None:
        """Assign nodes to each group that has too few replicas.

        Prefer a zone below its limit, then a node below its fair share, then the closest node on
        the ring.
        """
        for group, held in self.held.items():
            if len(held) == self._replicas:
                continue
            free = [node for node in self._accepting if node.identity not in held]
            free.sort(key=lambda node: self._distance(group, node))
            while free and len(held) < self._replicas:
                node = min(free, key=lambda node: self._penalty(group, node))
                free.remove(node)
                held.append(node.identity)
                self._groups[node.identity].add(group)

    def _penalty(self, group: GroupId, node: RingNode) -> tuple[bool, bool]:
        is_full = len(self._groups[node.identity]) >= self._shares[node.identity]
        return not self._fits(group, node), is_full

    def excess(self) -> dict[NodeId, float]:
        return {node: len(self._groups[node]) - share for node, share in self._shares.items()}

    def movable_replica(
        self, source: NodeId, target: NodeId, excluded: Collection[GroupId]
    ) -> GroupId | None:
        """Return a group outside `excluded` that can move from `source` to `target`, or None."""
        node = self._nodes[target]
        options = [
            group
            for group in self._groups[source]
            if group not in excluded and self._fits(group, node, instead_of=source)
        ]
        return min(options, key=lambda group: (self._distance(group, node), group), default=None)

    def move(self, group: GroupId, source: NodeId, target: NodeId) -> None:
        held = self.held[group]
        held[held.index(source)] = target
        self._groups[source].remove(group)
        self._groups[target].add(group)

    # --- Leaders ---

    def excess_of_leaders(self) -> dict[NodeId, float]:
        """Return each node's number of preferred leaders minus its fair share."""
        led = dict.fromkeys(self._nodes, 0)
        for held in self.held.values():
            for leader in held[:1]:  # a group may have no node
                led[leader] += 1
        total = sum(led[node.identity] for node in self._accepting)
        shares = divide_by_weight(
            total,
            {node.identity: node.weight for node in self._accepting},
            {node: len(groups) for node, groups in self._groups.items()},
        )
        return {node: led[node] - share for node, share in shares.items()}

    def movable_leadership(
        self, source: NodeId, target: NodeId, excluded: Collection[GroupId]
    ) -> GroupId | None:
        """Return a group outside `excluded` that `source` leads and `target` holds, or None."""
        node = self._nodes[target]
        options = [
            group
            for group in self._groups[target]
            if group not in excluded and self.held[group][0] == source
        ]
        return min(options, key=lambda group: (self._distance(group, node), group), default=None)

    def lead(self, group: GroupId, _: NodeId, target: NodeId) -> None:
        """Make `target` the preferred leader of `group`."""
        held = self.held[group]
        held.remove(target)
        held.insert(0, target)


def _balance(
    excess: dict[NodeId, float],
    movable: Callable[[NodeId, NodeId, Collection[GroupId]], GroupId | None],
    move: Callable[[GroupId, NodeId, NodeId], None],
) -> None:
    """Balance replicas or leaders, one `move` of a `movable` group at a time. `excess` is each
    node's load (see ``LOAD_DIFFERENCE_MAX``), and is updated in place.
    """
    while chain := _next_chain(excess, movable):
        for step in chain:
            move(*step)
        # Each node in between has received one group and passed on another.
        _, source, _ = chain[0]
        _, _, target = chain[-1]
        excess[source] -= 1
        excess[target] += 1


def _next_chain(
    excess: Mapping[NodeId, float],
    movable: Callable[[NodeId, NodeId, Collection[GroupId]], GroupId | None],
) -> tuple[Move, ...]:
    """Return the shortest sequence of moves from an overloaded to an underloaded node, or ().

    Several moves are needed if the first node has no group that the second may hold. No group moves
    twice.
    """
    by_load = sorted(excess, key=lambda node: excess[node])
    for source in reversed(by_load):
        if excess[source] - excess[by_load[0]] <= LOAD_DIFFERENCE_MAX:
            break
        chains: dict[NodeId, tuple[Move, ...]] = {source: ()}
        waiting = deque([source])
        while waiting:
            node = waiting.popleft()
            used = [group for group, _, _ in chains[node]]
            for target in by_load:
                if target in chains:
                    continue
                group = movable(node, target, used)
                if group is None:
                    continue
                chains[target] = (*chains[node], (group, node, target))
                if excess[source] - excess[target] > LOAD_DIFFERENCE_MAX:
                    return chains[target]
                waiting.append(target)
    return ()
