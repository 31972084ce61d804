"""Scenarios in which rows stay unreadable, while clients work and nodes crash.

In ``bad sectors``, the nodes are affected one at a time, and each must get a new state from its
peers. In ``all states unreadable``, every replica is affected, so no peer has a state to send. The
errors then end, as after the repair of a shared storage system, and the nodes are restarted. They
must continue from their quarantined states, with every acknowledged write.
"""

import random
from collections.abc import Callable
from dataclasses import replace

from tests.simulator.checks.checkers import require
from tests.simulator.options import Options
from tests.simulator.profiles import Profile
from tests.simulator.scenarios.scripted_cluster import CONFIG, scripted_options
from tests.simulator.simulation import LIVENESS_STEP, Report, Simulation, report_on
from tests.simulator.world.engine import BAD_CHECKSUM, BAD_SECTOR
from tests.simulator.world.node import Node
from tests.simulator.world.scheduler import MILLISECOND, SECOND

FAULTS = ("bad sectors", "all states unreadable")

OUTAGE = 3 * SECOND
"""How long all states are unreadable."""


def draw_options(generator: random.Random, profile: Profile) -> Options:
    """Return options whose only random faults are crashes. `profile` decides only the protocol."""
    config = replace(
        CONFIG,
        consensus=profile(scripted_options()).config.consensus,
        state_hash_interval_ms=300,
    )
    return scripted_options(
        config=config,
        nodes=generator.choice((3, 3, 5)),
        operations_max=300,
        crash_every=generator.choice((0, 400, 1500)) * MILLISECOND,
        restart_mean=generator.choice((20, 200)) * MILLISECOND,
        power_loss=0.5,
        ambush=0.5,
        liveness=20 * SECOND,
    )


class UnreadableStates:
    """One run with one of `FAULTS`."""

    def __init__(self, simulation: Simulation, fault: str, generator: random.Random) -> None:
        self._simulation, self._fault, self._generator = simulation, fault, generator
        self._cluster, self._scheduler = simulation.cluster, simulation.scheduler

    def run(self) -> None:
        """Run the scenario. Raise an exception on any failure."""
        nodes = self._cluster.nodes
        for node in nodes:
            node.quarantines = []
        self._cluster.start()
        self._simulation.nemesis.start()
        self._run_for(self._generator.randrange(SECOND, 3 * SECOND))
        self._wait(lambda: all(node.has_joined for node in nodes), "the cluster did not start")
        if self._fault == "bad sectors":
            for node in self._generator.sample(nodes, 3):
                self._replace_state_of(node)
        else:
            self._lose_all_states()
        self._simulation.end()

    def _replace_state_of(self, node: Node) -> None:
        self._make_unreadable(node, BAD_SECTOR)
        self._wait(lambda: not node.is_corrupt, f"{node.name} did not replace its state")

    def _lose_all_states(self) -> None:
        nodes = self._cluster.nodes
        for node in nodes:
            self._make_unreadable(node, self._generator.choice((BAD_SECTOR, BAD_CHECKSUM)))
        self._run_for(OUTAGE)
        self._simulation.trace.note("fault", "the read errors end")
        for node in nodes:
            for engine in (node.engine, *node.quarantines):
                engine.end_read_errors()
        # A start that quarantines a state takes none back, so a node may need several restarts.
        for _ in range(3):
            for node in self._generator.sample(nodes, len(nodes)):
                if node.alive and node.is_rebuilding:
                    node.crash(power_loss=self._generator.random() < 0.5)
                    node.start()
                    self._cluster.links_changed()
                self._run_for(self._generator.randrange(300 * MILLISECOND))

    def _make_unreadable(self, node: Node, error: str) -> None:
        node.engine.corrupt_rows(self._generator.choice((20, 1000)), error)
        self._cluster.count("unreadable rows")
        self._simulation.trace.note(node.name, f"reads fail: {error}")

    def _run_for(self, duration: int) -> None:
        self._scheduler.run(until=self._scheduler.now + duration)

    def _wait(self, condition: Callable[[], bool], failure: str) -> None:
        deadline = self._scheduler.now + self._simulation.options.liveness
        while not condition():
            require(self._scheduler.now < deadline, failure)
            self._run_for(LIVENESS_STEP)


def report_of(seed: int, fault: str, *, profile: Profile, print_lines: bool = False) -> Report:
    """Run the scenario of `fault` with `seed`. Failures are reported, not raised."""
    generator = random.Random(f"{fault} {seed}")
    simulation = Simulation(seed, draw_options(generator, profile), print_lines=print_lines)
    return report_on(seed, simulation, UnreadableStates(simulation, fault, generator).run)
