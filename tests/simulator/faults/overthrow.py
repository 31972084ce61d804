"""A fault that partitions leaders shortly after their election.

Some bugs require several leaders in a row to fail before they commit their first entry (Raft paper,
figure 8). Randomly timed faults hit that window once in many thousands of elections. This fault
polls for new leaders, isolates some of them soon afterwards, and reconnects the previous victim at
the same time.
"""

import random
from collections import Counter

from kvorum_server.types import GroupId
from tests.simulator.world.cluster import Cluster
from tests.simulator.world.scheduler import MILLISECOND

POLL_INTERVAL = MILLISECOND


class Overthrow:
    """A fault that cuts off some leaders from the other nodes soon after their election.

    It affects only the groups that store keys, not the catalog. Set ``over`` to stop it.
    """

    def __init__(self, cluster: Cluster, generator: random.Random) -> None:
        self._cluster = cluster
        self._generator = generator
        self._terms: Counter[GroupId] = Counter()
        self.over = False

    def start(self) -> None:
        """Check for a new leader now and every millisecond."""
        if self.over:
            return
        options = self._cluster.options
        leader = self._new_leader()
        if leader and self._generator.random() < options.overthrow:
            wait = 1 + int(self._generator.expovariate(1 / options.overthrow_mean))
            self._cluster.scheduler.after(wait, lambda: self._isolate(leader))
        self._cluster.scheduler.after(POLL_INTERVAL, self.start)

    def _new_leader(self) -> int:
        """Return the number of a node that leads in a new highest term, or 0 if there is none."""
        for node in self._cluster.nodes:
            replicas = {} if node.manager is None else node.manager.replicas
            for group in self._cluster.key_groups:
                replica = replicas.get(group)
                if replica is None or not replica.is_leader:
                    continue
                if replica.consensus.term > self._terms[group]:
                    self._terms[group] = replica.consensus.term
                    return node.number
        return 0

    def _isolate(self, leader: int) -> None:
        """Reconnect the previous victim and isolate `leader`."""
        if self.over:
            return
        network = self._cluster.network
        others = [node.number for node in self._cluster.nodes if node.number != leader]
        network.heal()
        network.split([leader], others)
        self._cluster.trace.note("network", f"overthrow {leader}")
        self._cluster.links_changed()
