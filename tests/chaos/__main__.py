"""``python -m tests.chaos``: fault injection on real nodes in real networks.

    python -m tests.chaos --minutes 10 --nodes 5 --seed 7 --report DIRECTORY

The command injects faults of every kind while clients run, checks the client histories and writes a
report. It exits with 1 if it finds a violation. The same seed gives the same faults at the same
times. It requires root, because every node runs in a network namespace.
"""

import argparse
import asyncio
import contextlib
import random
import shutil
import signal
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from kvorum_proto.agreement import PROTOCOL_DEFAULT, PROTOCOLS
from tests.chaos import report
from tests.chaos.campaign import Run, run_campaign
from tests.chaos.cluster import Settings, node_names
from tests.chaos.nemesis import plan
from tests.chaos.network import Network, enter, missing, network

CLIENT_HOSTS = ("c1", "c2")
CONTROL_HOST = "control"
"""The host of this process, which no fault affects."""
PROGRESS_SECONDS = 10.0


def main(arguments: Sequence[str]) -> int:
    """Run the command and return the exit code."""
    options = _parser().parse_args(arguments)
    if reason := missing():
        print(f"tests.chaos: {reason}", file=sys.stderr)
        return 2
    # Raise KeyboardInterrupt on both signals, so that the namespaces are removed. A shell starts
    # background jobs with SIGINT ignored, so its handler must be restored.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, lambda number, frame: signal.raise_signal(signal.SIGINT))
    # The extra host is the spare for membership changes.
    hosts = (*node_names(options.nodes + 1), *CLIENT_HOSTS, CONTROL_HOST)
    with network(hosts, options.seed) as net:
        enter(net.topology.namespace(CONTROL_HOST))
        return campaign(options, net)


def settings_of(options: argparse.Namespace) -> Settings:
    """Return the node settings from the parsed options."""
    return Settings(
        nodes=options.nodes,
        consensus=options.consensus,
        write_quorum=options.write_quorum,
        disk_bytes=options.disk_mebibytes << 20,
    )


def campaign(options: argparse.Namespace, net: Network) -> int:
    """Inject faults, check the results and write the report."""
    seconds = options.seconds or options.minutes * 60
    directory = options.report or Path(f"chaos-report-{options.seed}")
    if not cleared(directory):
        print(
            f"tests.chaos: {directory} is not empty and is not a report directory; remove it or "
            "choose another directory with --report",
            file=sys.stderr,
        )
        return 2
    settings = settings_of(options)
    schedule = plan(options.seed, seconds)
    print(f"seed {options.seed}: {len(schedule)} faults in {seconds:g} s", flush=True)
    run = Run(seed=options.seed, seconds=seconds, settings=settings, schedule=schedule)
    evidence = asyncio.run(run_campaign(net, CLIENT_HOSTS, directory, run, progress()))
    remove_mount_points(directory, node_names(options.nodes + 1))
    path = report.write(evidence, directory)
    print(f"\n{report.verdict(evidence)}\nreport: {path.resolve()}", flush=True)
    return 0 if evidence.passed else 1


def progress() -> Callable[[str], None]:
    """Return a progress printer that updates one terminal line, or else prints periodically."""
    shown_at = 0.0

    def report_progress(line: str) -> None:
        nonlocal shown_at
        if sys.stdout.isatty():
            print(f"\r{line:100}", end="", flush=True)
        elif time.monotonic() - shown_at >= PROGRESS_SECONDS:
            shown_at = time.monotonic()
            print(line, flush=True)

    return report_progress


def cleared(directory: Path) -> bool:
    """Prepare an empty report directory. Return False if it holds anything but an old report."""
    if directory.exists() and any(directory.iterdir()):
        if not (directory / report.REPORT).exists():
            return False
        shutil.rmtree(directory)
    directory.mkdir(parents=True, exist_ok=True)
    return True


def remove_mount_points(directory: Path, names: Sequence[str]) -> None:
    """Remove the empty mount points of the unmounted disks."""
    for name in names:
        with contextlib.suppress(OSError):
            (directory / name).rmdir()


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m tests.chaos",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--minutes", type=float, default=10.0, help="duration of the fault injection (default: 10)")
    add("--seconds", type=float, default=0.0, help="duration in seconds; overrides --minutes")
    add("--nodes", type=int, default=3, choices=(3, 4, 5), help="number of nodes (default: 3)")
    add(
        "--consensus",
        choices=PROTOCOLS,
        default=PROTOCOL_DEFAULT,
        help="consensus protocol (default: raft)",
    )
    add(
        "--write-quorum",
        type=int,
        default=0,
        help="replicas that must store a write, with paxos (default: a majority)",
    )
    add(
        "--seed",
        type=int,
        default=random.randrange(1_000_000),
        help="seed of the fault schedule (default: random)",
    )
    add(
        "--report",
        type=Path,
        metavar="DIRECTORY",
        help="output directory (default: chaos-report-SEED)",
    )
    add(
        "--disk-mebibytes",
        type=int,
        default=256,
        help="size of each node's tmpfs disk, or 0 to use the machine's disk (default: 256)",
    )
    return parser


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)
