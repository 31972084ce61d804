"""Run a cluster under mixed load and routine operations, then check its history and resource use.

The run requires Linux, etcdctl and two idle cores, because clients that are short of CPU time can
lose their locks. At full size, it must last 40 minutes to reach a steady load. A run of less than
five minutes checks neither trends nor the times of failed requests.

The exit code is 0 if the run passes, 1 if it has findings and 130 if it is interrupted.
"""

import argparse
import asyncio
import math
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from kvorum_server.compilation import is_compiled
from tests.kit import programs
from tests.soak.evidence import Evidence, Note, path_of
from tests.soak.run import delete_node_data, soak
from tests.soak.size import SIZES
from tests.soak.verdict import verdict_of

INTERRUPTED = 130


def main(arguments: Sequence[str]) -> int:
    """Run the command and return its exit code."""
    parser = _parser()
    options = parser.parse_args(arguments)
    directory = options.check or options.report or Path(time.strftime("soak-report-%Y%m%d-%H%M%S"))
    if options.check:
        if not path_of(directory, Note).is_file():
            parser.error(f"{directory} has no recorded run; give the directory of an earlier run")
    else:
        if not 0 < options.minutes < math.inf:
            parser.error(f"--minutes is {options.minutes:g}; give a positive number")
        if directory.exists() and (not directory.is_dir() or any(directory.iterdir())):
            parser.error(f"{directory} is not an empty directory; give another --report")
        if reason := programs.missing("etcdctl"):
            parser.error(reason)
        directory.mkdir(parents=True, exist_ok=True)
        core = "compiled" if is_compiled() else "interpreted"
        print(f"Running {core} nodes for {options.minutes:g} minutes in {directory}", flush=True)
        try:
            asyncio.run(_soak_until_signal(directory.resolve(), 60 * options.minutes, options.size))
        except asyncio.CancelledError:
            delete_node_data(directory)
            print("Interrupted. All processes have been stopped.", file=sys.stderr)
            return INTERRUPTED
    print("Checking the history ...\n", flush=True)
    verdict = verdict_of(Evidence.read(directory))
    print(verdict.report())
    if not options.check:
        (directory / "report.txt").write_text(verdict.report() + "\n")
        if not verdict.findings:
            delete_node_data(directory)
    return 1 if verdict.findings else 0


async def _soak_until_signal(directory: Path, seconds: float, size: str) -> None:
    task = asyncio.create_task(soak(directory, seconds, size))
    for number in (signal.SIGINT, signal.SIGTERM):
        # A second signal must not interrupt the cleanup.
        asyncio.get_running_loop().add_signal_handler(
            number, lambda: task.cancelling() or task.cancel()
        )
    await task


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m tests.soak", description=__doc__)
    add = parser.add_argument
    add("--minutes", type=float, default=60.0, help="duration of the load (default: 60)")
    add("--size", choices=SIZES, default="full", help="number of clients and keys (default: full)")
    add(
        "--report",
        type=Path,
        metavar="DIRECTORY",
        help="output directory (default: soak-report-DATE-TIME)",
    )
    add(
        "--check",
        type=Path,
        metavar="DIRECTORY",
        help="recompute the verdict of an earlier run instead of starting a new one",
    )
    return parser


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(INTERRUPTED)
