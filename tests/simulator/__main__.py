"""Run simulator seeds and report invariant violations.

    python -m tests.simulator --seeds 200              200 seeds, starting at --first
    python -m tests.simulator --seed 17 --trace        one seed with its timeline
    python -m tests.simulator --seed 17 --verbose      one seed with its random options
    python -m tests.simulator --profile late_messages  seeds with a specific fault profile
    python -m tests.simulator --profile paxos          clusters that use Multi-Paxos
    python -m tests.simulator --scenario counting      processes that use the real library
    python -m tests.simulator --mutant forget_the_vote --seed 1 --trace

The default profile, ``general_swarm``, lets the seed choose all faults. A mutant is a bug that is
patched into the product for one run. It uses its own profile and scenario by default, and the run
stops at the first seed that detects it.

A seed produces the same run, and the same trace hash, on every machine and in every process. The
exit status is 1 if a seed fails. To run many seeds on all cores, see
``tests/simulator/campaign.py``.
"""

import argparse
import sys
import time
from collections.abc import Callable

from tests.simulator.mutants.mutants import MUTANTS, mutant
from tests.simulator.profiles import PROFILES, profile
from tests.simulator.scenarios.registry import SCENARIOS, run_scenario
from tests.simulator.simulation import Report, replay_command, run_seed


def parse_arguments(arguments: list[str]) -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(prog="python -m tests.simulator", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    mutants = sorted(each.name for each in MUTANTS)
    profiles = ", ".join(sorted(each.__name__ for each in PROFILES))
    parser.add_argument(
        "--seeds", type=int, default=20, help="number of seeds to run (default: 20)"
    )
    parser.add_argument("--first", type=int, default=1, help="first seed (default: 1)")
    parser.add_argument("--seed", type=int, help="run only this seed")
    parser.add_argument("--trace", action="store_true", help="print the timeline during the run")
    parser.add_argument(
        "--verbose", action="store_true", help="print the options and statistics of each seed"
    )
    parser.add_argument("--stop", action="store_true", help="stop at the first failure")
    parser.add_argument(
        "--profile",
        type=_known,
        metavar="NAME",
        help=f"fault profile, or several joined with +: {profiles}",
    )
    selection = parser.add_mutually_exclusive_group()
    selection.add_argument(
        "--scenario", choices=SCENARIOS, metavar="NAME", help=f"one of {', '.join(SCENARIOS)}"
    )
    selection.add_argument(
        "--mutant", choices=mutants, metavar="NAME", help=f"one of {', '.join(mutants)}"
    )
    return parser.parse_args(arguments)


def _known(name: str) -> str:
    try:
        profile(name)
    except KeyError as error:
        raise argparse.ArgumentTypeError(f"unknown profile {error}") from None
    return name


def runner(options: argparse.Namespace) -> Callable[[int], Report]:
    """Return the function that runs one seed."""
    if options.mutant is None:
        chosen = profile(options.profile or "general_swarm")
        if options.scenario:
            return lambda seed: run_scenario(
                options.scenario, seed, profile=chosen, print_lines=options.trace
            )
        return lambda seed: run_seed(seed, profile=chosen, print_lines=options.trace)
    broken = mutant(options.mutant)
    chosen = profile(options.profile) if options.profile else broken.profile
    print(f"{broken.name} ({chosen.__name__}): {broken.description} Seen in: {broken.seen_in}.")
    return lambda seed: broken.run(seed, chosen, print_lines=options.trace)


def print_report(report: Report, replay: str, *, verbose: bool) -> None:
    """Print one line for a seed that passed, or all details for one that failed."""
    verdict = "FAILED" if report.failure else "undecided" if report.undecided else "passed"
    print(
        f"seed {report.seed} {verdict}: {report.operations} operations ({report.unknown} unknown), "
        f"{report.turns} turns, {report.frames} frames, {report.virtual_ms} ms, "
        f"hash {report.trace.hash()}"
    )
    if verbose or report.failure:
        print(report.options.describe())
    if report.failure:
        print(report.details)
        print(f"replay: {replay}", flush=True)


def main(arguments: list[str]) -> int:
    """Run the requested seeds and return the exit status."""
    options = parse_arguments(arguments)
    one = options.seed is not None
    seeds = [options.seed] if one else range(options.first, options.first + options.seeds)
    run = runner(options)
    failed: list[int] = []
    operations = undecided = runs = 0
    began = time.monotonic()
    for seed in seeds:
        report = run(seed)
        runs += 1
        operations += report.operations
        undecided += report.undecided
        if report.failure:
            failed.append(seed)
        if report.failure or options.verbose or one:
            replay = replay_command(
                seed, mutant=options.mutant, scenario=options.scenario, profile=options.profile
            )
            print_report(report, replay, verbose=options.verbose)
        elif sys.stderr.isatty():
            print(f"\r{runs} seeds, {len(failed)} failed", end="", file=sys.stderr, flush=True)
        if failed and (options.stop or options.mutant):
            break
    if sys.stderr.isatty():
        print(file=sys.stderr)
    seconds = time.monotonic() - began
    print(
        f"{runs} seeds in {seconds:.1f} s: {runs - len(failed)} passed, {len(failed)} failed, "
        f"{operations} operations, {undecided} histories undecided"
    )
    if failed:
        print("failed seeds: " + " ".join(map(str, failed)))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
