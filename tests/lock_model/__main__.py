"""Run consecutive seeds of the lock model and of the comparison with earlier releases."""

import argparse
import logging
import sys
import time
import traceback
from collections import Counter, defaultdict
from contextlib import ExitStack
from functools import partial

import pytest

from kvorum.testing import Cluster
from tests.lock_model.comparison.releases import VERSIONS, Comparison, released_clients
from tests.lock_model.harness import PATIENCE
from tests.lock_model.mutants import MUTANTS
from tests.lock_model.program import Program
from tests.lock_model.violation import Violation

PLANTS = {mutant.name: mutant.plant for mutant in MUTANTS}


def parse_options():
    parser = argparse.ArgumentParser(prog="python -m tests.lock_model", description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--minutes", type=float, default=0, help="by default, run one seed")
    parser.add_argument("--patience", type=float, default=PATIENCE, help="seconds until a hang")
    parser.add_argument(
        "--only",
        nargs="+",
        choices=("model", *VERSIONS),
        default=("model", *VERSIONS),
        help="run only the model, or only the comparison with these releases",
    )
    parser.add_argument("--mutant", choices=PLANTS, help="patch this bug into the client")
    return parser.parse_args()


def main():
    options = parse_options()
    logging.getLogger("kvorum").setLevel(logging.ERROR)
    seed = options.seed
    failures = defaultdict(list)
    accepted = Counter()
    with ExitStack() as stack:
        cluster = stack.enter_context(Cluster(1, partitions=2))
        operator = stack.enter_context(cluster.client(timeout=PATIENCE))
        if options.mutant:
            PLANTS[options.mutant](stack.enter_context(pytest.MonkeyPatch.context()))
        checks = []
        if "model" in options.only:
            checks.append(lambda seed: Program(cluster, operator, seed, options.patience).check())
        if versions := [version for version in VERSIONS if version in options.only]:
            workers = stack.enter_context(released_clients(cluster))
            comparison = Comparison(cluster, operator, workers)
            checks += [partial(comparison.check, version) for version in versions]
        deadline = time.monotonic() + 60 * options.minutes
        while seed == options.seed or time.monotonic() < deadline:
            for check in checks:
                try:
                    if difference := check(seed):
                        accepted[difference] += 1
                except Exception as error:  # noqa: BLE001 - reported, and the next seed runs
                    traceback.print_exc(limit=0 if isinstance(error, Violation) else None)
                    failures[f"{type(error).__name__}: {error}"].append(seed)
            seed += 1
    print(f"{seed - options.seed} seeds, {sum(map(len, failures.values()))} failures")
    for difference, count in accepted.most_common():
        print(f"accepted difference {difference}: {count} scripts")
    for violation, seeds in failures.items():
        print(f"{violation}: seeds {seeds}")
    return bool(failures)


if __name__ == "__main__":
    sys.exit(main())
