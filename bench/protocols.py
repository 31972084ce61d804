"""Compare Raft with Multi-Paxos, and small write quorums with majorities.

Four clusters are measured in alternation, so that machine noise affects all equally. Each runs 256
puts in flight for throughput and one for latency, first with healthy and then with slow followers.
A slow follower is stopped with SIGSTOP for 20 ms of every 25, which delays it without making it
appear dead.

One slow follower affects no cluster. If only one follower is fast, five nodes with majority quorums
wait for a slow node on every write, whereas three nodes, or five with a write quorum of two, do
not.

Finally, each cluster's failover time is measured as in ``failover.py``.
"""

import asyncio
import contextlib
import dataclasses
import signal
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from bench import failover
from bench.load import Job
from bench.systems import ClientProcess, KvorumSystem, Testbed
from bench.throughput import Cell, Settings, measure_alternately
from tests.kit.cluster import Cluster, NodeProcess

PAUSED_SECONDS, RUNNING_SECONDS = 0.020, 0.005
"""How long a slow node is stopped, and how long it runs in between."""
PUT = "put"


@dataclass(frozen=True, slots=True)
class Configuration:
    """A cluster configuration in which every node holds all data."""

    title: str
    nodes: int
    protocol: str
    write_quorum: int = 0

    def cluster(self, directory: Path) -> Cluster:
        """Return an unstarted cluster with this node count, protocol and write quorum."""
        run_directory = directory / f"{self.protocol}-{self.nodes}-{self.write_quorum}"
        run_directory.mkdir()
        options = ["--replicas", str(self.nodes), "--consensus", self.protocol]
        options += ["--write-quorum", str(self.write_quorum)]
        return Cluster(run_directory, self.nodes, options=options)


CONFIGURATIONS = (
    Configuration("Raft, 3 nodes", 3, "raft"),
    Configuration("Paxos, 3 nodes", 3, "paxos"),
    Configuration("Paxos, 5 nodes", 5, "paxos"),
    Configuration("Paxos, 5 nodes, write quorum 2", 5, "paxos", write_quorum=2),
)


@dataclass(frozen=True, slots=True)
class FollowerSpeed:
    """A benchmark setting for how many followers run at full speed while the rest are slowed.

    `fast_count` maps the total number of followers to the number of fast ones.
    """

    title: str
    fast_count: Callable[[int], int]


FOLLOWER_SPEEDS = (
    FollowerSpeed("all fast", lambda followers: followers),
    FollowerSpeed("one slow", lambda followers: followers - 1),
    FollowerSpeed("one fast", lambda followers: 1),
)


@dataclass(frozen=True, slots=True)
class Row:
    """The results of one cluster with one follower speed profile."""

    configuration: str
    followers: str
    concurrent: Cell
    single: Cell


async def measure(
    directory: Path, settings: Settings, runs: int, log: Callable[[str], None]
) -> list[Row | failover.Outage]:
    """Return one row per cluster and speed profile, followed by the outages."""
    systems = [KvorumSystem(one.cluster(directory)) for one in CONFIGURATIONS]
    rows: list[Row | failover.Outage] = []
    async with Testbed(systems) as testbed:
        for configuration, client in zip(CONFIGURATIONS, testbed.clients, strict=True):
            log(f"{configuration.title}: writing {settings.keys:,} keys")
            await client.run(Job(operation="fill", keys=settings.keys))
        for speed in FOLLOWER_SPEEDS:
            rows += await _measure_speed(speed, systems, testbed.clients, settings, log)
    for configuration, system in zip(CONFIGURATIONS, systems, strict=True):
        for outage in await failover.measure(system, runs, log, failover.Kill()):
            rows.append(dataclasses.replace(outage, system=configuration.title))
    return rows


async def _measure_speed(
    speed: FollowerSpeed,
    systems: Sequence[KvorumSystem],
    clients: Sequence[ClientProcess],
    settings: Settings,
    log: Callable[[str], None],
) -> list[Row]:
    """Measure all clusters with many puts in flight and with one."""
    log(f"followers: {speed.title}")
    named = {one.title: client for one, client in zip(CONFIGURATIONS, clients, strict=True)}
    async with contextlib.AsyncExitStack() as stack:
        for system in systems:
            for node in await _slow_followers(system.cluster, speed):
                await stack.enter_async_context(slowed(node))
        many, one = settings.in_flight
        concurrent = await measure_alternately(named, settings, PUT, many, log)
        single = await measure_alternately(named, settings, PUT, one, log)
    return [
        Row(title, speed.title, *cells)
        for title, *cells in zip(named, concurrent, single, strict=True)
    ]


async def _slow_followers(cluster: Cluster, speed: FollowerSpeed) -> list[NodeProcess]:
    leader = await cluster.leader()
    followers = [node for node in cluster.nodes if node is not leader]
    return followers[speed.fast_count(len(followers)) :]


@contextlib.asynccontextmanager
async def slowed(node: NodeProcess) -> AsyncIterator[None]:
    """Keep `node` stopped most of the time during the block."""

    async def pause_repeatedly() -> None:
        while True:
            node.signal(signal.SIGSTOP)
            await asyncio.sleep(PAUSED_SECONDS)
            node.signal(signal.SIGCONT)
            await asyncio.sleep(RUNNING_SECONDS)

    task = asyncio.create_task(pause_repeatedly())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        node.signal(signal.SIGCONT)


def table(results: Sequence[Row | failover.Outage]) -> Iterator[str]:
    """Yield the lines of the tables in docs/reference/consensus.md."""
    yield "| cluster | followers | puts/s, 256 in flight | p50 ms, 1 in flight |"
    yield "|---|---|---|---|"
    for row in results:
        if isinstance(row, Row):
            rate, single = row.concurrent.spread("per_second"), row.single.spread("p50_ms")
            yield (
                f"| {row.configuration} | {row.followers} "
                f"| {rate.median:,.0f} ({rate.minimum:,.0f}..{rate.maximum:,.0f}) "
                f"| {single.median:.2f} ({single.minimum:.2f}..{single.maximum:.2f}) |"
            )
    yield ""
    yield "| cluster | outage after a kill -9 of the leader, ms | worst | runs |"
    yield "|---|---|---|---|"
    for configuration in CONFIGURATIONS:
        found = [
            one.milliseconds
            for one in results
            if isinstance(one, failover.Outage) and one.system == configuration.title
        ]
        if found:
            yield (
                f"| {configuration.title} | {median(found):.0f} | {max(found):.0f} | {len(found)} |"
            )
