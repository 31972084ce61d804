"""Run consecutive seeds of the programs and scripts of the lock model."""

import argparse
import logging
import sys
import time
import traceback
from collections import defaultdict
from contextlib import ExitStack

import pytest

from tests.lock_model.clusters import Clusters
from tests.lock_model.harness import PATIENCE
from tests.lock_model.mutants import MUTANTS
from tests.lock_model.program import Program
from tests.lock_model.scripts.execution import Script
from tests.lock_model.violation import Violation

CHECKS = {"programs": Program, "scripts": Script}
PLANTS = {mutant.name: mutant.plant for mutant in MUTANTS}


def parse_options():
    parser = argparse.ArgumentParser(prog="python -m tests.lock_model", description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--minutes", type=float, default=0, help="by default, run one seed")
    parser.add_argument("--patience", type=float, default=PATIENCE, help="seconds until a hang")
    parser.add_argument("--only", choices=CHECKS, help="by default, run both")
    parser.add_argument("--mutant", choices=PLANTS, help="patch this bug into the client")
    return parser.parse_args()


def main():
    options = parse_options()
    logging.getLogger("kvorum").setLevel(logging.ERROR)
    seed = options.seed
    failures = defaultdict(list)
    checks = [CHECKS[options.only]] if options.only else CHECKS.values()
    with ExitStack() as stack:
        clusters = stack.enter_context(Clusters(options.patience))
        if options.mutant:
            PLANTS[options.mutant](stack.enter_context(pytest.MonkeyPatch.context()))
        deadline = time.monotonic() + 60 * options.minutes
        while seed == options.seed or time.monotonic() < deadline:
            for check in checks:
                try:
                    clusters.check(check, seed)
                except Exception as error:  # noqa: BLE001 - reported, and the next seed runs
                    traceback.print_exc(limit=0 if isinstance(error, Violation) else None)
                    failures[f"{check.__name__}: {type(error).__name__}: {error}"].append(seed)
            seed += 1
    print(f"{seed - options.seed} seeds, {sum(map(len, failures.values()))} failures")
    for violation, seeds in failures.items():
        print(f"{violation}: seeds {seeds}")
    return bool(failures)


if __name__ == "__main__":
    sys.exit(main())
