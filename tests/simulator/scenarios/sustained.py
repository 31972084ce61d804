"""Sustained load on a slow network, with liveness checked while the load is running.

The other scenarios check progress after their load has ended, so they cannot see starvation. These
runs inject no faults and use the default timing options. Every call must succeed within a bound,
and `UpkeepCheck` bounds the age of everything that the leaders should delete.

Bounds are multiples of a *round*: the time of one command, which crosses the network four times.
"""

import asyncio
import contextlib
import random
from dataclasses import replace

from kvorum_server.config.options import Config
from tests.simulator.checks.upkeep import UpkeepCheck
from tests.simulator.profiles import general_swarm
from tests.simulator.scenarios.process_cluster import ProcessCluster
from tests.simulator.scenarios.scripted_cluster import scripted_options
from tests.simulator.simulation import report_on
from tests.simulator.world.scheduler import MILLISECOND, SECOND

DELAY_MS_MIN, DELAY_MS_MAX = 20, 150
CHECK_INTERVAL = 100 * MILLISECOND
UPKEEP_ROUNDS = 6
"""The number of command round trips by which background work, such as key expiry, may be late.

An expired key cannot be deleted while a transaction has locked it. The transaction needs two round
trips to commit and two to release its locks. The deletion needs up to two more if another expiry is
in flight.
"""

CONFIG = Config(
    history_revisions_max=50,
    undo_bytes_max=20_000,
    state_hash_interval_ms=2000,
    transaction_outcome_retention_ms=500,
    preferred_leader_wait_ms=3_600_000,
    segment_bytes=256 * 1024,
    disk_reserve_bytes=0,
)
"""Default timing options, with maintenance that is due within seconds."""


class SustainedLoad:
    """The client, keys and time bounds of a sustained workload."""

    def __init__(self, process, kv, keys, round_seconds):
        self.process = process
        self.kv = kv
        self.keys = keys
        """One list of keys for each partition."""
        self.round_seconds = round_seconds
        self._is_over = False

    def seconds(self, rounds):
        """Return a time limit, in seconds, for work that needs `rounds` command round trips.

        The limit includes one extra second, which is the client's longest retry delay.
        """
        return 1.0 + rounds * self.round_seconds

    async def within(self, rounds, what, call):
        """Await `call` and return its result, with a time limit of `rounds` command round trips.

        On timeout, raise Violation with `what` as the description of the call.
        """
        limit = self.seconds(rounds)
        try:
            async with asyncio.timeout(limit):
                result = await call
        except TimeoutError:
            self.process.require(False, f"{what} made no progress under load for {limit:.1f} s")
        self.process.completed += 1
        return result

    @contextlib.asynccontextmanager
    async def running(self):
        """Yield a task group in which to run the load generators ``self.loop`` and ``self.arrive``.

        When the ``with`` block ends, stop the generators and wait for their last calls.
        """
        async with asyncio.TaskGroup() as tasks:
            yield tasks
            self._is_over = True

    async def loop(self, act):
        """Repeat `act` like one client that waits for each result."""
        while not self._is_over:
            await asyncio.sleep(self.process.generator.random() * self.round_seconds / 2)
            await act()
            self.process.completed += 1

    async def arrive(self, per_second, act):
        """Start `per_second` calls of `act` each second, without waiting for earlier calls.

        The calls are ``act(0)``, ``act(1)`` and so on. They continue until the ``running`` block
        ends.
        """
        async with asyncio.TaskGroup() as tasks:
            number = 0
            while not self._is_over:
                tasks.create_task(act(number))
                number += 1
                self.process.completed += 1
                await asyncio.sleep(1 / per_second)


def report_of_load(seed, workload, *, profile=general_swarm, print_lines=False):
    """Run `workload` and return a Report.

    The profile chooses the consensus protocol and may choose a slow network; otherwise the seed
    chooses the delay.
    """
    generator = random.Random(f"sustained {seed}")
    chosen = profile(scripted_options(config=CONFIG))
    delay = generator.randint(DELAY_MS_MIN, DELAY_MS_MAX) * MILLISECOND
    if chosen.delay_min >= DELAY_MS_MIN * MILLISECOND:
        delay = chosen.delay_min
    options = scripted_options(
        config=replace(CONFIG, consensus=chosen.config.consensus),
        partitions=2,
        replicas=3,
        delay_min=delay,
        delay_mean=delay // 50,
        encode_frames=0.0,
        liveness=120 * SECOND,
    )
    setup = ProcessCluster(seed, options, print_lines=print_lines)
    # Comparing all rows every few entries would dominate these long, fault-free runs.
    setup.cluster.check_interval_factor = 100
    round_ms = 4 * delay * 1.1 / MILLISECOND + CONFIG.tick_ms

    async def program(process):
        async with process.client(timeout=60.0) as kv:
            keys = {}
            for key in (f"key/{number}" for number in range(400)):
                keys.setdefault((await kv.partition_of(key)).group, []).append(key)
            by_partition = [keys[group] for group in sorted(keys)]
            await kv.put_many({own[0]: "" for own in by_partition})  # opens the sessions
            await workload(SustainedLoad(process, kv, by_partition, round_ms / 1000))

    def run():
        setup.cluster.start()
        setup.wait(lambda: "" if setup.has_leader else "no leader yet")
        upkeep = UpkeepCheck(setup.cluster, late_ms=500 + int(UPKEEP_ROUNDS * round_ms))
        process = setup.enter(program)
        process.start()
        while not process.has_ended:
            setup.scheduler.run(until=setup.scheduler.now + CHECK_INTERVAL)
            upkeep.check()
        setup.finish()

    return report_on(seed, setup.simulation, run)
