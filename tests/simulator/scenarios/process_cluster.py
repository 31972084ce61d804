"""A simulated cluster with client processes that use the real library.

Each process gets an endpoint, an event loop, streams and a clock. After all programs have finished,
these conditions are checked:

* No library task is still running, and no exception is unretrieved.
* The leased keys of locks, elections and similar objects are deleted once their leases expire. Keys
  without a lease, such as queued jobs and closed barriers, may remain.
* No transaction holds a lock, and every commit or abort has reached all of its partitions.
* The remaining asyncio tasks of every killed process end when they are cancelled.

Tests can use :func:`run_processes` to run programs on a fault-free cluster in virtual time.
``run.py`` adds faults and checks to make a scenario.
"""

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from kvorum_proto.wire.queue_keys import SEEN
from kvorum_server.config.options import Config
from kvorum_server.kv.rows import DECIDED_ROW
from kvorum_server.kv.versions.mvcc import lease_of
from kvorum_server.storage.rows import Table, table_end, table_prefix, unescape
from kvorum_server.types import GroupId
from tests.simulator.checks.checkers import require
from tests.simulator.clients.process import Process, Program
from tests.simulator.options import Options
from tests.simulator.scenarios.scripted_cluster import scripted_options
from tests.simulator.simulation import LIVENESS_STEP, Simulation
from tests.simulator.world.scheduler import SECOND
from tests.simulator.world.wire import CLIENT_ENDPOINTS

RECIPE_KEYS = b"\x00"
"""The prefix of all recipe keys."""


class ProcessCluster:
    """A cluster and the processes that use it."""

    def __init__(self, seed: int, options: Options, *, print_lines: bool = False) -> None:
        self.simulation = Simulation(
            seed, replace(options, clients=0, watchers=0), print_lines=print_lines
        )
        self.scheduler = self.simulation.scheduler
        self.cluster = self.simulation.cluster
        self.trace = self.simulation.trace
        self.processes: list[Process] = []
        self._seed = seed

    def enter(self, program: Program, *, think_mean: int = 1000, drift: float = 0.0) -> Process:
        """Create a process without starting it. Its clock drifts by up to `drift`."""
        endpoint = CLIENT_ENDPOINTS + len(self.cluster.clients)
        generator = random.Random(f"{self._seed} process {endpoint}")
        process = Process(
            endpoint,
            program,
            scheduler=self.scheduler,
            network=self.cluster.network,
            nodes=self.cluster.endpoints,
            trace=self.trace,
            generator=generator,
            think_mean=think_mean,
            clock_rate=1.0 + generator.uniform(-drift, drift),
            follower_reads=self.simulation.options.follower_reads,
        )
        self.processes.append(process)
        self.cluster.clients.append(process)
        return process

    @property
    def has_leader(self) -> bool:
        """Whether every key group has a leader."""
        led = {
            group
            for node in self.cluster.members
            for group, replica in (
                node.manager.replicas if node.manager is not None else {}
            ).items()
            if replica.is_leader
        }
        return led.issuperset(self.cluster.key_groups)

    def wait(self, missing: Callable[[], str]) -> None:
        """Advance simulated time until `missing` returns an empty string.

        Until then, `missing` returns a description of what is still awaited. Raise Violation with
        that description if the wait exceeds ``Options.liveness``.
        """
        deadline = self.scheduler.now + self.simulation.options.liveness
        while missing():
            require(self.scheduler.now < deadline, f"not cleaned up in time: {missing()}")
            self.scheduler.run(until=self.scheduler.now + LIVENESS_STEP)

    def finish(self) -> None:
        """Wait for all programs to finish, and check that they leaked nothing."""
        self.wait(lambda: ", ".join(one.name for one in self.processes if not one.has_ended))
        for process in self.processes:
            process.check_end()
        self.wait(lambda: ", ".join(map(repr, self.recipe_keys())))
        self.wait(lambda: ", ".join(self.open_transactions()))

    def recipe_keys(self) -> list[bytes]:
        """Return the recipe keys that are attached to a lease, except remembered job keys."""
        rows = [row for group in self.cluster.key_groups for row in self.rows(group, Table.CURRENT)]
        keys = [unescape(key) for key, version in rows if lease_of(version)]
        return [key for key in keys if key.startswith(RECIPE_KEYS) and b"\x00" + SEEN not in key]

    def open_transactions(self) -> list[str]:
        """Return the transactions that hold locks or are not finished on all participants."""
        groups = self.cluster.key_groups
        locks = [
            f"{key.hex()} in {group}"
            for group in groups
            for key, _ in self.rows(group, Table.PREPARED)
        ]
        records = [
            f"{key.hex()} of {group}"
            for group in groups
            for key, row in self.rows(group, Table.DECIDED)
            if len(row) > DECIDED_ROW.size
        ]
        return locks + records

    def rows(self, group: GroupId, table: Table) -> list[tuple[bytes, bytes]]:
        """Return the rows of `table` on one replica of `group`, without the table prefix."""
        node = self.cluster.holders(group)[0]
        assert node.manager is not None
        space = node.manager.replicas[group].space
        start = table_prefix(space, table)
        return [
            (key[len(start) :], row)
            for key, row in node.engine.scan(start, table_end(space, table))
        ]


QUIET_CONFIG = Config(tick_ms=200, heartbeat_ticks=2, election_ticks_min=6, election_ticks_max=10)


@contextmanager
def quiet_cluster(
    *, seed: int = 1, seconds: int = 3600, **changes: Any
) -> Iterator[ProcessCluster]:
    """Provide a fault-free cluster with a leader, and check for leaks on exit.

    By default it is a single node with a 2 s election timeout, so a simulated hour takes seconds.
    `changes` override fields of ``Options``.
    """
    quiet = scripted_options(
        nodes=1,
        config=QUIET_CONFIG,
        liveness=seconds * SECOND,
    )
    setup = ProcessCluster(seed, replace(quiet, **changes))
    try:
        setup.cluster.start()
        setup.wait(lambda: "" if setup.has_leader else "no leader yet")
        yield setup
        setup.finish()
    finally:
        setup.simulation.close()


def run_processes(*programs: Program, **options: Any) -> ProcessCluster:
    """Run each program to completion in its own process on ``quiet_cluster(**options)``."""
    with quiet_cluster(**options) as setup:
        for program in programs:
            setup.enter(program).start()
    return setup


def run_client(program, *, partitions=4, **client_options):
    """Run `program(kv)` on a fault-free node."""

    async def with_client(process):
        async with process.client(**client_options) as kv:
            await program(kv)

    run_processes(with_client, partitions=partitions)
