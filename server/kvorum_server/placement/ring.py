"""Which nodes hold which partition: consistent hashing with virtual nodes, weights, failure domains
and bounded load.

Every node has ``POINTS`` points on a ring of 2^64 tokens, and every partition lies where its first
token is. Going clockwise from there one meets the nodes in an order of their own, and the first of
them hold the replicas. When a node comes or goes, these orders stay as they are but for that one
node, so little moves.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from hashlib import blake2b
from struct import Struct
from typing import TypeVar

from kvorum_proto.wire.tokens import TOKENS
from kvorum_server.types import GroupId, NodeId

POINTS = 128

APART = 1.000001
"""Loads differ by more than this before a replica moves: by one, and by what rounding may add."""

_DIGEST = Struct(">8Q")

Move = tuple[GroupId, NodeId, NodeId]
"""What goes, from whom, to whom."""

K = TypeVar("K")


@dataclass(frozen=True, slots=True)
class RingNode:
    """A node as the ring sees it; ``number`` is what its points are made of."""

    identity: NodeId
    number: int
    zone: str = ""
    weight: int = 1
    accepts: bool = True
    """Whether it can be given something; if not, it keeps what it has."""


@cache
def points_of(number: int) -> tuple[int, ...]:
    """The tokens at which a node stands, in order.

    They are made of a small *ring number* and of nothing else. Who replaces a node takes over its
    number, and with it everything that the ring would give to the old one.

    >>> len(points_of(1)), points_of(1) == tuple(sorted(points_of(1)))
    (128, True)
    """
    digests = (blake2b(b"%d.%d" % (number, part)).digest() for part in range(POINTS // 8))
    return tuple(sorted(point for digest in digests for point in _DIGEST.unpack(digest)))


def distance(token: int, node: RingNode) -> float:
    """How far it is from a token to a node, clockwise; twice the weight makes it half as far."""
    points = points_of(node.number)
    point = points[bisect_left(points, token) % POINTS]
    return (point - token) % TOKENS / node.weight


def share_out(total: float, weights: Mapping[K, int], room: Mapping[K, float]) -> dict[K, float]:
    """``total`` by weight, but to nobody more than there is room for.

    >>> share_out(12, {"a": 1, "b": 1, "c": 4}, {"a": 6, "b": 6, "c": 6})
    {'c': 6, 'a': 3.0, 'b': 3.0}
    """
    shares: dict[K, float] = {}
    while len(shares) < len(weights):
        rest = {key: weight for key, weight in weights.items() if key not in shares}
        whole = sum(rest.values())
        full = [key for key, weight in rest.items() if total * weight >= room[key] * whole]
        if not full:
            return shares | {key: total * weight / whole for key, weight in rest.items()}
        for key in full:
            shares[key] = room[key]
        total -= sum(room[key] for key in full)
    return shares


def place(
    present: Mapping[GroupId, Sequence[NodeId]],
    nodes: Iterable[RingNode],
    *,
    partitions: int,
    replicas: int,
) -> dict[GroupId, tuple[NodeId, ...]]:
    """The nodes that shall hold each group of ``present``, the preferred leader first.

    ``present`` says who holds them now; what others than ``nodes`` hold finds a new place. Where
    there are fewer nodes than ``replicas``, all of them hold everything.

    Chance alone would load some nodes half as much again as others, so the load is *bounded*. Each
    node has a fair share, by weight; nobody is given more than that, and then single replicas go
    from the fullest node to the emptiest as long as the two are more than one apart. What is held
    at ``present`` stays where it can: a newcomer gets its share from the others, and nothing moves
    between those.

    A node holds a partition once; who does not accept anything gets nothing. The result is a
    function of the values that go in, whatever their order: all nodes of a new cluster find the
    same.

    The preferred leaders are spread in the same way.

    >>> nodes = [RingNode(identity=10 * number, number=number) for number in (1, 2, 3)]
    >>> first = place({1: (), 2: (), 3: ()}, nodes, partitions=3, replicas=2)
    >>> sorted(node for held in first.values() for node in held)
    [10, 10, 20, 20, 30, 30]
    >>> place(first, nodes, partitions=3, replicas=2) == first
    True
    """
    layout = _Layout(present, nodes, partitions, replicas)
    layout.fill()
    _level(layout.excess(), layout.option, layout.move)
    _level(layout.excess_of_leaders(), layout.option_to_lead, layout.lead)
    return {group: tuple(held) for group, held in layout.held.items()}


class _Layout:
    """Who holds what, while it is worked out; the first of ``held`` is the preferred leader."""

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
        for node in in_order:
            self._zones[node.zone] = self._zones.get(node.zone, 0) + 1
        self._zone_limit = next(
            limit
            for limit in range(replicas + 1)
            if sum(min(limit, size) for size in self._zones.values()) >= self._replicas
        )
        self.held: dict[GroupId, list[NodeId]] = {group: [] for group in sorted(present)}
        self._groups: dict[NodeId, set[GroupId]] = {node.identity: set() for node in in_order}
        for group, held in self.held.items():
            for identity in present[group]:
                if identity in self._nodes and self._fits(group, self._nodes[identity]):
                    held.append(identity)
                    self._groups[identity].add(group)
        self._shares = self._fair_shares()

    def _fair_shares(self) -> dict[NodeId, float]:
        """How many replicas each accepting node should hold: by zone, then by weight.

        As few replicas of a partition as possible are in one zone (failure domain): one, while
        there are enough zones. Where zones are of unequal size, that alone may decide how much a
        node has to hold; weights share out what zones leave to them.
        """
        every = len(self.held)
        room = {zone: min(self._zone_limit, size) * every for zone, size in self._zones.items()}
        total = self._replicas * every
        for node in self._nodes.values():
            if not node.accepts:
                load = len(self._groups[node.identity])
                room[node.zone] -= load
                total -= load
        weights: dict[str, dict[NodeId, int]] = {}
        for node in self._accepting:
            weights.setdefault(node.zone, {})[node.identity] = node.weight
        zones = share_out(total, {zone: sum(w.values()) for zone, w in weights.items()}, room)
        shares: dict[NodeId, float] = {}
        for zone, members in weights.items():
            shares |= share_out(zones[zone], members, dict.fromkeys(members, every))
        return shares

    def _fits(self, group: GroupId, node: RingNode, instead_of: NodeId = 0) -> bool:
        """Whether a node may hold a group, as far as the other holders are concerned."""
        held = self.held[group]
        if node.identity in held:
            return False
        others = [self._nodes[other].zone for other in held if other != instead_of]
        return others.count(node.zone) < self._zone_limit

    def _distance(self, group: GroupId, node: RingNode) -> float:
        return distance((group - 1) * TOKENS // self._partitions, node)

    # --- Replicas ---

    def fill(self) -> None:
        """Gives every group as many holders as it shall have: those next on the ring that have
        room.
        """
        for group, held in self.held.items():
            if len(held) == self._replicas:
                continue
            free = [node for node in self._accepting if node.identity not in held]
            free.sort(key=lambda node: self._distance(group, node))
            while free and len(held) < self._replicas:
                node = min(free, key=lambda node: self._reluctance(group, node))
                free.remove(node)
                held.append(node.identity)
                self._groups[node.identity].add(group)

    def _reluctance(self, group: GroupId, node: RingNode) -> tuple[bool, bool]:
        is_full = len(self._groups[node.identity]) >= self._shares[node.identity]
        return not self._fits(group, node), is_full

    def excess(self) -> dict[NodeId, float]:
        """How much more than its share each node holds."""
        return {node: len(self._groups[node]) - share for node, share in self._shares.items()}

    def option(self, source: NodeId, target: NodeId, but: Collection[GroupId]) -> GroupId | None:
        """The group that ``target`` may hold instead of ``source`` and is next to on the ring."""
        node = self._nodes[target]
        options = [
            group
            for group in self._groups[source]
            if group not in but and self._fits(group, node, instead_of=source)
        ]
        return min(options, key=lambda group: (self._distance(group, node), group), default=None)

    def move(self, group: GroupId, source: NodeId, target: NodeId) -> None:
        """``target`` holds a group instead of ``source``."""
        held = self.held[group]
        held[held.index(source)] = target
        self._groups[source].remove(group)
        self._groups[target].add(group)

    # --- Leaders ---

    def excess_of_leaders(self) -> dict[NodeId, float]:
        """How many more groups than its share each node is to lead."""
        led = dict.fromkeys(self._nodes, 0)
        for held in self.held.values():
            for leader in held[:1]:
                led[leader] += 1
        total = sum(led[node.identity] for node in self._accepting)
        shares = share_out(
            total,
            {node.identity: node.weight for node in self._accepting},
            {node: len(groups) for node, groups in self._groups.items()},
        )
        return {node: led[node] - share for node, share in shares.items()}

    def option_to_lead(
        self, source: NodeId, target: NodeId, but: Collection[GroupId]
    ) -> GroupId | None:
        """The group that ``target`` may lead instead of ``source`` and is next to on the ring."""
        node = self._nodes[target]
        options = [
            group
            for group in self._groups[target]
            if group not in but and self.held[group][0] == source
        ]
        return min(options, key=lambda group: (self._distance(group, node), group), default=None)

    def lead(self, group: GroupId, _: NodeId, target: NodeId) -> None:
        """``target`` becomes the preferred leader."""
        held = self.held[group]
        held.remove(target)
        held.insert(0, target)


def _level(
    excess: dict[NodeId, float],
    option: Callable[[NodeId, NodeId, Collection[GroupId]], GroupId | None],
    move: Callable[[GroupId, NodeId, NodeId], None],
) -> None:
    """Moves single groups from the fullest nodes to the emptiest until all are about even."""
    while chain := _next_chain(excess, option):
        for step in chain:
            move(*step)
        excess[chain[0][1]] -= 1
        excess[chain[-1][2]] += 1


def _next_chain(
    excess: Mapping[NodeId, float],
    option: Callable[[NodeId, NodeId, Collection[GroupId]], GroupId | None],
) -> tuple[Move, ...]:
    """The shortest way to bring something from a full node to an empty one: mostly one move, and
    more where the full one has nothing that the empty one may hold. No group moves twice in it.
    """
    by_load = sorted(excess, key=lambda node: excess[node])
    for source in reversed(by_load):
        if excess[source] - excess[by_load[0]] <= APART:
            break
        chains: dict[NodeId, tuple[Move, ...]] = {source: ()}
        waiting = deque([source])
        while waiting:
            node = waiting.popleft()
            used = [group for group, _, _ in chains[node]]
            for target in by_load:
                if target in chains:
                    continue
                group = option(node, target, used)
                if group is None:
                    continue
                chains[target] = (*chains[node], (group, node, target))
                if excess[source] - excess[target] > APART:
                    return chains[target]
                waiting.append(target)
    return ()
