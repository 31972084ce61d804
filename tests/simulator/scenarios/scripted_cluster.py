"""A simulated cluster for scripted tests, with only the faults that the test injects.

It has the machines, clients and checkers of every simulation. It also ends the same way:
everything is repaired, all clients must make progress, and the history is checked.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from kvorum_server.config.options import KIB, Config
from tests.simulator.options import Options, draw_options, without_faults
from tests.simulator.simulation import Simulation
from tests.simulator.world.cluster import Cluster
from tests.simulator.world.node import Node
from tests.simulator.world.scheduler import MILLISECOND

KEYS = 1
"""The group that stores the clients' keys."""

CONFIG = Config(
    tick_ms=15,
    election_ticks_min=10,
    election_ticks_max=20,
    segment_bytes=8 * KIB,
    checkpoint_entries=20,
    log_tail_entries=5,
    disk_reserve_bytes=0,
    preferred_leader_wait_ms=3_600_000,
)


def scripted_options(**changes: Any) -> Options:
    """Return options for three nodes, a few busy clients and no faults."""
    quiet = replace(
        without_faults(draw_options(1)),
        nodes=3,
        config=CONFIG,
        clients=3,
        operations_max=600,
        reads=0.3,
        delay_min=100,
        delay_mean=400,
        sync_mean=300,
        encode_frames=0.2,
        safety=6000 * MILLISECOND,
    )
    return replace(quiet, **changes)


class ScriptedCluster:
    """A started cluster that a test controls step by step."""

    def __init__(self, **changes: Any) -> None:
        self.simulation = Simulation(1, scripted_options(**changes))
        self.cluster: Cluster = self.simulation.cluster
        self.simulation.cluster.start()
        self.simulation.nemesis.start()
        self.run_until(lambda: self.has_leader, "a leader")

    def run(self, milliseconds: int) -> None:
        """Advance simulated time."""
        scheduler = self.simulation.scheduler
        scheduler.run(until=scheduler.now + milliseconds * MILLISECOND)

    def run_until(
        self, condition: Callable[[], bool], what: str, milliseconds_max: int = 10_000
    ) -> int:
        """Advance time until `condition` returns True, and return the elapsed milliseconds."""
        for passed in range(milliseconds_max):
            if condition():
                return passed
            self.run(1)
        raise AssertionError(f"timed out after {milliseconds_max} ms waiting for: {what}")

    def end(self) -> None:
        """Repair everything, and check that clients progress and replicas converge."""
        self.simulation.end()

    # --- Inspection ---

    @property
    def nodes(self) -> list[Node]:
        """All nodes that have ever existed, ordered by number."""
        return self.cluster.nodes

    def leaders(self) -> list[Node]:
        """Return the nodes that consider themselves leader of the key group."""
        return [
            node
            for node in self.nodes
            if node.manager
            and KEYS in node.manager.replicas
            and node.manager.replicas[KEYS].is_leader
        ]

    @property
    def has_leader(self) -> bool:
        """Whether the key group has a leader."""
        return bool(self.leaders())

    @property
    def leader(self) -> Node:
        """The leader with the highest term."""
        return max(self.leaders(), key=lambda node: self.term(node))

    @property
    def follower(self) -> Node:
        """A running node that leads no group."""
        return next(node for node in self.nodes if node.manager and not node.manager.leads)

    def term(self, node: Node) -> int:
        """Return the node's term in the key group."""
        assert node.manager is not None
        return node.manager.replicas[KEYS].consensus.term

    def applied(self, node: Node) -> int:
        """Return the node's applied index in the key group."""
        assert node.manager is not None
        return node.manager.replicas[KEYS].machine.status().applied_index

    def has_logged(self, text: str) -> bool:
        """Return whether a line of the timeline contains `text`."""
        return any(text in line for line in self.simulation.trace.lines)

    # --- Actions ---

    def restart(self, node: Node) -> None:
        """Restart a node."""
        node.start()
        self.cluster.links_changed()

    def crash(self, node: Node, *, power_loss: bool = False) -> None:
        """Kill the node's process, or cut its power."""
        node.crash(power_loss=power_loss)
        self.cluster.links_changed()
