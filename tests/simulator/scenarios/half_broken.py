"""Scenarios that check progress while a fault lasts.

The cluster has auth, up to four partitions and random timer options. A client holds a lock in each
partition, and keeps writing, reading, watching and running transactions. Five election timeouts
after the fault begins, every step must be fast again. No lock may be lost, and no leader may flap.

Times are in maximum election timeouts, which take one second with the default options.
"""

import asyncio
import itertools
import random

from kvorum import KvorumError, unfenced
from kvorum_proto.wire.tokens import partition_of
from kvorum_server.config.options import Config
from tests.simulator.checks.checkers import require
from tests.simulator.clients.process import Process
from tests.simulator.faults.auth import create_user_commands, set_auth_command
from tests.simulator.options import Options, toggle_auth
from tests.simulator.profiles import Profile
from tests.simulator.scenarios.process_cluster import ProcessCluster
from tests.simulator.scenarios.scripted_cluster import scripted_options
from tests.simulator.simulation import Report, report_on
from tests.simulator.world.client_links import USER
from tests.simulator.world.scheduler import SECOND

FAULTS = ("cut link", "one-way cut", "slow disk", "hung disk", "slow disks", "stuttering disk")

RECOVERY, DURATION, LOCK_TTL = 5, 22, 10
"""The fault outlasts the validity of accounts, and two waits for the preferred leader."""

TIMERS = ((25, 4, 20, 40), (25, 4, 20, 40), (100, 4, 20, 40), (50, 9, 20, 30), (50, 2, 10, 20))


def draw_options(generator: random.Random, profile: Profile) -> Options:
    """Return options without random faults. `profile` decides only the protocol."""
    tick_ms, heartbeat, shortest, longest = generator.choice(TIMERS)
    config = Config(
        consensus=profile(scripted_options()).config.consensus,
        tick_ms=tick_ms,
        heartbeat_ticks=heartbeat,
        election_ticks_min=shortest,
        election_ticks_max=longest,
        segment_bytes=1 << 16,
    )
    options = scripted_options(
        config=config,
        nodes=generator.choice((3, 3, 5)),
        partitions=generator.choice((1, 2, 4, 4)),
        replicas=3,
        silence=generator.choice((0.0, 1.0)),
        follower_reads=generator.random() < 0.5,
        liveness=600 * SECOND,
    )
    return toggle_auth(options, every=0)


class HalfBroken:
    """One run with one of `FAULTS`."""

    def __init__(self, setup: ProcessCluster, fault: str, generator: random.Random) -> None:
        self._setup, self._fault, self._generator = setup, fault, generator
        self._cluster, options = setup.cluster, setup.simulation.options
        self._unit = options.config.election_ticks_max * options.config.tick_ms / 1000
        self._keys = [_key_in(number, options.partitions) for number in range(options.partitions)]
        self._is_repaired = False

    def run(self) -> None:
        """Run the scenario. Raise an exception on any failure."""
        setup = self._setup
        self._cluster.start()
        setup.wait(self._enable_auth)
        setup.scheduler.run(until=setup.scheduler.now + int((5 + 6 * self._unit) * SECOND))
        stale = [node.name for node in self._cluster.nodes if node.manager.access.is_becoming_stale]
        require(not stale, f"healthy nodes cannot confirm their accounts: {stale}")
        setup.enter(self._work).start()
        setup.finish()

    def _enable_auth(self) -> str:
        managers = [node.manager for node in self._cluster.nodes]
        catalogs = [manager and manager.directory.catalog for manager in managers]
        if all(catalog and catalog.accounts.enabled for catalog in catalogs):
            return ""
        for command in (*create_user_commands(USER.name), set_auth_command(True)):
            self._setup.simulation.nemesis.operator.send(command)
        return "auth is not enabled"

    def _leaders(self) -> set[tuple[int, int, int]]:
        """Return (group, term, position of the node) for every leader."""
        return {
            (group, replica.consensus.term, position)
            for position, node in enumerate(self._cluster.nodes)
            for group, replica in node.manager.replicas.items()
            if replica.is_leader
        }

    def _inject(self) -> None:
        cluster, choice = self._cluster, self._generator.choice
        leaders = [cluster.nodes[position] for *_, position in sorted(self._leaders())]
        victim = choice(leaders)
        other = choice([node for node in (*leaders, *cluster.nodes) if node is not victim])
        self._setup.trace.note("fault", f"{self._fault}: {victim.name}, {other.name}")
        cluster.count(self._fault)
        if self._fault == "cut link":
            cluster.network.split([victim.number], [other.number])
        elif self._fault == "one-way cut":
            cluster.network.cut(victim.number, other.number)
        elif self._fault == "hung disk":
            victim.stick_disk(3600 * SECOND)
        elif self._fault == "stuttering disk":
            self._stutter(victim)
        else:
            delay = int(choice((0.6, 2, 4)) * self._unit * SECOND)
            for node in cluster.nodes if self._fault == "slow disks" else [victim]:
                node.sync_delay = delay
        cluster.links_changed()

    def _stutter(self, node) -> None:
        """Stall the disk of `node` for nine tenths of every election timeout."""
        if not self._is_repaired:
            period = int(self._unit * SECOND)
            node.stick_disk(period * 9 // 10)
            node.later(period, lambda: self._stutter(node))

    def _repair(self) -> None:
        self._is_repaired = True
        self._cluster.network.heal()
        self._cluster.links_changed()
        for node in self._cluster.nodes:
            node.sync_delay = 0
            node.free_stuck_disk()

    async def _work(self, process: Process) -> None:
        async with process.client(timeout=DURATION * self._unit) as kv:
            check = (
                self._without_healthy_quorum if self._fault == "slow disks" else self._with_quorum
            )
            await check(kv, process)

    async def _without_healthy_quorum(self, kv, process: Process) -> None:
        """With equally slow disks, writes are slow, but no other leader would be better."""
        leaders = self._leaders()
        self._inject()
        end = process.loop.time() + DURATION * self._unit
        while process.loop.time() < end or process.completed < 12:
            await asyncio.gather(*(kv.put(key, "slow") for key in self._keys * 4))
            process.completed += 4
        require(self._leaders() == leaders, f"leaders changed from {leaders} to {self._leaders()}")
        self._repair()

    async def _with_quorum(self, kv, process: Process) -> None:
        locks = [kv.lock(key, ttl=LOCK_TTL * self._unit) for key in self._keys]
        with unfenced():  # with fences, every write of a step would involve every partition
            for lock in locks:
                await lock.acquire()
        async with kv.watch(self._keys[0]) as watch:
            await asyncio.sleep(self._generator.uniform(0, 4) * self._unit)
            self._inject()
            began_at, leaders = process.loop.time(), set()

            def age() -> float:
                return (process.loop.time() - began_at) / self._unit

            while (start := age()) < DURATION:
                try:
                    await self._step(kv, watch)
                except KvorumError as error:
                    require(False, f"a step failed {age():.1f} timeouts after the fault: {error}")
                end = age()
                require(
                    end < max(start + 0.5, RECOVERY), f"a step took from {start:.1f} to {end:.1f}"
                )
                process.completed += 1
                if start > RECOVERY:
                    leaders |= self._leaders()
                await asyncio.sleep(self._unit / 2)
        require(all(lock.held for lock in locks), "a lock was lost")
        # An idle group may still leave the faulty node, and a group may return to a healthy one.
        for group, terms in itertools.groupby(sorted(leaders), lambda leader: leader[0]):
            require(len(list(terms)) <= 2, f"the leader of group {group} flaps: {sorted(leaders)}")
        self._repair()
        for lock in locks:
            await lock.release()

    async def _step(self, kv, watch) -> None:
        async def write_all(transaction) -> None:
            for key in self._keys:
                transaction.put(key, "together")

        await kv.run_transaction(write_all)
        first, *_ = await asyncio.gather(*(kv.put(key, "alone") for key in self._keys))
        items = await kv.get_many(self._keys)
        require(all(item.value == b"alone" for item in items.values()), f"a stale read: {items}")
        while (await anext(watch)).revision < first.revision:
            pass


def _key_in(partition: int, partitions: int) -> bytes:
    keys = (b"key%d" % number for number in itertools.count())
    return next(key for key in keys if partition_of(key, partitions) == partition)


def report_of(seed: int, fault: str, *, profile: Profile, print_lines: bool = False) -> Report:
    """Run the scenario of `fault` with `seed`. Failures are reported, not raised."""
    generator = random.Random(f"{fault} {seed}")
    setup = ProcessCluster(seed, draw_options(generator, profile), print_lines=print_lines)
    return report_on(seed, setup.simulation, HalfBroken(setup, fault, generator).run)
