"""Measure the Python client library against etcd, against other options, or against a revision.

``client`` compares the library with etcd and aetcd. ``options`` compares a cluster that has one of
these options with a cluster that does not:

    tls          TLS on all connections, and a client certificate
    grpc         the gRPC transport for the client and for peers
    partitions   16 partitions instead of one
    paxos        Multi-Paxos instead of Raft
    quorum       a write quorum of two of five nodes; three followers pause for 20 of every 25 ms
"""

import asyncio
import contextlib
import signal
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from importlib.util import find_spec
from pathlib import Path

from bench import ratios
from bench.etcd_nodes import EtcdSystem
from bench.load import Job
from bench.ratios import Comparison, Row, Settings
from bench.systems import GrpcSystem, KvorumSystem, SecuredSystem, System, Testbed
from tests.kit.cluster import Cluster
from tests.kit.guarded import GuardedCluster

PAUSED_SECONDS = 0.020
RUNNING_SECONDS = 0.005
"""How long a slow follower is stopped, and how long it runs in between."""

CLIENT_ROWS = (
    Row("put-1", "put", 1, ""),
    Row("put-256", "put", 256, ""),
    Row("get-1", "get", 1, ""),
    Row("get-256", "get", 256, ""),
    Row("lock-64", "lock", 64, ""),
    Row("watch-1", "watch/100/each", 1, ""),
)
OPTION_ROWS = tuple(
    Row(f"{setup}-{operation}-{count}", operation, count, setup)
    for setup, operation, count in (
        ("tls", "put", 256),
        ("tls", "get", 256),
        ("grpc", "put", 1),
        ("grpc", "put", 256),
        ("partitions", "put", 256),
        ("paxos", "put", 1),
        ("paxos", "put", 256),
        ("quorum", "put", 1),
    )
)

Log = Callable[[str], None]


async def against_etcd(
    directory: Path, rows: Sequence[Row], settings: Settings, etcd: str, log: Log
) -> list[Comparison]:
    """Compare kvorum and its client library with the program `etcd` and aetcd."""
    if reason := EtcdSystem.missing(etcd):
        raise SystemExit(reason)
    if find_spec("aetcd") is None:
        raise SystemExit("aetcd is not installed (pip install -r requirements/bench.txt)")
    other = EtcdSystem(directory, etcd)
    async with _filled([KvorumSystem(Cluster(directory)), other], settings) as testbed:
        return await _compare(testbed, other.release(), rows, settings, log)


async def against_revision(
    directory: Path, rows: Sequence[Row], settings: Settings, packages: Path, log: Log
) -> list[Comparison]:
    """Compare this revision with the server and client library in the directory `packages`."""
    systems = [
        KvorumSystem(Cluster(_new(directory / "current"))),
        KvorumSystem(Cluster(_new(directory / "baseline")), packages),
    ]
    async with _filled(systems, settings) as testbed:
        return await _compare(testbed, ratios.OTHER_REVISION, rows, settings, log)


async def against_defaults(
    directory: Path, rows: Sequence[Row], settings: Settings, log: Log
) -> list[Comparison]:
    """Compare a cluster that uses an option with one that does not, for each setup in `rows`."""
    comparisons = []
    for setup in dict.fromkeys(row.setup for row in rows):
        systems = _systems(setup, _new(directory / setup), _new(directory / f"no-{setup}"))
        async with _filled(systems, settings) as testbed, contextlib.AsyncExitStack() as stack:
            if setup == "quorum":
                for system in systems:
                    await stack.enter_async_context(_one_fast_follower(system.cluster))
            selected = [row for row in rows if row.setup == setup]
            comparisons += await _compare(testbed, "default", selected, settings, log)
    return comparisons


def _systems(setup: str, own: Path, other: Path) -> tuple[KvorumSystem, KvorumSystem]:
    """Return a cluster with the option of `setup` in `own`, and its baseline in `other`."""
    paxos = ("--consensus", "paxos")
    match setup:
        case "tls":
            system: KvorumSystem = SecuredSystem(GuardedCluster(own))
        case "grpc":
            system = GrpcSystem(Cluster(own, options=("--peer-transport", "grpc")))
        case "partitions":
            system = KvorumSystem(Cluster(own, options=("--partitions", "16")))
        case "paxos":
            system = KvorumSystem(Cluster(own, options=paxos))
        case _:
            five = (*paxos, "--replicas", "5")
            system = KvorumSystem(Cluster(own, 5, options=(*five, "--write-quorum", "2")))
            return system, KvorumSystem(Cluster(other, 5, options=five))
    return system, KvorumSystem(Cluster(other))


def _new(directory: Path) -> Path:
    directory.mkdir()
    return directory


@contextlib.asynccontextmanager
async def _filled(systems: Sequence[System], settings: Settings) -> AsyncIterator[Testbed]:
    async with Testbed(systems) as testbed:
        for client in testbed.clients:
            await client.run(Job(operation="fill", keys=settings.keys))
        yield testbed


async def _compare(
    testbed: Testbed, baseline_name: str, rows: Sequence[Row], settings: Settings, log: Log
) -> list[Comparison]:
    comparisons = []
    for row in rows:
        run, baseline = (
            partial(client.run, settings.job(row, client.system.processes))
            for client in testbed.clients
        )
        result = await ratios.compare(row.name, run, baseline_name, baseline, settings.rounds)
        log(ratios.row(result))
        comparisons.append(result)
    return comparisons


@contextlib.asynccontextmanager
async def _one_fast_follower(cluster: Cluster) -> AsyncIterator[None]:
    """Keep all followers but one stopped most of the time, without making them appear dead."""
    leader = await cluster.leader()
    _, *slow = (node for node in cluster.nodes if node is not leader)

    def send(number: signal.Signals) -> None:
        for node in slow:
            node.signal(number)

    async def pause_repeatedly() -> None:
        while True:
            send(signal.SIGSTOP)
            await asyncio.sleep(PAUSED_SECONDS)
            send(signal.SIGCONT)
            await asyncio.sleep(RUNNING_SECONDS)

    task = asyncio.create_task(pause_repeatedly())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        send(signal.SIGCONT)
