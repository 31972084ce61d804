"""A scenario in which keys are written while the catalog has no quorum.

Five nodes use Multi-Paxos with a write quorum of two. The client is cut off with two nodes that
include the leaders, which is a quorum only for the keys. The catalog cannot commit or compact a new
entry. That entry must not keep the later segments on disk, which is an invariant of the log.
"""

import asyncio
from dataclasses import replace

from tests.simulator.clients.process import Process
from tests.simulator.options import LARGE_VALUE_BYTES
from tests.simulator.profiles import Profile, catalog_without_quorum, paxos
from tests.simulator.scenarios.process_cluster import ProcessCluster
from tests.simulator.scenarios.scripted_cluster import scripted_options
from tests.simulator.simulation import Report, report_on

NAME = "stalled catalog"

WRITES = 100
"""Enough to fill ten segments."""


class StalledCatalog:
    """One run of the scenario."""

    def __init__(self, setup: ProcessCluster) -> None:
        self._setup, self._cluster = setup, setup.cluster

    def run(self) -> None:
        """Raise an exception on any failure."""
        self._cluster.start()
        self._setup.wait(lambda: "" if self._setup.has_leader else "no leader yet")
        self._setup.enter(self._write).start()
        self._setup.finish()

    async def _write(self, process: Process) -> None:
        async with process.client(timeout=30) as kv:
            await kv.add_role("before")
            await kv.put("key", "before")
            self._isolate_leaders(process)
            adding = asyncio.create_task(kv.add_role("during"))
            for number in range(WRITES):
                await kv.put("key", str(number).ljust(LARGE_VALUE_BYTES))
                process.completed += 1
            process.require(not adding.done(), "the catalog responded without a quorum")
            self._cluster.network.heal()
            self._cluster.links_changed()
            await adding

    def _isolate_leaders(self, process: Process) -> None:
        nodes = process.generator.sample(self._cluster.nodes, len(self._cluster.nodes))
        nodes.sort(key=lambda node: not node.manager.leads)
        numbers = [node.number for node in nodes]
        self._cluster.network.split([*numbers[:2], process.endpoint], numbers[2:])
        self._cluster.links_changed()
        self._setup.trace.note("network", f"isolate {numbers[:2]}")


def report_of(seed: int, *, profile: Profile, print_lines: bool = False) -> Report:
    """Run the scenario with `seed`, ignoring `profile`. Failures are reported, not raised."""
    options = replace(paxos(catalog_without_quorum(scripted_options())), partition_every=0)
    setup = ProcessCluster(seed, options, print_lines=print_lines)
    return report_on(seed, setup.simulation, StalledCatalog(setup).run)
