"""Run consensus core histories and report invariant violations.

    python -m tests.simulator.cores --seeds 5000                both protocols
    python -m tests.simulator.cores --protocol paxos --seed 17  one history with its trace
    python -m tests.simulator.cores --mutant NAME --seed 17     the same with a mutant

The exit status is 1 if a seed fails.
"""

import argparse
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial

from kvorum_server.consensus import PROTOCOLS
from tests.simulator.cores.mutants import MUTANTS
from tests.simulator.cores.run import Report, run_cores


def parse_arguments(arguments: list[str]) -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(prog="python -m tests.simulator.cores", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument(
        "--seeds", type=int, default=500, help="number of seeds to run (default: 500)"
    )
    parser.add_argument("--first", type=int, default=1, help="first seed (default: 1)")
    parser.add_argument("--seed", type=int, help="run only this seed and print its trace")
    parser.add_argument(
        "--protocol", choices=PROTOCOLS, help="run only this protocol (default: both)"
    )
    mutants = {each.name: each for each in MUTANTS}
    parser.add_argument(
        "--mutant", choices=mutants, metavar="NAME", help=f"one of {', '.join(mutants)}"
    )
    return parser.parse_args(arguments)


def main(arguments: list[str]) -> int:
    """Run the requested seeds and return the exit status."""
    options = parse_arguments(arguments)
    one = options.seed is not None
    seeds = [options.seed] if one else range(options.first, options.first + options.seeds)
    runs = failed = committed = 0
    began = time.monotonic()
    for choice, run in runners(options):
        for seed in seeds:
            report = run(seed, print_lines=one)
            runs += 1
            failed += bool(report.failure)
            committed += report.committed
            if report.failure:
                print(f"{choice} --seed {seed}: {report.failure}", flush=True)
                if one:
                    print(report.details)
    seconds = time.monotonic() - began
    print(f"{runs} histories in {seconds:.1f} s, {failed} failed, {committed} entries committed")
    return 1 if failed else 0


def runners(options: argparse.Namespace) -> Iterator[tuple[str, Callable[..., Report]]]:
    """Yield each function to run per seed, with the command-line option that selects it."""
    if options.mutant:
        (broken,) = (each for each in MUTANTS if each.name == options.mutant)
        print(f"{broken.description} Seen in: {broken.seen_in}.")
        yield f"--mutant {broken.name}", broken.run
        return
    for protocol in [options.protocol] if options.protocol else PROTOCOLS:
        yield f"--protocol {protocol}", partial(run_cores, protocol=protocol)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
