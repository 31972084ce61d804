"""Runs seeds in parallel worker processes and returns the results as plain values.

A simulation is single-threaded Python, so each CPU core needs a process. Workers are spawned, not
forked, so that a run does not depend on what the parent imported or patched. Only the parent
handles Ctrl-C, and it terminates the workers.

A run that exceeds :data:`RUN_SECONDS_MAX` is interrupted and fails, with a traceback that shows
where it was stuck.
"""

import multiprocessing
import os
import signal
import threading
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from types import FrameType

from tests.simulator.mutants.mutants import mutant
from tests.simulator.profiles import profile
from tests.simulator.scenarios.registry import run_scenario
from tests.simulator.simulation import Report, run_seed

RUN_SECONDS_MAX = 300
"""The CPU time limit for a run, which normally takes a few seconds."""

STALE_MUTANT_ERRORS = ("TypeError:", "AttributeError:", "NameError:")
"""Failures which show that a mutant no longer fits the code that it patches."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The summary of one run. `failure` is empty if the run passed."""

    seed: int
    failure: str
    details: str
    operations: int
    unknown: int
    turns: int
    frames: int
    virtual_ms: int
    undecided: bool
    facts: dict[str, int]
    fingerprint: str
    """The trace hash, which is equal for identical runs."""
    seconds: float


@dataclass(frozen=True, slots=True)
class MutantSearch:
    """The result of a mutant search. `seed` is the first that detected the mutant, or None."""

    name: str
    seed: int | None
    tried: int
    failure: str
    seconds: float


def usable_cores() -> int:
    """Return the number of runs that can execute in parallel."""
    return os.cpu_count() or 1


@contextmanager
def workers(jobs: int) -> Iterator[ProcessPoolExecutor]:
    """Provide a worker pool that is shut down when the block exits.

    Runs that have not started by then are cancelled.
    """
    context = multiprocessing.get_context("spawn")
    pool = ProcessPoolExecutor(jobs, mp_context=context, initializer=_prepare)
    try:
        yield pool
    except BaseException:
        for process in list((pool._processes or {}).values()):
            process.terminate()
        raise
    finally:
        pool.shutdown(cancel_futures=True)


def _prepare() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    signal.signal(signal.SIGPROF, _raise_timeout)


def _exit_with_parent() -> None:
    """Exit when the parent exits, because a killed parent cannot terminate its workers."""
    parent = multiprocessing.parent_process()
    assert parent is not None, "this function must run in a spawned worker process"
    parent.join()
    os._exit(1)


def _raise_timeout(signal_number: int, frame: FrameType | None) -> None:
    raise TimeoutError(f"the run did not finish within {RUN_SECONDS_MAX} s of CPU time")


def run_one(
    seed: int, profile_name: str = "general_swarm", mutant_name: str = "", scenario: str = ""
) -> Outcome:
    """Run one seed in this process with the profile called `profile_name`.

    If `mutant_name` names a mutant, that mutant selects the scenario. Otherwise run `scenario`, or
    the default workload if it is empty.
    """
    began = time.monotonic()
    signal.setitimer(signal.ITIMER_PROF, RUN_SECONDS_MAX)
    try:
        if mutant_name:
            report = mutant(mutant_name).run(seed, profile(profile_name))
        elif scenario:
            report = run_scenario(scenario, seed, profile=profile(profile_name))
        else:
            report = run_seed(seed, profile=profile(profile_name))
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
    return _outcome(report, time.monotonic() - began)


def search_mutant(mutant_name: str, seeds: Iterable[int], profile_name: str) -> MutantSearch:
    """Try `seeds` until one fails with the mutant and passes without it."""
    began = time.monotonic()
    tried = 0
    for seed in seeds:
        tried += 1
        failure = run_one(seed, profile_name, mutant_name).failure
        if failure.startswith(STALE_MUTANT_ERRORS):
            return MutantSearch(mutant_name, None, tried, failure, time.monotonic() - began)
        if (
            failure
            and not run_one(seed, profile_name, scenario=mutant(mutant_name).scenario).failure
        ):
            return MutantSearch(mutant_name, seed, tried, failure, time.monotonic() - began)
    return MutantSearch(mutant_name, None, tried, "", time.monotonic() - began)


def _outcome(report: Report, seconds: float) -> Outcome:
    return Outcome(
        seed=report.seed,
        failure=report.failure,
        details=f"{report.options.describe()}\n{report.details}" if report.failure else "",
        operations=report.operations,
        unknown=report.unknown,
        turns=report.turns,
        frames=report.frames,
        virtual_ms=report.virtual_ms,
        undecided=report.undecided,
        facts=dict(report.facts),
        fingerprint=report.trace.hash(),
        seconds=seconds,
    )
