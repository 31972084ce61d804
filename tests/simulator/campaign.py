"""Run thousands of seeds with random faults, then all mutants (``make campaign``).

    python -m tests.simulator.campaign --seeds 5000          seeds 1 to 5000, then the mutants
    python -m tests.simulator.campaign --hours 8             as many seeds as eight hours allow
    python -m tests.simulator.campaign --first 5001 --no-mutants
    python -m tests.simulator.campaign --seeds 0             the mutants only
    python -m tests.simulator.campaign --report campaign     writes campaign.json and campaign.md

A campaign has three parts. The first simulates the consensus algorithm alone (``cores/``). The
second simulates whole clusters in parallel, with options, limits and faults derived from the seed.
Every second cluster uses Multi-Paxos, and every fifth seed runs one of the scenarios
(``scenarios/``) in rotation. Each failure is printed with the command that reproduces it. The third
part injects each mutant (a deliberate bug, see ``mutants/``) and simulates whole clusters with up
to 500 seeds, to measure how well the second part can detect bugs.

The exit status is 1 if a seed fails or a mutant is not detected.
"""

import argparse
import itertools
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from dataclasses import dataclass, field
from pathlib import Path

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from kvorum_server.consensus import PROTOCOLS
from tests.simulator.campaign_report import (
    Facts,
    Totals,
    as_json,
    as_markdown,
    profile_name_of,
    scenario_of,
)
from tests.simulator.cores.run import failures
from tests.simulator.mutants.mutants import MUTANTS, Mutant
from tests.simulator.simulation import replay_command
from tests.simulator.workers import (
    MutantSearch,
    Outcome,
    run_one,
    search_mutant,
    usable_cores,
    workers,
)

HISTORIES_PER_TASK = 100

GENERAL_SEEDS_MAX = 500
"""The maximum number of seeds to try per mutant before reporting it as not detected."""


def parse_arguments(arguments: list[str]) -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(prog="python -m tests.simulator.campaign", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument(
        "--seeds", type=int, default=5000, help="number of seeds to run (default: 5000)"
    )
    parser.add_argument("--first", type=int, default=1, help="first seed (default: 1)")
    parser.add_argument(
        "--histories",
        type=int,
        default=10_000,
        help="consensus core histories per protocol (default: 10000)",
    )
    parser.add_argument(
        "--hours", type=float, help="run for this many hours instead of a number of seeds"
    )
    parser.add_argument(
        "--jobs", type=int, default=usable_cores(), help="number of worker processes"
    )
    parser.add_argument("--stop", action="store_true", help="stop at the first failure")
    parser.add_argument(
        "--report", type=Path, help="write the report to this path, with the suffixes .json and .md"
    )
    parser.add_argument(
        "--mutants",
        action=argparse.BooleanOptionalAction,
        default=True,
        help="afterwards, search for each mutant with the default profile (default: yes)",
    )
    return parser.parse_args(arguments)


@dataclass(frozen=True, slots=True)
class Batch:
    """The result of a batch of consensus-only simulations: how many ran, and which seeds failed."""

    protocol: str
    ran: int
    failed: list[tuple[int, str]]


def run_batch(protocol: str, seeds: range) -> Batch:
    """Simulate the consensus algorithm alone, once per seed, and return the results."""
    return Batch(protocol, len(seeds), failures(protocol, seeds))


@dataclass(slots=True)
class Campaign:
    """The workers and results of one campaign."""

    pool: ProcessPoolExecutor
    jobs: int
    progress: Progress
    totals: Totals = field(default_factory=Totals)
    searches: list[MutantSearch] = field(default_factory=list)

    def run_histories(self, first: int, count: int) -> None:
        """Simulate each consensus protocol alone with `count` seeds, starting at `first`."""
        task = self.progress.add_task("histories", total=count * len(PROTOCOLS), note="")
        seeds = range(first, first + count)
        # Each simulation is short, so a worker receives many at a time.
        batches = [
            (protocol, seeds[start : start + HISTORIES_PER_TASK])
            for start in range(0, count, HISTORIES_PER_TASK)
            for protocol in PROTOCOLS
        ]

        def begin(batch: tuple[str, range]) -> Future[Batch]:
            return self.pool.submit(run_batch, *batch)

        def take(batch: Batch) -> bool:
            self.totals.histories += batch.ran
            for seed, failure in batch.failed:
                replay = (
                    f"python -m tests.simulator.cores --protocol {batch.protocol} --seed {seed}"
                )
                self.totals.failed_histories[replay] = failure
                self.progress.console.print(f"{failure}\n  {replay}", markup=False)
            self.progress.update(task, advance=batch.ran)
            return False

        self._spread(begin, iter(batches), take)

    def run_seeds(self, seeds: Iterator[int], count: int | None, *, stop: bool) -> None:
        """Run `seeds`. `count` is their number, or None if it is unknown."""
        task = self.progress.add_task("seeds", total=count, note="")

        def take(outcome: Outcome) -> bool:
            self.totals.add(outcome)
            if outcome.failure:
                self._print_failure(outcome)
            self.progress.update(task, advance=1, note=self.totals.summary())
            return stop and bool(outcome.failure)

        def run(seed: int) -> Future[Outcome]:
            return self.pool.submit(
                run_one, seed, profile_name_of(seed), scenario=scenario_of(seed)
            )

        self._spread(run, seeds, take)

    def run_mutants(self, seeds_max: int) -> None:
        """Search for every mutant with a general profile, which is not tuned for any of them."""
        task = self.progress.add_task("mutants", total=len(MUTANTS), note="")
        seeds = range(1, seeds_max + 1)

        def take(result: MutantSearch) -> bool:
            self.searches.append(result)
            self.progress.update(task, advance=1, note=f"{result.name}: {result.seed}")
            return False

        def begin(mutant: Mutant) -> Future[MutantSearch]:
            return self.pool.submit(search_mutant, mutant.name, seeds, mutant.swarm)

        self._spread(begin, iter(MUTANTS), take)
        self.searches.sort(key=lambda each: [mutant.name for mutant in MUTANTS].index(each.name))

    def _spread[Task, Result](
        self,
        submit: Callable[[Task], Future[Result]],
        tasks: Iterator[Task],
        take: Callable[[Result], bool],
    ) -> None:
        """Run `tasks` on the worker pool through `submit`, and pass each result to `take`.

        Stop early if `take` returns True.
        """
        # Two tasks per worker keep the pool busy without building up a long queue.
        in_flight = {submit(task) for task in itertools.islice(tasks, 2 * self.jobs)}
        while in_flight:
            done, in_flight = wait(in_flight, return_when=FIRST_COMPLETED)
            over = [take(future.result()) for future in done]
            if any(over):
                for future in in_flight:
                    future.cancel()
                return
            in_flight |= {submit(task) for task in itertools.islice(tasks, len(done))}

    def _print_failure(self, outcome: Outcome) -> None:
        console = self.progress.console
        console.print(f"seed {outcome.seed} FAILED: {outcome.failure}", markup=False)
        seed = outcome.seed
        replay = replay_command(seed, scenario=scenario_of(seed), profile=profile_name_of(seed))
        console.print(f"  {replay}", markup=False)


def seeds_of(options: argparse.Namespace) -> tuple[Iterator[int], int | None]:
    """Return the requested seeds and their number, if it is known."""
    if options.hours is None:
        return iter(range(options.first, options.first + options.seeds)), options.seeds
    end = time.monotonic() + options.hours * 3600
    all_seeds = itertools.count(options.first)
    return itertools.takewhile(lambda _: time.monotonic() < end, all_seeds), None


def print_searches(console: Console, searches: Sequence[MutantSearch]) -> None:
    """Print the number of seeds needed to detect each mutant."""
    for each in searches:
        seeds = f"not detected in {each.tried}" if each.seed is None else str(each.seed)
        console.print(f"{each.name:<45} {seeds:>15} {each.seconds:>7.1f} s", highlight=False)


def main(arguments: list[str]) -> int:
    """Run the requested campaign and return the exit status."""
    options = parse_arguments(arguments)
    console = Console()
    began = time.monotonic()
    columns = (
        TextColumn("{task.description}"),
        BarColumn(bar_width=20),
        MofNCompleteColumn(),
        TimeElapsedColumn(),
        TextColumn("{task.fields[note]}"),
    )
    totals = Totals()
    searches: list[MutantSearch] = []
    ended = ""
    with Progress(*columns, console=console) as progress:
        try:
            with workers(options.jobs) as pool:
                campaign = Campaign(pool, options.jobs, progress, totals, searches)
                campaign.run_histories(options.first, options.histories)
                campaign.run_seeds(*seeds_of(options), stop=options.stop)
                if options.mutants and not (options.stop and totals.failures):
                    campaign.run_mutants(GENERAL_SEEDS_MAX)
        except KeyboardInterrupt:
            ended = "interrupted"
    seconds = time.monotonic() - began
    console.print(f"{totals.summary()} in {seconds:.0f} s {ended}", highlight=False)
    print_searches(console, searches)
    if options.report is not None:
        command = " ".join(("python -m tests.simulator.campaign", *arguments))
        facts = Facts(command, options.jobs, seconds)
        options.report.with_suffix(".json").write_text(as_json(facts, totals, searches))
        options.report.with_suffix(".md").write_text(as_markdown(facts, totals, searches))
    undetected = [each.name for each in searches if each.seed is None]
    has_failed = totals.failures or totals.failed_histories
    return 1 if has_failed or undetected or ended else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
