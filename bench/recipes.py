"""Compare blocking clients, one per process, with kazoo on three ZooKeeper nodes."""

import multiprocessing
import random
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from importlib.util import find_spec
from pathlib import Path

from bench import ratios
from bench.load import Measurement, cpu_seconds, written_bytes
from bench.ratios import Comparison, Row, Settings
from bench.recipe_workers import Kvorum, ZooKeeper, serve
from tests.kit.cluster import free_ports, running_cluster

BASELINE = "ZooKeeper"
JAR = Path("/usr/share/java/zookeeper.jar")
MAIN_CLASS = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
PROCESSES = 8
WARM_UP = ("get", "put", "lock", "contended", "transfer")
WARM_UP_ROUNDS = 12
"""The JVM runs each of these workloads for as long as this many rounds, to compile its code."""

ROWS = tuple(
    Row(f"{operation.replace('_', '-')}-{count}", operation, count, "")
    for operation, counts in {
        "get": [1],
        "put": [1],
        "lock": [1, 8],
        "contended": [8],
        "failed_try": [4],
        "counter": [1, 8],
        "transfer": [1, 8],
        "queue": [4],
        "fenced": [1],
    }.items()
    for count in counts
)


class Workers:
    """The client processes of one system, whose nodes have the PIDs `servers`."""

    def __init__(self, stack: ExitStack, kind: type, endpoints: str, servers: list[int]) -> None:
        self._servers, self._pipes = servers, []
        context = multiprocessing.get_context("spawn")
        for number in range(PROCESSES):
            pipe, other_end = context.Pipe()
            process = context.Process(target=serve, args=(kind, endpoints, number, other_end))
            with other_end:
                process.start()
            stack.callback(process.kill)
            pipe.recv()
            self._pipes.append(pipe)

    async def run(self, operation: str, count: int, seconds: float) -> Measurement:
        """Use `count` random workers, because kazoo's speed depends on the node that it chose."""
        pipes, before, started = random.sample(self._pipes, count), self._used(), time.monotonic()
        for pipe in pipes:
            pipe.send((operation, started + seconds))
        reports = [pipe.recv() for pipe in pipes]
        seconds, after = time.monotonic() - started, self._used()
        latencies = sorted(1000 * one for report, _ in reports for one in report)
        calls = len(latencies)
        return Measurement(
            operations=calls,
            failures=0,  # an error ends the worker and the benchmark
            seconds=seconds,
            per_second=calls / seconds,
            p50_ms=latencies[calls // 2],
            p99_ms=latencies[int(calls * 0.99)],
            p999_ms=latencies[int(calls * 0.999)],
            servers_cpu_us=1e6 * (after[0] - before[0]) / calls,
            client_cpu_us=1e6 * sum(cpu for _, cpu in reports) / calls,
            written_bytes=(after[1] - before[1]) / calls,
            longest_gaps_ns=(),
        )

    def _used(self) -> tuple[float, int]:
        return sum(map(cpu_seconds, self._servers)), sum(map(written_bytes, self._servers))


async def measure(
    directory: Path, rows: Sequence[Row], settings: Settings, log: Callable[[str], None]
) -> list[Comparison]:
    """Compare the two systems on each of `rows`."""
    if not JAR.exists() or find_spec("kazoo") is None:
        raise SystemExit("this benchmark needs 'apt-get install zookeeper', and kazoo (make bench)")
    comparisons = []
    async with running_cluster(directory) as cluster:
        with ExitStack() as stack:
            ensemble = _start_zookeeper(directory, stack)
            kvorum = Workers(stack, Kvorum, cluster.endpoints, [one.pid for one in cluster.nodes])
            zookeeper = Workers(stack, ZooKeeper, *ensemble)
            for operation in WARM_UP:
                log(f"warming up: {operation}")
                await zookeeper.run(operation, PROCESSES, WARM_UP_ROUNDS * settings.seconds)
                await kvorum.run(operation, PROCESSES, settings.seconds)
            for row in rows:
                load = row.in_flight, settings.seconds
                baseline = BASELINE, partial(zookeeper.run, row.operation, *load)
                if row.operation == "fenced":
                    baseline = "plain put", partial(kvorum.run, "put", *load)
                sides = partial(kvorum.run, row.operation, *load), *baseline
                comparisons.append(await ratios.compare(row.name, *sides, settings.rounds))
                log(ratios.row(comparisons[-1]))
    return comparisons


def _start_zookeeper(directory: Path, stack: ExitStack) -> tuple[str, list[int]]:
    """Start three nodes, and return their endpoints and PIDs."""
    ports, servers = {number: free_ports(3) for number in (1, 2, 3)}, []
    common = {f"server.{n}": f"127.0.0.1:{peer}:{vote}" for n, (_, peer, vote) in ports.items()}
    common |= {"initLimit": 10, "syncLimit": 5, "admin.enableServer": "false"}
    for number, (port, _, _) in ports.items():
        data = directory / f"zookeeper{number}"
        data.mkdir()
        options = common | {"dataDir": data, "clientPort": port, "clientPortAddress": "127.0.0.1"}
        (data / "zoo.cfg").write_text("".join(f"{k}={v}\n" for k, v in options.items()))
        (data / "myid").write_text(str(number))
        with (data / "output").open("wb") as output:
            command = ["java", "-Xmx1g", "-cp", JAR, MAIN_CLASS, data / "zoo.cfg"]
            process = stack.enter_context(subprocess.Popen(command, stdout=output, stderr=output))
        stack.callback(process.kill)
        servers.append(process.pid)
    return ",".join(f"127.0.0.1:{one[0]}" for one in ports.values()), servers
