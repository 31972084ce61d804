"""Run consecutive seeds of the archive model, and count the outcomes and the violations."""

import argparse
import logging
import sys
import time
import traceback
from collections import Counter

import pytest

from tests.archive_model.mutants import MUTANTS
from tests.archive_model.scenario import check_seed

PLANTS = {mutant.name: mutant.plant for mutant in MUTANTS}


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.archive_model", description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--minutes", type=float, default=0, help="by default, run one seed")
    parser.add_argument("--mutant", choices=PLANTS, help="patch this bug into the client")
    options = parser.parse_args()
    if options.mutant:
        PLANTS[options.mutant](pytest.MonkeyPatch())
    logging.getLogger("kvorum").setLevel(logging.ERROR)
    deadline = time.monotonic() + 60 * options.minutes
    seed = options.seed
    counts = Counter()
    failures = 0
    while seed == options.seed or time.monotonic() < deadline:
        try:
            counts += check_seed(seed)
        except Exception as error:  # noqa: BLE001 - reported, and the next seed runs
            # The timeline of a failure is long, and a seed can be repeated exactly.
            if not failures:
                traceback.print_exc()
            failures += 1
            print(f"seed {seed}: {type(error).__name__}: {error}", flush=True)
        seed += 1
    for name, count in sorted(counts.items()):
        print(f"{count:8,} {name}")
    print(f"{seed - options.seed} seeds, {failures} failed")
    return bool(failures)


if __name__ == "__main__":
    sys.exit(main())
