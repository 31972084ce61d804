"""A scenario that checks that a holder keeps its lock while a current quorum is connected.

Several processes hold a lock with the default TTL in every partition, from the start of the run to
its end. The timing options are the defaults. Applying takes time (``Options.row_time``), so a
replica can have stored its log long before it has applied it.

The seed generates an *episode*: a bulk load that takes longer to apply than a lock lasts, and the
events around it. A minority of the replicas may be down during the load, and the leader may have to
give up its leadership while they catch up. The leader always has a current successor.
"""

import asyncio
import contextlib
import itertools
import random
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from kvorum import Locked, TransactionAborted
from kvorum._transactions.global_read_lock import global_read_lock
from kvorum_proto.wire.tokens import partition_of
from kvorum_server.config.options import KIB, Config
from kvorum_server.events import TransferRequested
from kvorum_server.replica.replica import Replica
from tests.simulator.clients.process import Process
from tests.simulator.options import Options
from tests.simulator.profiles import Profile
from tests.simulator.scenarios.bulk_loads import KINDS, LONG_TTL, SHORT_TTL, TIMEOUT, BulkLoad
from tests.simulator.scenarios.process_cluster import ProcessCluster
from tests.simulator.scenarios.scripted_cluster import scripted_options
from tests.simulator.simulation import Report, report_on
from tests.simulator.world.node import Node
from tests.simulator.world.scheduler import MILLISECOND, SECOND

NAME = "locks under load"

HOLDERS = 4
RENEWAL_SECONDS = 10 / 3
"""The renewal interval of a default lock. The holders' renewals are spread evenly over it."""

KEY_TIME = MILLISECOND
"""The time to write a key. Such a slow machine needs few keys for a long backlog, which keeps the
run cheap.
"""

ENTRY_KEYS = 40
"""Replaces the limits on indivisible work, so that an entry takes as long as on a real node."""

ROWS_WITH_TTL = 4
"""The rows that a key with a TTL needs. A permanent key needs one."""

TRANSACTIONS_MAX = 100
"""The concurrent transactions of a writer. More could not finish within their deadline."""

HANDOVERS = ("none", "graceful stop", "transfer", "transfer to returned node", "slow disk", "crash")


def draw_options(generator: random.Random, profile: Profile, ttl: float | None) -> Options:
    """Return options for a load whose keys have `ttl`. `profile` decides only the protocol."""
    has_snapshots = generator.random() < 0.25
    config = Config(
        consensus=profile(scripted_options()).config.consensus,
        entry_commands_max=ENTRY_KEYS,
        range_keys_max=ENTRY_KEYS,
        compaction_slice_rows=ENTRY_KEYS,
        snapshot_chunk_bytes=ENTRY_KEYS * 64,
        segment_bytes=64 * KIB,
        checkpoint_entries=generator.choice((50, 200)),
        log_tail_entries=10 if has_snapshots else Config().log_tail_entries,
        log_retention_bytes=0 if has_snapshots else Config().log_retention_bytes,
    )
    nodes = generator.choice((3, 3, 5))
    return scripted_options(
        config=config,
        nodes=nodes,
        partitions=generator.choice((1, 2, 2, 3)),
        replicas=generator.choice((3, nodes)),
        row_time=KEY_TIME // ROWS_WITH_TTL if ttl else KEY_TIME,
        encode_frames=0.0,
        follower_reads=generator.random() < 0.5,
        liveness=300 * SECOND,
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class Episode:
    """One bulk load and the events around it, which all concern the partition `group`."""

    group: int
    loads: tuple[BulkLoad, ...]
    absent: str
    """The replicas that are down during the load: "none", "leader" or "followers"."""
    returns_after: float
    """The seconds after which they return, unless the load has ended earlier."""
    handover: str
    handover_after: float
    """The seconds from their return to the handover."""
    backup_after: float | None


def draw_episode(generator: random.Random, partitions: int, ttl: float | None) -> Episode:
    """Return an episode whose keys have `ttl`."""
    loaded = generator.sample(range(partitions), partitions)[: generator.choice((1, 1, 2))]
    writers = generator.choice((1, 1, 3))
    keys = generator.randint(18, 25) * SECOND // KEY_TIME // writers
    is_flood = generator.random() < 0.6
    loads = []
    for writer in range(writers):
        kind = generator.choice(KINDS)
        batch_keys = generator.choice((ENTRY_KEYS, ENTRY_KEYS // 2))
        # Deleting a key takes longer than writing it.
        batches = keys // batch_keys // (2 if kind == "range deletes" else 1)
        concurrency_max = TRANSACTIONS_MAX if kind == "transactions" else batches
        loads.append(
            BulkLoad(
                kind=kind,
                prefixes=tuple(f"{_tag_of(one, partitions)}/{writer}/" for one in loaded),
                batches=batches,
                batch_keys=batch_keys,
                concurrency=concurrency_max if is_flood else 4,
                # While expiry lags, new keys with a TTL may wait longer than a transaction can.
                ttl=LONG_TTL if kind == "transactions" and ttl else ttl,
            )
        )
    absent = generator.choice(("none", "leader", "leader", "followers"))
    return Episode(
        group=1 + loaded[0],
        loads=tuple(loads),
        absent=absent,
        returns_after=generator.uniform(0, 10) if absent == "none" else generator.uniform(15, 40),
        handover=generator.choice(HANDOVERS),
        handover_after=generator.uniform(0, 4),
        backup_after=generator.choice((None, generator.uniform(0, 30))),
    )


def _tag_of(partition: int, partitions: int) -> str:
    tags = (f"{{{number}}}" for number in itertools.count())
    return next(tag for tag in tags if partition_of(tag.encode(), partitions) == partition)


class Holding:
    """One run of the scenario."""

    def __init__(self, setup: ProcessCluster, generator: random.Random) -> None:
        self._setup, self._generator = setup, generator
        self._cluster, self._options = setup.cluster, setup.simulation.options
        partitions = self._options.partitions
        self._tags = [_tag_of(partition, partitions) for partition in range(partitions)]
        self._held = 0

    def run(self, episode: Episode) -> None:
        """Run `episode`. Raise an exception on any failure."""
        setup = self._setup
        self._cluster.start()
        self._run_for(self._options.config.preferred_leader_wait_ms / 1000 + 2)
        holders = [setup.enter(partial(self._hold, position)) for position in range(HOLDERS)]
        for holder in holders:
            holder.start()
        setup.wait(lambda: "" if self._held == HOLDERS else "the locks are not acquired")
        self._run_episode(episode)
        for holder in holders:
            holder.over = True
        setup.finish()

    # --- Clients ---

    async def _hold(self, position: int, process: Process) -> None:
        await asyncio.sleep(position * RENEWAL_SECONDS / HOLDERS)
        async with process.client() as kv, contextlib.AsyncExitStack() as stack:
            locks = [kv.lock(f"{tag}{position}") for tag in self._tags]
            for lock in locks:
                await stack.enter_async_context(lock)
            self._held += 1
            least = min(lock.remaining for lock in locks)
            while not process.over:
                await asyncio.sleep(0.25)
                for lock in locks:
                    process.require(lock.held, f"{process.name} renewed {lock}, but lost it")
                    least = min(least, lock.remaining)
            process.note(f"always had at least {least:.1f} s of the TTL left")
            process.completed += len(locks)

    async def _back_up(self, delay: float, process: Process) -> None:
        """Pause the writes as a backup does. A scan replaces the copy, which the shell serves."""
        await asyncio.sleep(delay)
        async with process.client(timeout=TIMEOUT) as kv:
            # The client may know only an absent node, which can return after the lock's timeout.
            await kv._caller.connect("backup", None)
            process.note("starts a backup")
            self._cluster.count("backup")
            while len(self._tags) > 1:
                with contextlib.suppress(Locked, TransactionAborted):
                    async with global_read_lock(kv._caller, self._cluster.key_groups, 10.0):
                        await kv.get_many(self._tags)
                    break
                await asyncio.sleep(0.05)
            keys = [item.key async for item in kv.scan(prefix="{")]
            process.note(f"has backed up {len(keys)} keys")
            process.completed += 1

    # --- The episode ---

    def _run_episode(self, episode: Episode) -> None:
        setup = self._setup
        setup.trace.note("episode", str(episode))
        absent = self._choose_absent(episode)
        for node in absent:
            self._generator.choice((self._crash, self._stop))(node)
        writers = [setup.enter(load.run) for load in episode.loads]
        clients = list(writers)
        if episode.backup_after is not None:
            clients.append(setup.enter(partial(self._back_up, episode.backup_after)))
        for client in clients:
            client.start()
        self._run_for(episode.returns_after, lambda: all(one.has_ended for one in writers))
        self._repair()
        self._run_for(episode.handover_after)
        if episode.handover != "none":
            self._hand_over(episode, absent)
            self._run_for(self._generator.uniform(3, 12))
            self._repair()
        setup.wait(lambda: ", ".join(one.name for one in clients if not one.has_ended))
        setup.wait(self._describe_lag)
        self._run_for(self._options.config.preferred_leader_wait_ms / 1000 + 2)

    def _choose_absent(self, episode: Episode) -> list[Node]:
        leader = self._leader(episode.group)
        if episode.absent != "followers":
            return [leader] if episode.absent == "leader" else []
        followers = [node for node in self._cluster.holders(episode.group) if node is not leader]
        return self._generator.sample(followers, self._generator.randint(1, len(followers) // 2))

    def _hand_over(self, episode: Episode, returned: list[Node]) -> None:
        if not episode.handover.startswith("transfer"):
            # The other replicas must be a quorum without the leader. One that is still receiving a
            # snapshot cannot store new entries.
            for group in self._cluster.key_groups:
                self._wait_for_log(group)
        leader = self._leader(episode.group)
        self._setup.trace.note("episode", f"{episode.handover}: {leader.name} leads")
        self._cluster.count(f"handover by {episode.handover}")
        match episode.handover:
            case "graceful stop":
                self._stop(leader)
            case "crash":
                self._crash(leader)
            case "slow disk":
                leader.sync_delay = 600 * MILLISECOND
            case "transfer to returned node" if returned:
                leader.put(TransferRequested(episode.group, returned[0].identity))
            case _:
                leader.put(TransferRequested(episode.group, None))

    def _crash(self, node: Node) -> None:
        node.crash(power_loss=self._generator.random() < 0.5)
        self._cluster.links_changed()

    def _stop(self, node: Node) -> None:
        """Stop `node` as ``node/shutdown.py`` does."""
        node.stop()
        self._run_for(node.config.shutdown_grace_ms / 2000, lambda: not node.manager.leads)
        node.engine.flush()
        node.crash(power_loss=False)
        self._cluster.links_changed()

    def _repair(self) -> None:
        for node in self._cluster.nodes:
            node.sync_delay = 0
            if not node.alive:
                node.start()
                self._cluster.links_changed()

    # --- Waiting ---

    def _run_for(self, seconds: float, is_done: Callable[[], bool] = lambda: False) -> None:
        scheduler = self._setup.scheduler
        end = scheduler.now + int(seconds * SECOND)
        self._setup.wait(lambda: "" if scheduler.now >= end or is_done() else "the pause")

    def _wait_for_log(self, group: int) -> None:
        """Wait until all replicas of `group` have stored the entries that are committed now."""
        cores = [one.consensus for one in self._replicas(group).values()]
        commit = max(core.commit for core in cores)
        missing = f"a replica of group {group} lacks entry {commit}"
        self._setup.wait(
            lambda: missing if any(core.log.durable < commit for core in cores) else ""
        )

    def _describe_lag(self) -> str:
        if not self._setup.has_leader:
            return "a partition has no leader"
        for group in self._cluster.key_groups:
            replicas = self._replicas(group).values()
            last_index = max(one.consensus.status().last_index for one in replicas)
            if any(one.applied[0] < last_index or one.has_backlog for one in replicas):
                return f"a replica of group {group} is behind"
        return ""

    def _leader(self, group: int) -> Node:
        self._setup.wait(lambda: "" if self._setup.has_leader else "a partition has no leader")
        terms = {
            node: replica.consensus.term
            for node, replica in self._replicas(group).items()
            if replica.is_leader
        }
        return max(terms, key=terms.__getitem__)

    def _replicas(self, group: int) -> dict[Node, Replica]:
        return {node: node.manager.replicas[group] for node in self._cluster.holders(group)}


def report_of(seed: int, *, profile: Profile, print_lines: bool = False) -> Report:
    """Run the scenario with `seed`. Failures are reported, not raised."""
    generator = random.Random(f"{NAME} {seed}")
    ttl = generator.choice((None, None, SHORT_TTL, LONG_TTL))
    options = draw_options(generator, profile, ttl)
    episode = draw_episode(generator, options.partitions, ttl)
    setup = ProcessCluster(seed, options, print_lines=print_lines)
    # Comparing all rows every few entries would dominate these long runs.
    setup.cluster.check_interval_factor = 100
    return report_on(seed, setup.simulation, partial(Holding(setup, generator).run, episode))
