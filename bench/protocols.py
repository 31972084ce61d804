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
from bench.systems import ClientProcess, KvorumSystem, Stage
from bench.throughput import Cell, Settings, take_turns
from tests.kit.cluster import Cluster, NodeProcess

STILL_SECONDS, MOVING_SECONDS = 0.020, 0.005
"""How long a slow node is stopped, and how long it runs in between."""
PUT = "put"


@dataclass(frozen=True, slots=True)
class Contender:
    """A cluster configuration in which every node holds all data."""

    title: str
    nodes: int
    protocol: str
    write_quorum: int = 0

    def cluster(self, directory: Path) -> Cluster:
        """Return the cluster, not yet started."""
        place = directory / self.title.replace(" ", "-")
        place.mkdir()
        options = ["--replicas", str(self.nodes), "--consensus", self.protocol]
        options += ["--write-quorum", str(self.write_quorum)]
        return Cluster(place, self.nodes, options=options)


CONTENDERS = (
    Contender("raft of 3", 3, "raft"),
    Contender("paxos of 3", 3, "paxos"),
    Contender("paxos of 5", 5, "paxos"),
    Contender("paxos of 5, 2 keep a write", 5, "paxos", write_quorum=2),
)


@dataclass(frozen=True, slots=True)
class Pace:
    """A follower speed profile. `spared` maps the follower count to the number of fast ones."""

    title: str
    spared: Callable[[int], int]


PACES = (
    Pace("all quick", lambda followers: followers),
    Pace("one slow", lambda followers: followers - 1),
    Pace("one quick", lambda followers: 1),
)


@dataclass(frozen=True, slots=True)
class Row:
    """The results of one cluster with one follower speed profile."""

    contender: str
    followers: str
    busy: Cell
    alone: Cell


async def measure(
    directory: Path, settings: Settings, runs: int, log: Callable[[str], None]
) -> list[Row | failover.Outage]:
    """Return one row per cluster and speed profile, followed by the outages."""
    systems = [KvorumSystem(one.cluster(directory)) for one in CONTENDERS]
    rows: list[Row | failover.Outage] = []
    async with Stage(systems) as stage:
        for contender, client in zip(CONTENDERS, stage.clients, strict=True):
            log(f"{contender.title}: writing {settings.keys:,} keys")
            await client.run(Job(operation="fill", keys=settings.keys))
        for pace in PACES:
            rows += await _at(pace, systems, stage.clients, settings, log)
    for contender, system in zip(CONTENDERS, systems, strict=True):
        for outage in await failover.measure(system, runs, log, failover.Kill()):
            rows.append(dataclasses.replace(outage, system=contender.title))
    return rows


async def _at(
    pace: Pace,
    systems: Sequence[KvorumSystem],
    clients: Sequence[ClientProcess],
    settings: Settings,
    log: Callable[[str], None],
) -> list[Row]:
    """Measure all clusters with many puts in flight and with one."""
    log(f"followers: {pace.title}")
    named = {one.title: client for one, client in zip(CONTENDERS, clients, strict=True)}
    async with contextlib.AsyncExitStack() as stack:
        for system in systems:
            for node in await _slow_ones(system.cluster, pace):
                await stack.enter_async_context(slowed(node))
        many, one = settings.in_flight
        busy = await take_turns(named, settings, PUT, many, log)
        alone = await take_turns(named, settings, PUT, one, log)
    return [
        Row(title, pace.title, *cells) for title, *cells in zip(named, busy, alone, strict=True)
    ]


async def _slow_ones(cluster: Cluster, pace: Pace) -> list[NodeProcess]:
    leader = await cluster.leader()
    followers = [node for node in cluster.nodes if node is not leader]
    return followers[pace.spared(len(followers)) :]


@contextlib.asynccontextmanager
async def slowed(node: NodeProcess) -> AsyncIterator[None]:
    """Keep `node` stopped most of the time during the block."""

    async def hold_up() -> None:
        while True:
            node.signal(signal.SIGSTOP)
            await asyncio.sleep(STILL_SECONDS)
            node.signal(signal.SIGCONT)
            await asyncio.sleep(MOVING_SECONDS)

    task = asyncio.create_task(hold_up())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        node.signal(signal.SIGCONT)


def table(results: Sequence[Row | failover.Outage]) -> Iterator[str]:
    """Yield the lines of the tables in docs/reference/consensus.md."""
    yield "| cluster | followers | puts/s, 256 in flight | p50 ms of one alone |"
    yield "|---|---|---|---|"
    for row in results:
        if isinstance(row, Row):
            rate, alone = row.busy.spread("per_second"), row.alone.spread("p50_ms")
            yield (
                f"| {row.contender} | {row.followers} "
                f"| {rate.median:,.0f} ({rate.least:,.0f}..{rate.most:,.0f}) "
                f"| {alone.median:.2f} ({alone.least:.2f}..{alone.most:.2f}) |"
            )
    yield ""
    yield "| cluster | outage after a kill -9 of the leader, ms | worst | runs |"
    yield "|---|---|---|---|"
    for contender in CONTENDERS:
        found = [
            one.milliseconds
            for one in results
            if isinstance(one, failover.Outage) and one.system == contender.title
        ]
        if found:
            yield (f"| {contender.title} | {median(found):.0f} | {max(found):.0f} | {len(found)} |")
