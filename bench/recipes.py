"""Compare blocking clients, one per process, with other systems and with other revisions.

The package ``blocking`` has the workloads. All systems run at the same time, and each round
measures one after the other.

An ``update`` row acquires a lock, reads a key, writes it with ``holding=`` and releases the lock.
Two kinds of rows compare kvorum with itself: ``across`` is an update of a key outside the lock's
partition, and ``fenced`` is a fenced put relative to a plain one.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from importlib.util import find_spec
from pathlib import Path

from bench import ratios
from bench.blocking import kvorum_workloads, postgresql, redis, zookeeper
from bench.blocking.data import WORKERS_MAX
from bench.blocking.workers import Servers, Workers
from bench.ratios import Comparison, Row, Settings
from bench.systems import KvorumSystem
from tests.kit.cluster import Cluster

BASELINES = {module.NAME.lower(): module for module in (zookeeper, postgresql, redis)}
"""The other systems, by their name in ``--against``."""

OTHER_SYSTEMS = "other systems"
PLAIN_PUT = "plain put"
ONE_PARTITION = "one partition"

BASIC_ROWS = (
    Row("get-1", "get", 1, OTHER_SYSTEMS),
    Row("put-1", "put", 1, OTHER_SYSTEMS),
    Row("lock-1", "lock", 1, OTHER_SYSTEMS),
    Row("lock-8", "lock", 8, OTHER_SYSTEMS),
    Row("contended-8", "contended", 8, OTHER_SYSTEMS),
    Row("failed-try-4", "failed_try", 4, OTHER_SYSTEMS),
    Row("counter-1", "counter", 1, OTHER_SYSTEMS),
    Row("counter-8", "counter", 8, OTHER_SYSTEMS),
    Row("transfer-1", "transfer", 1, OTHER_SYSTEMS),
    Row("transfer-8", "transfer", 8, OTHER_SYSTEMS),
    Row("queue-4", "queue", 4, OTHER_SYSTEMS),
)
"""The rows of the geometric mean. Each of the others combines or varies these workloads."""
ROWS = (
    *BASIC_ROWS,
    Row("update-1", "update", 1, OTHER_SYSTEMS),
    Row("update-8", "update", 8, OTHER_SYSTEMS),
    Row("across-1", "across", 1, ONE_PARTITION),
    Row("across-8", "across", 8, ONE_PARTITION),
    Row("fenced-1", "fenced", 1, PLAIN_PUT),
)
"""A row's `setup` is its baseline."""

PARTITIONS = 4
JVM_WARM_UP = ("get", "put", "lock", "contended", "transfer")
JVM_WARM_UP_ROUNDS = 4
"""ZooKeeper runs each of these workloads for as long as this many rounds, to compile its code."""

Log = Callable[[str], None]
Side = tuple[Workers, str]
"""The workers of one system, and the workload that they run."""


def missing(against: Sequence[str]) -> Iterator[str]:
    """Yield a message for each program or library that the baselines in `against` lack."""
    for name in against:
        baseline = BASELINES[name]
        alternative = f"or omit {name} with --against"
        if not baseline.is_installed():
            remedy = f"install it (Debian: apt-get install {baseline.DEBIAN_PACKAGE})"
            yield f"{baseline.NAME} is not installed; {remedy}, {alternative}"
        if find_spec(baseline.LIBRARY) is None:
            remedy = "run pip install -r requirements/bench.txt"
            yield f"the Python package {baseline.LIBRARY} is not installed; {remedy}, {alternative}"


async def measure(
    directory: Path, rows: Sequence[Row], settings: Settings, against: Sequence[str], log: Log
) -> list[Comparison]:
    """Compare each of `rows` with its baselines. `against` selects the other systems."""
    setups = {row.setup for row in rows}
    if OTHER_SYSTEMS not in setups:
        against = ()
    if problems := list(missing(against)):
        raise SystemExit("\n".join(problems))

    count = max(row.in_flight for row in rows)
    comparisons = []
    with ExitStack() as stack:
        kvorum = await _start_kvorum(stack, directory / "kvorum", count)
        others = {}
        for name in against:
            baseline = BASELINES[name]
            log(f"starting {baseline.NAME}")
            servers = await baseline.start(directory, stack)
            others[baseline.NAME] = Workers(stack, baseline.__name__, servers, WORKERS_MAX)
        if zookeeper.NAME in others:
            for workload in JVM_WARM_UP:
                log(f"warming up {zookeeper.NAME}: {workload}")
                seconds = JVM_WARM_UP_ROUNDS * settings.seconds
                await others[zookeeper.NAME].warm_up(workload, seconds)

        partitioned = None
        for row in rows:
            side = (kvorum, row.operation)
            if row.setup == OTHER_SYSTEMS:
                baselines = {name: (workers, row.operation) for name, workers in others.items()}
            elif row.setup == PLAIN_PUT:
                baselines = {PLAIN_PUT: (kvorum, "put")}
            else:
                # This cluster starts late, so that its heartbeats do not slow the earlier rows.
                if partitioned is None:
                    home = directory / "partitioned"
                    partitioned = await _start_kvorum(stack, home, count, partitions=PARTITIONS)
                side = (partitioned, row.operation)
                baselines = {ONE_PARTITION: (kvorum, "update")}
            comparisons += await _compare(row, side, baselines, settings, log)
    return comparisons


async def against_revision(
    directory: Path, rows: Sequence[Row], settings: Settings, packages: Path, log: Log
) -> list[Comparison]:
    """Compare this revision with the server and client library in the directory `packages`."""
    count = max(row.in_flight for row in rows)
    comparisons = []
    with ExitStack() as stack:
        current = await _start_kvorum(stack, directory / "current", count)
        other = await _start_kvorum(stack, directory / "baseline", count, modules=packages)
        for row in rows:
            baselines = {ratios.OTHER_REVISION: (other, row.operation)}
            comparisons += await _compare(row, (current, row.operation), baselines, settings, log)
    return comparisons


def mean_lines(comparisons: Sequence[Comparison]) -> Iterator[str]:
    """Yield the geometric mean of the basic rows, for each baseline."""
    names = {row.name for row in BASIC_ROWS}
    basic = [one for one in comparisons if one.name in names]
    for baseline in dict.fromkeys(one.baseline_name for one in basic):
        rows = [one for one in basic if one.baseline_name == baseline]
        yield f"Geometric mean of {len(rows)} rows against {baseline}: {ratios.mean(rows)}"


async def _start_kvorum(
    stack: ExitStack, directory: Path, count: int, partitions: int = 1, modules: Path | None = None
) -> Workers:
    """Start a cluster and `count` workers."""
    directory.mkdir()
    system = KvorumSystem(Cluster(directory, options=("--partitions", str(partitions))), modules)
    stack.callback(system.end)
    await system.start()
    servers = Servers(await system.endpoints(), system.processes, modules)
    return Workers(stack, kvorum_workloads.__name__, servers, count)


async def _compare(
    row: Row, side: Side, baselines: dict[str, Side], settings: Settings, log: Log
) -> list[Comparison]:
    async def prepare(workers: Workers, workload: str) -> ratios.Run:
        await workers.warm_up(workload, settings.warm_up_seconds)
        return partial(workers.run, workload, row.in_flight, settings.seconds)

    run = await prepare(*side)
    baseline_runs = {name: await prepare(*baseline) for name, baseline in baselines.items()}
    comparisons = await ratios.compare_all(row.name, run, baseline_runs, settings.rounds)
    for comparison in comparisons:
        log(ratios.row(comparison))
    return comparisons
