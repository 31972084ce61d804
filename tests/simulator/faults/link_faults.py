"""Network faults: partitions of several shapes, clogged links and isolated leaders.

A *split* divides all endpoints into two sides. A *cut* is a one-way partition. A *bridge* leaves
one machine that reaches both sides. In a *ring*, each machine reaches only its neighbors.
*Isolation* separates a leader and some of its clients from the rest. A *clogged* link stays
connected but holds all frames until it is unclogged. A *swizzle*, as in FoundationDB, clogs the
links of several machines in turn and unclogs them in a different order.
"""

from collections.abc import Callable, Sequence
from functools import partial

from tests.simulator.faults.schedule import FaultSchedule
from tests.simulator.world.cluster import Cluster
from tests.simulator.world.node import Node
from tests.simulator.world.scheduler import MILLISECOND

Link = tuple[int, int]


class LinkFaults:
    """Injects network faults. `victim` chooses one of the given machines."""

    def __init__(
        self, cluster: Cluster, schedule: FaultSchedule, victim: Callable[[Sequence[Node]], Node]
    ) -> None:
        self._cluster = cluster
        self._network = cluster.network
        self._options = cluster.options
        self._schedule = schedule
        self._generator = schedule.generator
        self._victim = victim

    def start(self) -> None:
        """Schedule the faults that the options enable."""
        options = self._options
        self._schedule.every(options.partition_every, self._partition)
        self._schedule.every(options.isolate_every, self._isolate)
        self._schedule.every(options.clog_every, self._clog)

    def _nodes(self) -> list[int]:
        return [node.number for node in self._cluster.machines]

    def _clients(self) -> list[int]:
        return [client.endpoint for client in self._cluster.clients]

    # --- Partitions ---

    def _partition(self) -> None:
        nodes, clients = self._nodes(), self._clients()
        kind = self._generator.randrange(5)
        if self._schedule.chance(self._options.one_way):
            source, target = self._pair([*nodes, *clients], nodes)
            self._network.cut(source, target)
            what = f"cut {source}->{target}"
        elif kind == 0 and len(nodes) > 2:
            what = self._bridge(nodes)
        elif kind == 1 and len(nodes) > 3:
            what = self._ring(nodes)
        else:
            what = self._split([*nodes, *clients])
        self._cluster.count(f"partition: {what.split()[0]}")
        self._cluster.trace.note("network", what)
        self._cluster.links_changed()
        self._schedule.later(self._options.partition_mean, self._heal)

    def _pair(self, sources: Sequence[int], targets: Sequence[int]) -> Link:
        target = self._generator.choice(targets)
        source = self._generator.choice(
            [number for number in sources if number != target] or targets
        )
        return source, target

    def _split(self, endpoints: list[int]) -> str:
        self._generator.shuffle(endpoints)
        size = self._generator.randrange(1, len(endpoints))
        left, right = sorted(endpoints[:size]), sorted(endpoints[size:])
        self._network.split(left, right)
        return f"split {left} {right}"

    def _bridge(self, nodes: list[int]) -> str:
        """Split the nodes into two halves that are connected only through one node."""
        self._generator.shuffle(nodes)
        middle, *others = nodes
        half = len(others) // 2
        self._network.split(others[:half], others[half:])
        return f"bridge {others[:half]} {middle} {others[half:]}"

    def _ring(self, nodes: list[int]) -> str:
        """Connect each machine only to its two neighbors."""
        self._generator.shuffle(nodes)
        for position, node in enumerate(nodes):
            neighbours = (nodes[position - 1], node, nodes[(position + 1) % len(nodes)])
            self._network.split([node], [other for other in nodes if other not in neighbours])
        return f"ring {nodes}"

    def _isolate(self) -> None:
        """Isolate a machine, usually a leader, together with some clients."""
        victim = self._victim(self._cluster.machines).number
        clients = self._clients()
        readers = [client.endpoint for client in self._cluster.clients if client.reads == 1.0]
        # Readers stay with the old leader while writers find the new one, exposing stale reads.
        candidates = readers if self._schedule.chance(0.7) else clients
        staying_clients = sorted(
            self._generator.sample(candidates, self._generator.randrange(1, len(candidates) + 1))
        )
        others = [n for n in (*self._nodes(), *clients) if n not in (victim, *staying_clients)]
        self._network.split([victim, *staying_clients], others)
        self._cluster.count("leader isolated")
        self._cluster.trace.note("network", f"isolate {victim} with {staying_clients}")
        self._cluster.links_changed()
        config = self._options.config
        election = config.election_ticks_max * config.tick_ms * MILLISECOND
        self._schedule.later(2 * election, self._heal)

    def _heal(self) -> None:
        self._cluster.trace.note("network", "heal")
        self._network.heal()
        self._cluster.links_changed()

    # --- Clogs ---

    def _clog(self) -> None:
        if self._schedule.chance(self._options.swizzle):
            self._swizzle()
            return
        link = self._pair([*self._nodes(), *self._clients()], self._nodes())
        links = [link, link[::-1]] if self._schedule.chance(0.5) else [link]
        self._cluster.count("clog")
        self._close(links)
        self._schedule.later(self._options.clog_mean, lambda: self._open(links))

    def _swizzle(self) -> None:
        """Clog the links of some machines in turn, and unclog them in a different order."""
        nodes = self._nodes()
        chosen = self._generator.sample(nodes, self._generator.randrange(1, len(nodes) + 1))
        self._cluster.count("swizzle")
        for node in chosen:
            links = [
                link
                for other in (*nodes, *self._clients())
                if other != node
                for link in ((node, other), (other, node))
            ]
            self._schedule.later(
                self._options.clog_mean // 4 + 1, partial(self._clog_temporarily, links)
            )

    def _clog_temporarily(self, links: list[Link]) -> None:
        self._close(links)
        self._schedule.later(self._options.clog_mean, lambda: self._open(links))

    def _close(self, links: list[Link]) -> None:
        self._cluster.trace.note("network", f"clog {links[0]} and {len(links) - 1} more")
        for link in links:
            self._network.clog(*link)

    def _open(self, links: list[Link]) -> None:
        self._cluster.trace.note("network", f"unclog {links[0]} and {len(links) - 1} more")
        for link in links:
            self._network.unclog(*link)
