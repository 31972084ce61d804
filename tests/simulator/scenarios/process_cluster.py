"""Processes with the real library, and a simulated cluster for them.

The *setup* gives every process an endpoint, an event loop, streams and a clock, and sees to it that
they leave nothing behind: when all programs have come to their end,

* no task of the library runs on, and no exception was overlooked;
* when all leases have run out, the cluster has no key of a recipe that stands for somebody: what
  stays are jobs of a queue, and barriers that are closed;
* no transaction has a lock anywhere, and every decision has been carried out;
* whoever was killed in the middle of anything could have been cancelled as well.

:func:`run_processes` is the short way for a test: some programs, a cluster on which nothing goes
wrong, and no time at all. With faults and judges it becomes a scenario (``run.py``).
"""

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from kvorum_server.config import Config
from kvorum_server.kv.mvcc import lease_of
from kvorum_server.kv.rows import DECIDED_ROW
from kvorum_server.storage.rows import Table, table_end, table_prefix, unescape
from kvorum_server.types import GroupId
from tests.simulator.checks.checkers import require
from tests.simulator.clients.process import Process, Program
from tests.simulator.options import Options
from tests.simulator.scenarios.story import options_of_a_story
from tests.simulator.simulation import LIVENESS_STEP, Simulation
from tests.simulator.world.scheduler import SECOND
from tests.simulator.world.wire import CLIENT_ENDPOINTS

RECIPE_KEYS = b"\x00"
"""Keys of recipes begin with it."""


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
        """A new process; nothing runs yet. Its clock is wrong by up to ``drift``."""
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
        )
        self.processes.append(process)
        self.cluster.clients.append(process)
        return process

    @property
    def has_leader(self) -> bool:
        """Whether every group with keys has somebody who leads it."""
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
        """Time passes until nothing is missing, which may take as long as a liveness phase."""
        deadline = self.scheduler.now + self.simulation.options.liveness
        while missing():
            require(self.scheduler.now < deadline, f"still there: {missing()}")
            self.scheduler.run(until=self.scheduler.now + LIVENESS_STEP)

    def say_goodbye(self) -> None:
        """All programs come to their end, and may have left nothing behind."""
        self.wait(lambda: ", ".join(one.name for one in self.processes if not one.has_ended))
        for process in self.processes:
            process.check_end()
        self.wait(lambda: ", ".join(map(repr, self.recipe_keys())))
        self.wait(lambda: ", ".join(self.open_transactions()))

    def recipe_keys(self) -> list[bytes]:
        """The keys of recipes that a lease keeps in the cluster."""
        rows = [row for group in self.cluster.key_groups for row in self.rows(group, Table.CURRENT)]
        keys = [unescape(key) for key, version in rows if lease_of(version)]
        return [key for key in keys if key.startswith(RECIPE_KEYS)]

    def open_transactions(self) -> list[str]:
        """Transactions that hold locks in a group, and those that others have not finished."""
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
        """What a replica of a group has in a table, by the keys of the table."""
        node = self.cluster.holders(group)[0]
        assert node.manager is not None
        space = node.manager.replicas[group].space
        start = table_prefix(space, table)
        return [
            (key[len(start) :], row)
            for key, row in node.engine.scan(start, table_end(space, table))
        ]


@contextmanager
def quiet_cluster(
    *, seed: int = 1, seconds: int = 3600, **changes: Any
) -> Iterator[ProcessCluster]:
    """A cluster on which nothing goes wrong, with a leader; in the end everybody says goodbye.

    It is a single node with an election timeout of 2 s, so that an hour of its life takes seconds;
    ``changes`` are Options.
    """
    quiet = options_of_a_story(
        nodes=1,
        config=Config(tick_ms=200, heartbeat_ticks=2, election_ticks_min=6, election_ticks_max=10),
        liveness=seconds * SECOND,
    )
    setup = ProcessCluster(seed, replace(quiet, **changes))
    try:
        setup.cluster.start()
        setup.wait(lambda: "" if setup.has_leader else "no leader yet")
        yield setup
        setup.say_goodbye()
    finally:
        setup.simulation.close()


def run_processes(*programs: Program, **options: Any) -> ProcessCluster:
    """Runs programs to their end, each in a process of its own, on a quiet setup that ``options``
    are for, and raises what goes wrong.
    """
    with quiet_cluster(**options) as setup:
        for program in programs:
            setup.enter(program).start()
    return setup
