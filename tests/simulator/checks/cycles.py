"""The transaction dependency graph and the search for cycles in it.

An edge from A to B means that A precedes B in every order that explains the history (Adya, 1999):

* WRITE: B overwrote a value that A wrote.
* READ: B read a value that A wrote.
* MISSED: A read a value that B later overwrote (an anti-dependency).
* TIME: A finished before B started.

The transactions are serializable if the graph has no cycle. Otherwise the edges of the cycle
identify the anomaly. Like Elle (Kingsbury and Alvaro, 2020), ``find_cycle`` searches for the most
severe type first, and it returns the shortest such cycle for readability. Checking an acyclic
history takes time linear in the number of edges.

*Auxiliary nodes* connect many transactions to many others with one edge per
transaction instead of one per pair. An edge that leaves such a node has no kind and continues the
edge that led there.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import Enum


class Kind(Enum):
    """The reason that transaction {0} precedes transaction {1}, concerning the key {2}."""

    WRITE = "{0} changed {2} before {1} did"
    READ = "{1} read {0}'s write to {2}"
    MISSED = "{0} read {2} before {1}'s write"
    TIME = "{0} ended before {1} began"


SEARCHES = (
    (Kind.WRITE, {Kind.WRITE}),
    (Kind.READ, {Kind.WRITE, Kind.READ}),
    (Kind.MISSED, {Kind.WRITE, Kind.READ}),
    (Kind.MISSED, {Kind.WRITE, Kind.READ, Kind.MISSED}),
    (Kind.TIME, set(Kind)),
)
"""The cycle patterns that ``find_cycle`` searches for, most severe first.

Each pattern is (kind of the first edge, kinds allowed for the other edges).
"""

TRIES_MAX = 1000
"""The number of starting edges tried in the search for a shorter cycle."""


@dataclass(frozen=True, slots=True)
class Edge:
    """An edge of the dependency graph: transaction `source` must precede transaction `target`.

    Either end may instead be an auxiliary node (see ``Graph``). `kind` is None if `source` is one.
    """

    source: int
    target: int
    kind: Kind | None
    detail: str = ""

    def reason(self, source: str, target: str) -> str:
        """Describe the dependency, using the given transaction names.

        >>> Edge(1, 2, Kind.MISSED, "x").reason("T1", "T2")
        "T1 read x before T2's write"
        """
        assert self.kind is not None, "an edge that leaves an auxiliary node has no description"
        return self.kind.value.format(source, target, self.detail)


class Graph:
    """A graph of the dependencies between transactions.

    Nodes are numbered. The first `transactions` nodes are the transactions. Any further nodes are
    *auxiliary*: they only save edges. For example, if 100 transactions all precede 100 others,
    routing through one auxiliary node takes 200 edges instead of 10,000.
    """

    def __init__(self, transactions: int) -> None:
        self.transactions = transactions
        self.edges: list[list[Edge]] = [[] for _ in range(transactions)]
        """The outgoing edges of each node."""

    def add_auxiliary(self) -> int:
        """Add a graph node that represents no transaction, and return its number.

        Such a node can link many transactions to many others with few edges.
        """
        self.edges.append([])
        return len(self.edges) - 1

    def add(self, source: int, target: int, kind: Kind | None = None, detail: str = "") -> None:
        """Add an edge, unless it is a self-loop."""
        if source != target:
            self.edges[source].append(Edge(source, target, kind, detail))

    def cyclic_nodes(self) -> set[int]:
        """Return the nodes left after repeatedly removing sources and then sinks.

        The result is empty unless the graph has a cycle.
        """
        after = [[edge.target for edge in edges] for edges in self.edges]
        before: list[list[int]] = [[] for _ in self.edges]
        for source, targets in enumerate(after):
            for target in targets:
                before[target].append(source)
        left = set(range(len(self.edges)))
        for ahead, behind in ((before, after), (after, before)):
            waits_for = {node: sum(other in left for other in ahead[node]) for node in left}
            free = [node for node, count in waits_for.items() if not count]
            while free:
                node = free.pop()
                left.remove(node)
                for other in behind[node]:
                    if other in left:
                        waits_for[other] -= 1
                        if not waits_for[other]:
                            free.append(other)
        return left


def find_cycle(graph: Graph) -> list[Edge]:
    """Return the shortest cycle of the most severe type, or an empty list if there is none."""
    cyclic_nodes = graph.cyclic_nodes()
    edges = [edge for node in sorted(cyclic_nodes) for edge in graph.edges[node]]
    for first, others in SEARCHES if cyclic_nodes else ():
        shortest: list[Edge] = []
        for tried, edge in enumerate(edge for edge in edges if edge.kind is first):
            cycle = _cycle_from(edge, graph, others)
            if cycle and (not shortest or len(cycle) < len(shortest)):
                shortest = cycle
            if shortest and (len(shortest) == 2 or tried > TRIES_MAX):
                break
        if shortest:
            return shortest
    assert not cyclic_nodes, "a graph without sources and sinks must contain a cycle"
    return []


def _cycle_from(first: Edge, graph: Graph, kinds: set[Kind]) -> list[Edge]:
    """Return the shortest cycle that starts with the edge `first`, or [] if there is none.

    All other edges of the cycle must have one of the `kinds`.
    """
    parent_edges: dict[int, Edge] = {}
    waiting = deque([first])
    while waiting and first.source not in parent_edges:
        edge = waiting.popleft()
        if edge.target in parent_edges:
            continue
        parent_edges[edge.target] = edge
        for following in graph.edges[edge.target]:
            if following.kind is None:
                waiting.appendleft(following)
            elif following.kind in kinds:
                waiting.append(following)
    if first.source not in parent_edges:
        return []
    path = [parent_edges[first.source]]
    while path[-1] is not first:
        path.append(parent_edges[path[-1].source])
    cycle: list[Edge] = []
    for edge in reversed(path):
        if edge.kind is None:
            cycle[-1] = replace(cycle[-1], target=edge.target)
        else:
            cycle.append(edge)
    return cycle


def name_of(cycle: Sequence[Edge]) -> str:
    """Return the standard name of the anomaly that a cycle represents.

    A MISSED edge is an anti-dependency: one transaction read a value that another later overwrote.
    Under snapshot isolation, every cycle has two consecutive MISSED edges (Fekete et al., 2005). A
    cycle without such a pair is more severe than write skew.

    >>> name_of([Edge(1, 2, Kind.MISSED), Edge(2, 1, Kind.MISSED)])
    'write skew'
    >>> name_of([Edge(1, 2, Kind.MISSED), Edge(2, 1, Kind.TIME)])
    'stale read'
    """
    kinds = [edge.kind for edge in cycle]
    missed = kinds.count(Kind.MISSED)
    if Kind.TIME in kinds:
        return "stale read" if missed == 1 else "real-time violation"
    if not missed:
        return "circular information flow (G1c)" if Kind.READ in kinds else "dirty write (G0)"
    if missed == 1:
        return "read skew (G-single)"
    neighbours = zip(kinds, kinds[1:] + kinds[:1], strict=True)
    return "write skew" if (Kind.MISSED, Kind.MISSED) in neighbours else "long fork"
