"""``python -m bench``: measure the speed, failover time and size of a local cluster.

    python -m bench [throughput]   operations per second, latency and CPU time, compared with etcd
    python -m bench grpc           the gRPC API relative to etcd's; the cost of TLS and transports
    python -m bench etcd           etcd's Go client and kube-apiserver, relative to etcd
    python -m bench revisions      puts and gets relative to another revision (--baseline DIR)
    python -m bench counters       additions per second to one counter in each mode, and in etcd
    python -m bench coordination   locks, watches and leases, compared with etcd
    python -m bench failover       the outage after a kill -9 of the leader, compared with etcd
    python -m bench disturbed      puts during checkpoints or a snapshot, or with 10 times the keys
    python -m bench size           memory, restart time and a hot key, with a million keys
    python -m bench large          latency, catch-up, backup and disk use with 10 GiB in a partition
    python -m bench storage        disk use, bytes written and CPU time of loads and catch-ups
    python -m bench watches        the cost and latency of watches under full load
    python -m bench partitions     the overhead of many groups: puts on 1, 4, 16 and 64 partitions
    python -m bench protocols      Raft, Multi-Paxos and write quorums, also with slow followers
    python -m bench idle           the CPU use of idle nodes, with few and many groups
    python -m bench start          the startup time of a command and a node, relative to imports
    python -m bench transactions   transactions on 1, 2 and 4 partitions, with both protocols
    python -m bench growth         puts per second on 3, 5 and 7 CPU-limited nodes
    python -m bench rebalancing    put latency while partitions move to a new node

``--json FILE`` saves all measurements, and ``--picture DIR`` draws the throughput charts.
docs/develop/benchmarks.md explains the results.
"""

import argparse
import asyncio
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import get_args

from bench import (
    coordination,
    delivery,
    disturbed,
    etcd_api,
    failover,
    growth,
    grpc_serving,
    h2load,
    idle,
    large,
    partitions,
    picture,
    protocols,
    ratios,
    rebalancing,
    report,
    revisions,
    size,
    start,
    storage,
    throughput,
    transactions,
)
from bench.etcd_nodes import EtcdSystem
from bench.grpc_endpoint import CONNECTIONS
from bench.load import KEY_COUNT
from bench.machine import describe
from bench.redis_server import RedisSystem
from bench.systems import (
    GO_RECIPES,
    SHORT_TIMEOUT,
    KvorumSystem,
    SameNodes,
    SecuredSystem,
    System,
    Testbed,
)
from kvorum._recipes.counter import CounterMode
from tests.kit.cluster import Cluster
from tests.kit.guarded import GuardedCluster

BENCHMARKS = (
    "throughput",
    "grpc",
    "etcd",
    "revisions",
    "counters",
    "coordination",
    "failover",
    "disturbed",
    "size",
    "large",
    "storage",
    "watches",
    "partitions",
    "protocols",
    "idle",
    "start",
    "transactions",
    "growth",
    "rebalancing",
)
OTHER_SYSTEMS: dict[str, type[EtcdSystem | RedisSystem]] = {
    "etcd": EtcdSystem,
    "redis": RedisSystem,
}
SYSTEMS = ("kvorum", "etcd", "h2load", "redis")
KVORUM_AND_ETCD = ("kvorum", "etcd")
WATCHES = (0, 1, 100)
PARTITIONS = (1, 4, 16, 64)
LOADS = {
    "throughput": ("put,get,mixed,increment,cas", "1,64,256,1024", KEY_COUNT),
    "grpc": ("", "", KEY_COUNT),
    "etcd": ("", "", etcd_api.PODS),
    "revisions": ("put,get", "1,256", KEY_COUNT),
    "counters": (
        ",".join(f"add/{mode}{each}" for each in ("", "/each") for mode in get_args(CounterMode)),
        "64",
        1_000,
    ),
    "disturbed": ("put", "256", KEY_COUNT),
    "partitions": ("put", "256", KEY_COUNT),
    "protocols": ("put", "256,1", KEY_COUNT),
    "coordination": (",".join(row.operation for row in coordination.ROWS), "1", KEY_COUNT),
}
"""The default operations, concurrency and key count of each benchmark."""


def main(arguments: Sequence[str]) -> None:
    """Run a benchmark, print the results, and write the requested files."""
    parser = _parser()
    options = parser.parse_args(arguments)
    if options.picture is not None and options.benchmark != "throughput":
        parser.error("--picture works only with the throughput benchmark")
    if options.benchmark == "revisions" and options.baseline is None:
        parser.error("the revisions benchmark requires --baseline")
    rows = etcd_api.ROWS if options.benchmark == "etcd" else grpc_serving.ROWS
    try:
        options.rows = grpc_serving.select(options.rows, rows) if options.rows else rows
    except ValueError as error:
        parser.error(str(error))
    with tempfile.TemporaryDirectory(prefix="kvorum-bench-", dir=options.directory) as name:
        directory = Path(name)
        machine = describe(directory)
        summary = report.machine_summary(machine)
        print(summary)
        results = asyncio.run(_measure(options, directory))
    if options.picture is not None:
        cells = [one for one in results if isinstance(one, throughput.Cell)]
        picture.save(options.picture, cells, summary)
    if options.json is not None:
        report.write_json(options.json, machine, arguments, results)


async def _measure(options: argparse.Namespace, directory: Path) -> Sequence[object]:
    match options.benchmark:
        case "throughput" | "counters":
            cells = await _throughput(options, directory)
            report.show_cells(cells)
            return cells
        case "grpc" | "etcd" | "revisions":
            return await _ratios(options, directory)
        case "coordination":
            return await _coordination(options, directory)
        case "failover":
            return await _failover(options, directory)
        case "disturbed":
            cells = await disturbed.measure(directory, _settings(options), _log)
            report.show_disturbed(cells)
            return cells
        case "size":
            found = await size.measure(
                KvorumSystem(Cluster(directory)),
                options.keys or 1_000_000,
                options.overwrites,
                _log,
            )
            report.show_size(found)
            return [found]
        case "watches":
            deliveries = await delivery.measure(
                KvorumSystem(Cluster(directory)), WATCHES, options.seconds, _log
            )
            report.show_deliveries(deliveries)
            return deliveries
        case "partitions":
            cells = await partitions.measure(directory, PARTITIONS, _settings(options), _log)
            report.show_cells(cells)
            return cells
        case "protocols":
            rows = await protocols.measure(directory, _settings(options), options.runs, _log)
            print(*protocols.table(rows), sep="\n")
            return rows
        case "idle":
            idle_nodes = [await idle.measure(directory, n, options.seconds) for n in PARTITIONS]
            report.show_idle(idle_nodes)
            return idle_nodes
        case "start":
            starts = await start.measure(directory, options.rounds, _log)
            print(*(one.describe() for one in starts), sep="\n")
            return starts
    return await _measure_scaling(options, directory)


async def _measure_scaling(options: argparse.Namespace, directory: Path) -> Sequence[object]:
    seconds, rounds = options.seconds, options.rounds
    match options.benchmark:
        case "transactions":
            nodes = ["--partitions", str(transactions.PARTITIONS)]
            system = KvorumSystem(Cluster(directory, options=nodes))
            cases = await transactions.measure(system, seconds, rounds, _log)
            print(*transactions.table(cases), sep="\n")
            return cases
        case "growth":
            sizes = await growth.measure(directory, seconds, rounds, _log)
            print(*growth.table(sizes), sep="\n")
            return sizes
        case "rebalancing":
            moved = await rebalancing.measure(directory, options.gigabytes, _log)
            print(moved.describe())
            return [moved]
        case "large":
            place, keeps = options.keep or directory, options.keep is not None
            place.mkdir(exist_ok=True)
            return await large.measure(place, options.gib or 10, seconds, rounds, _log, keeps=keeps)
        case "storage":
            return await storage.measure(directory, options.gib or 0.5, options.baseline)
    raise AssertionError(options.benchmark)


async def _ratios(options: argparse.Namespace, directory: Path) -> list[ratios.Comparison]:
    settings = _settings(options)
    rows, connections = options.rows, options.connections
    if options.benchmark == "grpc":
        comparisons = await grpc_serving.measure(directory, rows, settings, connections, _log)
    elif options.benchmark == "etcd":
        etcd, objects = options.etcd, options.objects
        comparisons = await etcd_api.measure(directory, rows, settings, etcd, objects, _log)
    else:
        comparisons = await revisions.measure(directory, options.baseline, settings, _log)
    print(*ratios.table(comparisons), sep="\n")
    if options.benchmark == "etcd":
        print(etcd_api.geometric_mean_line(comparisons))
    return comparisons


async def _throughput(options: argparse.Namespace, directory: Path) -> list[throughput.Cell]:
    async with Testbed(_systems(options, directory)) as testbed:
        return await throughput.measure(testbed, _settings(options), _log)


async def _failover(options: argparse.Namespace, directory: Path) -> list[failover.Outage]:
    outages = []
    for system in _systems(options, directory):
        assert isinstance(system, KvorumSystem | EtcdSystem), "failover needs kvorum or etcd"
        client = SHORT_TIMEOUT if system.name == "etcd" else system.name
        outages += await failover.measure(system, options.runs, _log, failover.Kill(), client)
    report.show_outages(outages)
    return outages


async def _coordination(options: argparse.Namespace, directory: Path) -> list[throughput.Cell]:
    systems = _systems(options, directory)
    systems += [SameNodes(GO_RECIPES, one) for one in systems if one.name == "etcd"]
    async with Testbed(systems) as testbed:
        cells = await coordination.measure(testbed, _settings(options), _log)
    print(*coordination.tables(cells), sep="\n")
    return cells


def _systems(options: argparse.Namespace, directory: Path) -> list[System]:
    """Return the requested systems that are installed, and report the others."""
    systems: list[System] = []
    for name in options.systems or (
        SYSTEMS if options.benchmark == "throughput" else KVORUM_AND_ETCD
    ):
        if name == "kvorum":
            systems.append(KvorumSystem(Cluster(directory)))
        elif name == "tls":
            systems.append(SecuredSystem(GuardedCluster(directory / name)))
        elif name == "h2load":
            etcd = next((one for one in systems if one.name == "etcd"), None)
            if missing := h2load.missing() or (
                "" if etcd else "list etcd before h2load in --systems"
            ):
                _log(f"skipping h2load: {missing}")
            elif etcd:
                systems.append(
                    SameNodes(
                        h2load.NAME, etcd, python=sys.executable, operations=h2load.OPERATIONS
                    )
                )
        elif missing := OTHER_SYSTEMS[name].missing(options.python):
            _log(f"skipping {name}: {missing}")
        else:
            systems.append(OTHER_SYSTEMS[name](directory, options.python))
    return systems


def _settings(options: argparse.Namespace) -> throughput.Settings:
    operations, in_flight, keys = LOADS[options.benchmark]
    return throughput.Settings(
        operations=_comma_separated(options.operations or operations),
        in_flight=tuple(map(int, _comma_separated(options.in_flight or in_flight))),
        rounds=options.rounds,
        seconds=options.seconds,
        warm_up_seconds=min(1.0, options.seconds / 4),
        keys=options.keys or keys,
    )


def _log(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def _comma_separated(text: str) -> tuple[str, ...]:
    return tuple(filter(None, text.split(",")))


def _baseline(text: str) -> Path:
    directory = Path(text).resolve()
    for package in ("kvorum", "kvorum_proto", "kvorum_server"):
        if not (directory / package).is_dir():
            raise argparse.ArgumentTypeError(
                f"{text} does not contain the package {package}; install the other revision with "
                f"pip install --target {text} 'CHECKOUT[server]'"
            )
    return directory


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m bench",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("benchmark", nargs="?", choices=BENCHMARKS, default="throughput")
    add("--json", type=Path, metavar="FILE", help="write all measurements to this file")
    add("--picture", type=Path, metavar="DIR", help="write the throughput charts here as SVG")
    add("--directory", type=Path, help="data directory (default: the temporary directory)")
    add("--seconds", type=float, default=5.0, help="duration of a round or idle measurement")
    add("--rounds", type=int, default=3, help="rounds per workload; the systems alternate")
    add("--operations", help="put,get,mixed; for counters add/MODE, add/MODE/each")
    add("--in-flight", help="concurrent calls (default: 1,64,256,1024; for counters 64)")
    add(
        "--systems",
        type=_comma_separated,
        help=f"{','.join(SYSTEMS)}; and tls: kvorum with TLS and users",
    )
    add("--python", default=sys.executable, help="the interpreter with requirements/bench.txt")
    add(
        "--rows",
        type=_comma_separated,
        help="for grpc and etcd: comma-separated words of row names, such as put-leader-256,watch",
    )
    add("--connections", type=int, default=CONNECTIONS, help="connections, for grpc")
    add("--etcd", default="etcd", metavar="PROGRAM", help="the etcd server, for etcd")
    add(
        "--objects",
        type=int,
        default=etcd_api.OBJECTS,
        help="for etcd: Kubernetes objects per list; a round of creation writes a tenth as many",
    )
    add(
        "--baseline",
        type=_baseline,
        metavar="DIR",
        help="installed packages, for revisions and storage",
    )
    add("--keys", type=int, help="key count (default: 100,000; size 1,000,000; etcd 20,000)")
    add("--overwrites", type=int, default=300_000, help="overwrites of the hot key, for size")
    add("--gigabytes", type=float, default=1.0, help="data per node, for rebalancing")
    add("--gib", type=float, help="GiB of values (default: large 10; storage 0.5)")
    add("--keep", type=Path, metavar="DIR", help="for large: reuse DIR, and measure only latency")
    add("--runs", type=int, default=10, help="number of leader kills, for failover")
    return parser


if __name__ == "__main__":
    main(sys.argv[1:])
