"""Send the same random requests to kvorum and to the installed etcd, and compare the results."""

import argparse
import tempfile
from pathlib import Path

from tests.etcd.differential.comparison import TAGGED, running_comparison


def main() -> None:
    """Send the same random requests to etcd and kvorum, and print counts of the outcomes.

    An undocumented difference between the responses raises an exception.
    """
    parser = argparse.ArgumentParser(prog="python -m tests.etcd.differential", description=__doc__)
    parser.add_argument("--requests", type=int, default=5000, help="the number of requests")
    parser.add_argument("--seed", type=int, default=1, help="selects the requests")
    parser.add_argument("--tagged", action="store_true", help="use four partitions and etcd_tag")
    arguments = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as directory,
        running_comparison(Path(directory), TAGGED if arguments.tagged else ()) as comparison,
    ):
        comparison.run(arguments.seed, arguments.requests)
    for (kind, outcome), count in sorted(comparison.outcomes.items()):
        print(f"{count:8} {kind}: {outcome}")
    for row, count in comparison.differences.most_common():
        print(f"{count:8} tolerated: {row.value}")
    print(f"{arguments.requests} requests, {comparison.events} events: no undocumented difference")


if __name__ == "__main__":
    main()
