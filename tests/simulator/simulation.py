"""Runs one seed from start to finish.

1. *Safety phase*: clients work, the nemesis injects faults and the checkers verify every turn.

2. *Liveness phase*: the nemesis stops. In half of the seeds, it first repairs only a *core* (a
   random quorum). It then repairs everything. After each repair, all clients must complete their
   pending operations and a few more, and all working replicas must converge, within a virtual time
   limit.

3. The client history is checked against the committed log, and the nodes are checked for leaks.

Every failure raises an exception, which ``run_seed`` turns into a :class:`Report`.
"""

import random
import shlex
import traceback
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field, replace

from kvorum_server.node import limits
from tests.simulator.checks.balance import check_replicas, describe_imbalance
from tests.simulator.checks.checkers import Violation, require
from tests.simulator.checks.final_checks import check_run
from tests.simulator.checks.idle_log_time import check_idle_log_time
from tests.simulator.checks.leaks import check_no_leaks
from tests.simulator.checks.space_recovery import check_writes_resume
from tests.simulator.checks.stored_data import check_stored_data
from tests.simulator.faults.auth import create_user_commands
from tests.simulator.faults.nemesis import Nemesis
from tests.simulator.faults.raised_level import LevelRaiser
from tests.simulator.faults.raised_limits import LimitRaiser
from tests.simulator.options import Options, draw_options, with_raised_limits
from tests.simulator.profiles import Profile, general_swarm, paxos
from tests.simulator.world.client_links import USER
from tests.simulator.world.cluster import Cluster
from tests.simulator.world.node import Node
from tests.simulator.world.scheduler import MILLISECOND, SECOND, Scheduler
from tests.simulator.world.trace import Trace

LIVENESS_STEP = 50 * MILLISECOND
EXIT_TIMEOUT = 2 * SECOND
"""The time allowed for processes to exit. A client closes within a second."""
LAST_OPERATIONS = 5
"""The number of operations that each client must complete after the faults are repaired."""

OPEN: set[Simulation] = set()
"""The simulations whose processes may still have unfinished coroutines."""


@dataclass(slots=True)
class Report:
    """The result of a seed. `failure` is empty if no invariant was violated."""

    seed: int
    options: Options
    trace: Trace
    failure: str = ""
    details: str = ""
    operations: int = 0
    unknown: int = 0
    turns: int = 0
    frames: int = 0
    virtual_ms: int = 0
    undecided: bool = False
    facts: dict[str, int] = field(default_factory=dict)
    """The number of injected faults, by type."""


class Simulation:
    """A cluster, its clients and its nemesis, made from a seed."""

    def __init__(self, seed: int, options: Options, *, print_lines: bool = False) -> None:
        self.scheduler = Scheduler()
        self.trace = Trace(self.scheduler, print_lines=print_lines)
        # Adjust the limits as a node does at startup.
        config, _ = limits.clamp(options.config, limits.AT_MOST, min, options.largest_messages)
        self.options = options = replace(options, config=config)
        self.cluster = Cluster(seed, options, self.scheduler, self.trace)
        OPEN.add(self)
        self.nemesis = Nemesis(self.cluster, random.Random(f"{seed} nemesis"))
        self.level_raiser = LevelRaiser(self.cluster, self.nemesis.operator, seed)
        self.limit_raiser = LimitRaiser(self.cluster, self.nemesis.operator, seed)

    def run(self) -> None:
        """Run the workload with faults, repair the faults, and check the results.

        Raise an exception on any failure.
        """
        self.cluster.start()
        if self.options.auth_toggle_every:
            self._wait_for_catalog()
            for command in create_user_commands(USER.name):
                self.nemesis.operator.send(command)
        self.nemesis.start()
        self.level_raiser.start()
        self.limit_raiser.start()
        self.scheduler.run(until=max(self.scheduler.now, self.options.safety))
        self.end()
        if self.options.runs_out_of_space:
            check_writes_resume(self.cluster)

    def _wait_for_catalog(self) -> None:
        """Run without faults until the catalog has a leader, whose entry all nodes have applied."""
        scheduler = self.scheduler
        with self.cluster.network.faults_disabled():
            while not all(map(_has_catalog_entry, self.cluster.members)):
                require(scheduler.now < self.options.liveness, "the catalog has no leader in time")
                scheduler.run(until=scheduler.now + LIVENESS_STEP)

    def end(self) -> None:
        """Run the liveness phase and the final checks, then let all processes exit."""
        self.settle()
        check_run(self.cluster)
        for process in self.cluster.processes:
            process.over = True
        self.scheduler.run(until=self.scheduler.now + EXIT_TIMEOUT)
        for process in self.cluster.processes:
            require(process.has_ended, f"{process.name} did not exit: {process.describe()}")
            process.check_end()
        self.check_without_clients()

    def check_without_clients(self) -> None:
        """Disconnect all clients, and check what remains in memory and on disk."""
        check_no_leaks(self.cluster)
        check_stored_data(self.cluster)

    def close(self) -> None:
        """Cancel the code of all unfinished processes. This is idempotent."""
        if self not in OPEN:
            return
        OPEN.remove(self)
        servers = self.cluster.grpc_servers or []
        processes = [*self.cluster.processes, *(one.process for one in servers)]
        stuck = [process.name for process in processes if not process.cancel_tasks()]
        require(not stuck, f"the tasks of {stuck} keep running after repeated cancellation")

    def settle(self) -> None:
        """Repair the faults and check that clients and replicas make progress."""
        self.nemesis.stop()
        self.level_raiser.stop()
        self.limit_raiser.stop()
        check_stored_data(self.cluster)  # the final state has no leases or unfinished work
        if self.options.core_first:
            self._check_liveness(self.nemesis.repair_core())
        self.trace.note("nemesis", "repair everything")
        self.nemesis.repair()
        self._check_liveness(None)
        check_idle_log_time(self.cluster)
        self._wait_for_convergence(None)  # members may have joined in the meantime
        if self.options.drains:
            check_replicas(self.cluster)
        for node in self.cluster.members:
            for group in self.cluster.groups:
                self.cluster.compare_rows(node, group)

    def _check_liveness(self, core: Sequence[Node] | None) -> None:
        """Run until the clients finish a few more operations and the replicas converge.

        `core` lists the nodes that must converge, or is None for all nodes. Raise Violation if this
        takes longer than ``Options.liveness``.
        """
        for client in self.cluster.clients:
            client.faults_stopped = True
            client.budget = LAST_OPERATIONS
        self._wait_for_convergence(core)

    def _wait_for_convergence(self, core: Sequence[Node] | None) -> None:
        deadline = self.scheduler.now + self.options.liveness
        missing = "nothing happened"
        while missing and self.scheduler.now < deadline:
            self.scheduler.run(until=self.scheduler.now + LIVENESS_STEP)
            missing = self._missing(core)
        if missing:
            raise Violation(
                f"no progress within {self.options.liveness // SECOND} s after the faults "
                f"stopped: {missing}"
            )
        self.trace.note("cluster", "converged")

    def _missing(self, core: Sequence[Node] | None) -> str:
        for client in self.cluster.clients:
            if not client.idle:
                return f"client {client.endpoint} is still waiting: {client.describe()}"
        missing = self.nemesis.operator.missing() if core is None else ""
        if not missing and core is None and (self.options.drains or self.options.resize_every):
            missing = describe_imbalance(self.cluster)
        return missing or self.cluster.converged(core) or self.limit_raiser.missing(core)


def _has_catalog_entry(node: Node) -> bool:
    return node.manager is not None and node.manager.directory.catalog_index > 0


def run_seed(seed: int, *, profile: Profile = general_swarm, print_lines: bool = False) -> Report:
    """Run a seed with `profile`. Failures of the cluster are reported, not raised."""
    # These clients support only one partition; scenario clients support several.
    options = replace(profile(draw_options(seed)), partitions=1, drains=0.0)
    if profile in (general_swarm, paxos):
        options = with_raised_limits(options, seed)
    simulation = Simulation(seed, options, print_lines=print_lines)
    return report_on(seed, simulation, simulation.run)


def replay_command(seed: int, **choices: str | None) -> str:
    """Return the command line that reproduces a run.

    >>> replay_command(7, scenario="double barrier", profile=None)
    "python -m tests.simulator --scenario 'double barrier' --seed 7 --trace"
    """
    chosen = [word for name, value in choices.items() if value for word in (f"--{name}", value)]
    return shlex.join(["python", "-m", "tests.simulator", *chosen, "--seed", str(seed), "--trace"])


def report_on(seed: int, simulation: Simulation, run: Callable[[], None]) -> Report:
    """Call `run` and return the simulation's report."""
    cluster = simulation.cluster
    report = Report(seed, simulation.options, simulation.trace)
    try:
        try:
            run()
        finally:
            simulation.close()
    except Exception as failure:  # noqa: BLE001 - a finding
        report.failure = _summary_of(failure)
        report.details = traceback.format_exc()
    report.operations = sum(client.completed for client in cluster.clients)
    report.unknown = sum(client.unknown for client in cluster.clients)
    report.turns = cluster.turns
    report.frames = cluster.network.statistics.delivered
    network = asdict(cluster.network.statistics)
    del network["sent"], network["delivered"]
    report.facts = {**{f"frames {name}": count for name, count in network.items()}}
    report.facts |= dict(sorted(cluster.faults.items()))
    report.virtual_ms = simulation.scheduler.now // MILLISECOND
    return report


def _summary_of(failure: BaseException) -> str:
    """Return the type and message of `failure`, or of each distinct exception in a group."""
    if isinstance(failure, BaseExceptionGroup):
        return "; ".join(dict.fromkeys(map(_summary_of, failure.exceptions)))
    return f"{type(failure).__name__}: {failure}"
