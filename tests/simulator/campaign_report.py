"""Campaign reports in JSON and Markdown.

A report contains the command, the resources used (workers, real time), the amount of work (seeds,
virtual hours, operations, turns, frames), the count of each fault type, the failed seeds, and the
number of general swarm seeds needed to detect each mutant.
"""

import json
import platform
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field

from tests.simulator.mutants.mutants import mutant
from tests.simulator.profiles import PROFILES, general_swarm, paxos
from tests.simulator.scenarios.registry import SCENARIOS
from tests.simulator.simulation import replay_command
from tests.simulator.workers import MutantSearch, Outcome

HOUR_MS = 3_600_000
SCENARIO_EVERY = 5
"""Every Nth seed runs a scenario."""
NAMED_PROFILE_AT = 3
"""The value of ``seed % SCENARIO_EVERY`` for seeds that use one of ``NAMED_PROFILES``.

Random options would rarely produce the conditions that these profiles set up.
"""
NAMED_PROFILES = [each.__name__ for each in PROFILES if each not in (general_swarm, paxos)]


def scenario_of(seed: int) -> str:
    """Return the scenario for a campaign seed, or an empty string for the default workload.

    >>> [scenario_of(seed) for seed in (1, 5, 10)]
    ['', 'batches', 'counters']
    """
    turn, rest = divmod(seed, SCENARIO_EVERY)
    return "" if rest else list(SCENARIOS)[turn % len(SCENARIOS)]


def profile_name_of(seed: int) -> str:
    """Return the profile for a campaign seed. Every second cluster uses Multi-Paxos.

    >>> [profile_name_of(seed) for seed in (1, 2, 3, 8)]
    ['general_swarm', 'paxos', 'no_faults', 'short_elections+paxos']
    """
    turn, rest = divmod(seed, SCENARIO_EVERY)
    if rest != NAMED_PROFILE_AT:
        return "general_swarm" if seed % 2 else "paxos"
    name = NAMED_PROFILES[turn % len(NAMED_PROFILES)]
    return name if seed % 2 else f"{name}+paxos"


@dataclass(frozen=True, slots=True)
class Facts:
    """The command and environment of a campaign."""

    command: str
    jobs: int
    seconds: float
    python: str = field(default_factory=platform.python_version)
    machine: str = field(default_factory=platform.machine)


@dataclass(slots=True)
class Totals:
    """The sums over all seeds that have been run."""

    seeds: int = 0
    virtual_ms: int = 0
    operations: int = 0
    unknown: int = 0
    turns: int = 0
    frames: int = 0
    undecided: int = 0
    faults: dict[str, int] = field(default_factory=dict)
    failures: dict[int, str] = field(default_factory=dict)
    histories: int = 0
    """The number of consensus core histories."""
    failed_histories: dict[str, str] = field(default_factory=dict)
    """Failures, keyed by the command that reproduces them."""

    def add(self, outcome: Outcome) -> None:
        """Add the outcome of one run."""
        self.seeds += 1
        self.virtual_ms += outcome.virtual_ms
        self.operations += outcome.operations
        self.unknown += outcome.unknown
        self.turns += outcome.turns
        self.frames += outcome.frames
        self.undecided += outcome.undecided
        for fault, count in outcome.facts.items():
            self.faults[fault] = self.faults.get(fault, 0) + count
        if outcome.failure:
            self.failures[outcome.seed] = outcome.failure

    @property
    def virtual_hours(self) -> float:
        """The total simulated time in hours."""
        return self.virtual_ms / HOUR_MS

    def summary(self) -> str:
        """Return a one-line summary.

        >>> Totals(seeds=2, virtual_ms=7_200_000, operations=3000).summary()
        '2 seeds, 0 failed, 2.0 virtual hours, 3,000 operations'
        """
        return (
            f"{self.seeds:,} seeds, {len(self.failures)} failed, "
            f"{self.virtual_hours:.1f} virtual hours, {self.operations:,} operations"
        )


def as_json(facts: Facts, totals: Totals, searches: Sequence[MutantSearch]) -> str:
    """Return the report as JSON."""
    content = {
        "run": asdict(facts),
        "totals": asdict(totals),
        "mutants": [asdict(search) for search in searches],
    }
    return json.dumps(content, indent=2) + "\n"


def as_markdown(facts: Facts, totals: Totals, searches: Sequence[MutantSearch]) -> str:
    """Return the report as Markdown."""
    lines = [
        "# Simulator campaign",
        "",
        f"`{facts.command}`: {facts.jobs} workers, {facts.seconds / 60:.0f} minutes, "
        f"Python {facts.python} on {facts.machine}.",
        "",
        "| | |",
        "|---|---:|",
        f"| consensus core histories | {totals.histories:,} |",
        f"| failed histories | {len(totals.failed_histories)} |",
        f"| seeds | {totals.seeds:,} |",
        f"| failed seeds | {len(totals.failures)} |",
        f"| virtual hours | {totals.virtual_hours:.1f} |",
        f"| client operations | {totals.operations:,} |",
        f"| operations with an unknown outcome | {totals.unknown:,} |",
        f"| turns | {totals.turns:,} |",
        f"| frames delivered | {totals.frames:,} |",
        f"| histories undecided | {totals.undecided} |",
    ]
    lines += [f"| fault: {name} | {count:,} |" for name, count in sorted(totals.faults.items())]
    for replay, failure in totals.failed_histories.items():
        lines += ["", failure, f"`{replay}`"]
    for seed, failure in sorted(totals.failures.items()):
        lines += [
            "",
            f"Seed {seed}: {failure}",
            f"`{replay_command(seed, scenario=scenario_of(seed), profile=profile_name_of(seed))}`",
        ]
    if searches:
        lines += ["", "## Mutant detection with the default profile", ""]
        lines += ["| mutant | bug | origin | seeds needed |", "|---|---|---|---:|"]
        lines += [_row(search) for search in searches]
    return "\n".join(lines) + "\n"


def _row(search: MutantSearch) -> str:
    broken = mutant(search.name)
    needed = f"not detected in {search.tried}" if search.seed is None else str(search.seed)
    return f"| {search.name} | {broken.description} | {broken.seen_in} | {needed} |"
