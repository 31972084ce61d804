"""The scenario interface and the scenario runner.

A *scenario* is a small program whose client processes share something, such as a counter, lock or
queue. In each process, a few tasks share a client and repeatedly call the scenario's ``act``
method. Meanwhile the *nemesis* injects cluster faults, and processes are paused, killed and
replaced. A scenario has its own checks, based on observed effects instead of the library's state.
It can mark critical moments at which a fault may be injected
(:meth:`ScenarioRun.maybe_inject_fault`).

A run has the same phases as every simulation (``simulation.py``). After the faults stop, each
process must complete a few more ``act`` calls. In some runs, it must first do so while only a
quorum of the nodes is repaired. The processes must then exit without leaks
(``process_cluster.py``). Finally, the scenario checks its result with a new client on the idle
cluster.
"""

import asyncio
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Protocol

from kvorum._client import AsyncClient
from kvorum_server.config.options import KIB, Config
from kvorum_server.node.limits import LargestMessages
from tests.simulator.clients.process import Process
from tests.simulator.faults.schedule import FaultSchedule
from tests.simulator.options import (
    Draw,
    Options,
    draw_options,
    with_moves,
    with_partitions,
    with_raised_limits,
)
from tests.simulator.profiles import Profile, general_swarm, paxos
from tests.simulator.scenarios.process_cluster import ProcessCluster
from tests.simulator.scenarios.resource import Resource
from tests.simulator.scenarios.shared_resource import SharedResource, Visitor
from tests.simulator.simulation import Report, report_on
from tests.simulator.world.scheduler import MILLISECOND, SECOND

CONCURRENT_REQUESTS = 100
"""The number of concurrent requests that one node may receive from all processes."""

SCAN_KEYS_MAX = 10
"""The number of keys that a transaction may scan at a time."""

RETENTION_MS = 200
"""The outcome retention in runs that forget transaction outcomes quickly."""

SLEEP_MAX = 5 * SECOND
"""The longest suspension of a machine."""

FAULT_DELAY_MEAN = 20 * MILLISECOND
"""The mean delay of a fault requested with ``maybe_inject_fault``."""


class Scenario(Protocol):
    """The interface of a scenario. Each run creates a new instance."""

    async def act(self, kv: AsyncClient, process: Process) -> None:
        """Run one workload step. A library error ends the step but does not fail the run."""
        ...

    async def check(self, kv: AsyncClient) -> None:
        """Check the final state of the idle cluster, and raise Violation if it is wrong."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class Load:
    """The client load and client faults of a run. Times are microseconds; 0 means never."""

    processes: int
    tasks: int
    """The number of tasks per process, which share one client."""
    acts: int
    """The total number of workload steps while faults are injected."""
    timeout: float
    """The timeout of each library call, in seconds."""
    wait_timeout: float
    """Seconds after which a workload step is cancelled."""
    pause_every: int
    pause_mean: int
    kill_every: int
    fault_chance: float
    """The probability that a call of ``maybe_inject_fault`` injects a fault."""
    clock_drift: float
    short_retention: bool
    """Whether the cluster retains transaction outcomes only briefly."""


def options_for_scenarios(options: Options) -> Options:
    """Adapt `options` for scenarios, keeping network faults, crashes and pauses.

    Disk faults are disabled, and so are membership changes unless partitions should move. To a
    scenario they look like crashes, and they are expensive to simulate. Limits are raised so that a
    node can admit all requests of one recipe step, because a frame is admitted as a whole, and so
    that every library request fits in a frame.
    """
    faults = (
        "fill",
        "error",
        "stick",
        "flip",
        "corrupt_rows",
        "lose_state",
        "wipe",
        "restore",
        "change",
    )
    off: dict[str, Any] = {f"{fault}_every": 0 for fault in faults}
    if options.drains:
        del off["change_every"]
    defaults = Config()
    nodes = min(options.nodes, 3 if options.partitions == 1 else 5 if options.drains else 4)
    write_quorum = options.config.write_quorum
    config = replace(
        options.config,
        write_quorum=write_quorum if write_quorum <= nodes else 0,
        tick_ms=25,
        heartbeat_ticks=2,
        election_ticks_min=6,
        election_ticks_max=12,
        segment_bytes=64 * KIB,
        append_bytes_max=defaults.append_bytes_max,
        pending_commands_max=max(options.config.pending_commands_max, CONCURRENT_REQUESTS),
        log_inflight_bytes_max=max(options.config.log_inflight_bytes_max, 64 * KIB),
        range_keys_max=max(options.config.range_keys_max, SCAN_KEYS_MAX),
        snapshot_chunk_bytes=defaults.snapshot_chunk_bytes,
        state_hash_interval_ms=defaults.state_hash_interval_ms,
        lease_ttl_ms_min=100,
        leases_max=defaults.leases_max,
        lease_keys_max=defaults.lease_keys_max,
    )
    return replace(
        options,
        **off,
        nodes=nodes,
        config=config,
        largest_messages=LargestMessages(),
        encode_frames=0.0,
        safety=min(options.safety, (5 if options.drains else 3) * SECOND),
    )


def draw_load(seed: int) -> Load:
    """Return the load for `seed`."""
    generator = random.Random(f"load {seed}")
    draw = Draw(generator)
    # The label is part of the random seed. Changing it would change every run.
    short_retention = random.Random(f"level {seed}").choice((False, False, True))
    return Load(
        processes=draw.span(1, 5),
        tasks=draw.span(1, 4),
        acts=draw.span(20, 150),
        timeout=generator.choice((0.2, 1.0, 5.0))
        if not short_retention
        else generator.choice((0.2, 0.4)),
        wait_timeout=draw.sometimes(0.4, draw.between(0.01, 1.0), 1e6),
        pause_every=draw.sometimes(0.5, draw.span(200, 1500) * MILLISECOND, 0),
        pause_mean=draw.span(20, 3000) * MILLISECOND,
        kill_every=draw.sometimes(0.4, draw.span(300, 2000) * MILLISECOND, 0),
        clock_drift=draw.sometimes(0.3, draw.between(0.0, 0.1), 0.0),
        fault_chance=draw.between(0.0, 1.0),
        short_retention=short_retention,
    )


class ScenarioRun:
    """One run of a scenario with one seed."""

    def __init__(
        self,
        seed: int,
        make: Callable[[ScenarioRun], Scenario],
        options: Options,
        load: Load,
        *,
        print_lines: bool = False,
    ) -> None:
        self.setup = ProcessCluster(seed, options, print_lines=print_lines)
        self.load = load
        self.generator = random.Random(f"{seed} run")
        self.scenario = make(self)
        self._schedule = FaultSchedule(self.setup.scheduler, self.generator)
        self._think_mean = options.safety * load.processes * load.tasks // load.acts
        for _ in range(load.processes):
            self._enter(load.acts // load.processes)

    def run(self) -> None:
        """Run the scenario. Raise an exception on any failure."""
        self._run_phases()
        for process in self.setup.processes:
            process.over = True
        self.setup.trace.note("setup", "all workload steps have finished")
        self.setup.finish()
        self._check()
        self.setup.simulation.check_without_clients()

    def _run_phases(self) -> None:
        simulation = self.setup.simulation
        simulation.trace.note("setup", str(self.load))
        simulation.cluster.start()
        simulation.nemesis.start()
        simulation.level_raiser.start()
        simulation.limit_raiser.start()
        self._schedule.every(self.load.pause_every, lambda: self._pause(self._random_process()))
        self._schedule.every(self.load.kill_every, lambda: self._kill(self._random_process()))
        simulation.scheduler.run(until=max(simulation.scheduler.now, simulation.options.safety))
        self._schedule.stop()
        for process in self.setup.processes:
            if process.paused and not process.suspended:
                process.resume()
        simulation.settle()

    def _check(self) -> None:
        async def check(process: Process) -> None:
            async with process.client(timeout=30.0) as kv:
                await self.scenario.check(kv)

        self.setup.enter(check).start()
        self.setup.finish()

    @property
    def clocks_agree(self) -> bool:
        """Whether clients and nodes measure a TTL at the same rate."""
        options = self.setup.simulation.options
        return not (self.load.clock_drift or options.clock_drift or options.clock_step_every)

    def resource(self, name: str) -> Resource:
        """Return a resource for the scenario's lock to protect."""
        return Resource(name, self.setup.scheduler, self.generator, clocks_agree=self.clocks_agree)

    def shared_resource(
        self, name: str, allows: Callable[[Sequence[Visitor]], bool]
    ) -> SharedResource:
        """Return a resource that several holders may share according to `allows`."""
        return SharedResource(name, allows, clocks_agree=self.clocks_agree)

    # --- Programs ---

    async def _run_tasks(self, process: Process) -> None:
        """Run the scenario's tasks in one process."""
        async with process.client(timeout=self.load.timeout) as kv:
            await asyncio.gather(*(self._act(kv, process) for _ in range(self.load.tasks)))

    async def _act(self, kv: AsyncClient, process: Process) -> None:
        while await process.wait_for_next_step():
            with process.acting():
                wait_timeout = 30.0 if process.faults_stopped else self.load.wait_timeout
                async with asyncio.timeout(wait_timeout):
                    await self.scenario.act(kv, process)

    def _enter(self, budget: int) -> Process:
        drift = self.load.clock_drift
        process = self.setup.enter(self._run_tasks, think_mean=self._think_mean, drift=drift)
        process.budget = budget
        return process

    # --- Client faults ---

    def maybe_inject_fault(self, process: Process, *, counts_time: bool = True) -> bool:
        """Possibly schedule a fault for `process` soon, and return whether one was scheduled.

        If `counts_time` is false, the process does not rely on clocks, so it may be frozen.
        """
        if self._schedule.over or not self._schedule.chance(self.load.fault_chance):
            return False
        # The worst fault is a partition, because the process keeps running. With short outcome
        # retention, it is a suspension that outlasts the retention.
        sleep = self._suspend if counts_time else self._freeze
        worst = sleep if self.load.short_retention else self._cut_off
        fault = self.generator.choice((worst, worst, self._cut_off, self._pause, sleep, self._kill))
        self._schedule.later(FAULT_DELAY_MEAN, lambda: fault(process))
        return True

    def maybe_suspend(self, process: Process, chance: float) -> bool:
        """With probability `chance`, suspend the machine of `process` soon and return True."""
        if self._schedule.over or not self._schedule.chance(chance):
            return False
        self._schedule.later(FAULT_DELAY_MEAN, lambda: self._suspend(process))
        return True

    def maybe_freeze_after_prepare(self, process: Process, chance: float) -> None:
        """With probability `chance`, freeze `process` from the next prepare until it expires."""
        scheduler = self.setup.scheduler
        until = scheduler.now + 100 * MILLISECOND

        def poll() -> None:
            if scheduler.now > until or not process.alive or process.paused:
                return
            if any(
                replica.is_leader and replica.machine.status().transactions
                for node in self.setup.cluster.members
                if node.manager is not None
                for replica in node.manager.replicas.values()
            ):
                process.suspend(is_frozen=True)
                process.kernel_runs = True  # the response must be there when the process resumes
                scheduler.after(
                    int((self.load.timeout + 2) * SECOND), lambda: self._resume(process)
                )
            else:
                scheduler.after(MILLISECOND // 5, poll)

        # The other processes must be able to overtake the frozen one.
        is_first = not any(one.alive and one.suspended for one in self.setup.processes)
        if is_first and not self._schedule.over and self._schedule.chance(chance):
            poll()

    def _random_process(self) -> Process:
        return self.generator.choice([one for one in self.setup.processes if one.alive])

    def _pause(self, process: Process) -> None:
        if process.alive and not process.paused:
            self.setup.cluster.count("client process paused")
            process.pause()
            self._schedule.later(self.load.pause_mean, lambda: self._resume(process))

    def _resume(self, process: Process) -> None:
        if process.alive and process.paused:
            process.resume()

    def _cut_off(self, process: Process) -> None:
        """Partition the running process from all nodes for the length of a pause."""
        if not process.alive:
            return
        cluster = self.setup.cluster
        cluster.count("client process cut off")
        process.note("is cut off")
        nodes = [node.number for node in cluster.machines]
        cluster.network.split([process.endpoint], nodes)

        def restore() -> None:
            process.note("is reconnected")
            for node in nodes:
                cluster.network.restore(process.endpoint, node)
                cluster.network.restore(node, process.endpoint)

        self._schedule.later(self.load.pause_mean, restore)

    def _suspend(self, process: Process, *, is_frozen: bool = False) -> None:
        """Suspend the process's machine, possibly until long after the faults stop."""
        if process.alive and not process.paused:
            self.setup.cluster.count("client machine suspended")
            process.suspend(is_frozen=is_frozen)
            duration = self.generator.randrange(SLEEP_MAX)
            self.setup.scheduler.after(duration, lambda: self._resume(process))

    def _freeze(self, process: Process) -> None:
        self._suspend(process, is_frozen=True)

    def _kill(self, process: Process) -> None:
        """Kill the process and start a replacement without its state."""
        if process.alive and not process.kernel_runs:
            self.setup.cluster.count("client process killed")
            process.kill()
            self._enter(process.budget).start()


def report_of(
    seed: int,
    make: Callable[[ScenarioRun], Scenario],
    *,
    profile: Profile = general_swarm,
    adapt: Profile = general_swarm,
    print_lines: bool = False,
) -> Report:
    """Run a scenario with `seed`. Failures of the product are reported, not raised.

    `adapt` sets the options that the scenario requires.
    """
    options = with_partitions(draw_options(seed), seed)
    if profile in (general_swarm, paxos):  # Other profiles decide whether partitions move.
        options = with_raised_limits(options, seed)
        options = with_moves(options, seed)
    options = adapt(options_for_scenarios(profile(options)))
    load = draw_load(seed)
    if load.short_retention:
        config = replace(options.config, transaction_outcome_retention_ms=RETENTION_MS)
        options = replace(options, config=config)
    run = ScenarioRun(seed, make, options, load, print_lines=print_lines)
    return report_on(seed, run.setup.simulation, run.run)
