"""``python -m bench``: measure the speed and the storage cost of a local cluster.

    python -m bench [etcd]         etcd's Go client and kube-apiserver, relative to etcd
    python -m bench client         the Python client, relative to etcd with aetcd
    python -m bench recipes        blocking clients, relative to ZooKeeper, PostgreSQL and Redis
    python -m bench costs          CPU time of start-up and bulk work, relative to etcd and Redis
    python -m bench limits         writes per hit on a moving window, from 32 threads
    python -m bench fences         CPU time of writes in a lock's block, relative to plain writes
    python -m bench queues         jobs behind --keys others, in a pipeline, and against --baseline
    python -m bench remembered     puts and memory with --keys remembered job keys, and a tenth
    python -m bench waiters        the hand-over of a lock with 1,000 waiters, relative to 100
    python -m bench idle           writes per plain and delayed job, with --clients idle workers
    python -m bench partitions     shared counters, scans and transfers on four partitions
    python -m bench scaling        the estimated capacity of nine nodes, relative to three
    python -m bench transactions   transactions on 1, 2 and 4 partitions, relative to puts
    python -m bench options        TLS, the gRPC transport, partitions, Multi-Paxos, write quorums
    python -m bench revisions      asyncio, blocking and Go clients, relative to --baseline DIR
    python -m bench python         the Go client, relative to nodes that run on --python PROGRAM
    python -m bench storage        disk use, bytes written and CPU time of loads and catch-ups
    python -m bench large          latency, memory and restart time with 10 GiB in a partition
    python -m bench availability   recovery from faults with TLS, auth and many clients
    python -m bench bulk           renewals beside a bulk load, and after a node has missed one
    python -m bench bursts         the longest silence of a node during 2,500 concurrent calls
    python -m bench expiring       memory, restart and expiry with --keys keys that have a TTL
    python -m bench window         the length of a one-second TTL while --keys other keys expire
    python -m bench history        memory, lists and updates with a full undo budget, and without
    python -m bench archive        lag, CPU time and restore of a continuous backup
    python -m bench restore        time and memory of a restore of --keys keys on three nodes

``python -m bench NAME --help`` describes one benchmark, and docs/develop/benchmarks.md has results.
The modules bench.instructions, bench.turns, bench.apply, bench.watches and bench.failover are
separate programs.
"""

import argparse
import asyncio
import shutil
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from bench import (
    archive,
    availability,
    bulk,
    bursts,
    costs,
    etcd_api,
    expiring,
    fences,
    history,
    idle_workers,
    large,
    library,
    moving_window,
    partitions,
    queues,
    ratios,
    recipes,
    remembered,
    report,
    restore,
    revisions,
    scaling,
    storage,
    transactions,
    waiters,
)
from bench.load import KEY_COUNT
from bench.machine import describe
from bench.systems import KvorumSystem
from tests.kit.cluster import Cluster

ROWS = {
    "etcd": etcd_api.ROWS,
    "client": library.CLIENT_ROWS,
    "recipes": recipes.ROWS,
    "queues": queues.ROWS,
    "partitions": partitions.ROWS,
    "options": library.OPTION_ROWS,
    "revisions": revisions.ROWS,
    "python": etcd_api.GO_ROWS,
    "availability": availability.ROWS,
    "bursts": bursts.ROWS,
    "costs": costs.ROWS,
}
"""The workloads that ``--rows`` selects from."""
MEAN_LINES = {
    "etcd": etcd_api.mean_lines,
    "recipes": recipes.mean_lines,
    "revisions": revisions.mean_lines,
    "python": etcd_api.mean_lines,
}
BENCHMARKS = {
    "etcd": etcd_api,
    "client": library,
    "recipes": recipes,
    "queues": queues,
    "partitions": partitions,
    "options": library,
    "revisions": revisions,
    "python": etcd_api,
    "availability": availability,
    "bursts": bursts,
    "costs": costs,
    "limits": moving_window,
    "fences": fences,
    "idle": idle_workers,
    "transactions": transactions,
    "storage": storage,
    "large": large,
    "bulk": bulk,
    "expiring": expiring,
    "window": expiring,
    "history": history,
    "archive": archive,
    "remembered": remembered,
    "restore": restore,
    "scaling": scaling,
    "waiters": waiters,
}
"""The module whose docstring describes each benchmark."""


def main(arguments: Sequence[str]) -> None:
    """Run a benchmark and print the results."""
    parser = _parser()
    options = parser.parse_args(arguments)
    if options.help:
        if options.benchmark:
            parser.description = BENCHMARKS[options.benchmark].__doc__
        parser.print_help()
        parser.exit()
    options.benchmark = options.benchmark or "etcd"
    if options.benchmark == "revisions" and options.baseline is None:
        parser.error("the revisions benchmark requires --baseline")
    if options.benchmark == "python" and not shutil.which(options.python):
        parser.error("the python benchmark requires --python with the path of an interpreter")
    rows = ROWS.get(options.benchmark, ())
    try:
        options.rows = ratios.select(options.rows, rows) if options.rows else rows
    except ValueError as error:
        parser.error(str(error))
    with tempfile.TemporaryDirectory(prefix="kvorum-bench-", dir=options.directory) as name:
        directory = Path(name)
        machine = describe(directory)
        print(report.machine_summary(machine), flush=True)
        results = asyncio.run(_measure(options, directory))
    if options.json is not None:
        report.write_json(options.json, machine, arguments, results)


async def _measure(options: argparse.Namespace, directory: Path) -> Sequence[object]:
    seconds = options.seconds
    rounds = options.rounds
    gib = options.gib
    match options.benchmark:
        case "transactions":
            nodes = ["--partitions", str(transactions.PARTITIONS)]
            system = KvorumSystem(Cluster(directory, options=nodes))
            cases = await transactions.measure(system, seconds, rounds, _log)
            print(*transactions.table(cases), sep="\n")
            return cases
        case "costs":
            setup = costs.Setup(options.keys, options.value_bytes, options.etcd)
            results = await asyncio.to_thread(
                costs.measure, directory, options.rows, rounds, setup, _log
            )
        case "limits":
            results = await moving_window.measure(directory, rounds, _log)
        case "fences":
            results = await fences.measure(directory, rounds, _log)
        case "idle" if options.baseline:
            workers = options.clients or idle_workers.CPU_WORKERS
            results = await idle_workers.measure_cpu(
                directory, rounds, workers, options.baseline, _log
            )
        case "idle":
            workers = options.clients or idle_workers.WORKERS
            results = await idle_workers.measure(directory, rounds, workers, _log)
        case "large":
            results = await large.measure(directory, gib or 10, seconds, rounds, _log)
        case "archive":
            results = await archive.measure(directory, gib or 1, rounds, _log)
        case "remembered":
            results = await remembered.measure(directory, options.keys, rounds, _log)
        case "restore":
            results = await restore.measure(directory, options.keys, rounds, _log)
        case "waiters":
            results = await waiters.measure(directory, seconds, rounds, _log)
        case "scaling" if options.baseline:
            results = await scaling.against_revision(
                directory, seconds, rounds, options.baseline, _log
            )
        case "scaling":
            results = await scaling.measure(directory, seconds, rounds, _log)
        case "history":
            results = await history.measure(directory, gib or 0.5, seconds, rounds, _log)
        case "expiring":
            results = await expiring.measure(expiring.drain, directory, options.keys, rounds, _log)
        case "window":
            results = await expiring.measure(expiring.window, directory, options.keys, rounds, _log)
        case "availability":
            results = availability.measure(directory, options.rows, rounds, options.clients, _log)
        case "bulk":
            results = await bulk.measure(directory, rounds, options.baseline, _log)
        case "bursts":
            results = await bursts.measure(directory, options.rows, rounds, options.baseline, _log)
        case "storage":
            results = await storage.measure(directory, gib or 0.5, rounds, options.baseline, _log)
        case _:
            return await _compare(options, directory)
    print(*results.table(), sep="\n")
    return [results]


async def _compare(options: argparse.Namespace, directory: Path) -> list[ratios.Comparison]:
    settings = ratios.Settings(options.rounds, options.seconds, options.keys)
    common = (directory, options.rows, settings)
    match options.benchmark:
        case "etcd":
            comparisons = await etcd_api.measure(*common, options.etcd, options.objects, _log)
        case "client":
            comparisons = await library.against_etcd(*common, options.etcd, _log)
        case "recipes":
            comparisons = await recipes.measure(*common, options.against, _log)
        case "queues":
            comparisons = await queues.measure(*common, options.baseline, _log)
        case "partitions":
            comparisons = await partitions.measure(*common, options.baseline, _log)
        case "options":
            comparisons = await library.against_defaults(*common, _log)
        case "python":
            comparisons = await etcd_api.against_python(*common, options.python, _log)
        case _:
            comparisons = await revisions.measure(*common, options.baseline, _log)
    print(*ratios.table(comparisons), sep="\n")
    if mean_lines := MEAN_LINES.get(options.benchmark):
        print(*mean_lines(comparisons), sep="\n")
    return comparisons


def _log(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def _comma_separated(text: str) -> tuple[str, ...]:
    return tuple(filter(None, text.split(",")))


def _systems(text: str) -> tuple[str, ...]:
    names = tuple(dict.fromkeys(text.lower().split(",")))
    for name in names:
        if name not in recipes.BASELINES:
            choices = ", ".join(recipes.BASELINES)
            raise argparse.ArgumentTypeError(f"unknown system {name!r}; choose from {choices}")
    return names


def _baseline(text: str) -> Path:
    directory = Path(text).resolve()
    for package in ("kvorum", "kvorum_proto", "kvorum_server"):
        if not (directory / package).is_dir():
            raise argparse.ArgumentTypeError(
                f"{text} does not contain the package {package}; install the other revision with "
                f"KVORUM_COMPILE=required pip install --target {text} 'CHECKOUT[server]'"
            )
    return directory


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m bench",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        add_help=False,
    )
    add = parser.add_argument
    add("benchmark", nargs="?", choices=BENCHMARKS, metavar="NAME", help="default: etcd")
    add("-h", "--help", action="store_true", help="list the benchmarks, or describe NAME")
    add("--json", type=Path, metavar="FILE", help="write all measurements to this file")
    add("--directory", type=Path, help="data directory (default: the temporary directory)")
    add("--seconds", type=float, default=3.0, help="duration of a round (default: 3)")
    add("--rounds", type=int, default=5, help="rounds per workload (default: 5)")
    add(
        "--rows",
        type=_comma_separated,
        help="the rows whose names have all words of one pattern, such as put-256,lock",
    )
    add("--etcd", default="etcd", metavar="PROGRAM", help="the etcd server to compare with")
    add("--python", default="", metavar="PROGRAM", help="an interpreter that has the server")
    add(
        "--against",
        type=_systems,
        default=",".join(recipes.BASELINES),
        metavar="SYSTEMS",
        help="for recipes: the systems to compare with (default: %(default)s)",
    )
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
        help="installed packages, for the benchmarks that compare with another revision",
    )
    add("--keys", type=int, default=KEY_COUNT, help=f"number of keys (default: {KEY_COUNT:,})")
    add("--value-bytes", type=int, default=100, help="for costs (default: %(default)s)")
    add("--clients", type=int, help="for availability and idle (default: depends on the row)")
    add("--gib", type=float, help="GiB of values (default: large 10; archive 1; others 0.5)")
    return parser


if __name__ == "__main__":
    main(sys.argv[1:])
