"""Run consecutive seeds of the lock model, and count the violations by kind."""

import argparse
import logging
import sys
import time
import traceback
from collections import defaultdict

from kvorum.testing import Cluster
from tests.lock_model.program import PATIENCE, Program


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.lock_model", description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--minutes", type=float, default=0, help="by default, run one seed")
    parser.add_argument("--patience", type=float, default=PATIENCE, help="seconds until a hang")
    options = parser.parse_args()
    logging.getLogger("kvorum").setLevel(logging.ERROR)
    deadline = time.monotonic() + 60 * options.minutes
    seed = options.seed
    failures = defaultdict(list)
    with Cluster(1, partitions=2) as cluster, cluster.client(timeout=PATIENCE) as operator:
        while seed == options.seed or time.monotonic() < deadline:
            try:
                Program(cluster, operator, seed, options.patience).check()
            except Exception as error:  # noqa: BLE001 - reported, and the next seed runs
                traceback.print_exc()
                failures[f"{type(error).__name__}: {error}"].append(seed)
            seed += 1
    print(f"{seed - options.seed} seeds, {sum(map(len, failures.values()))} failed")
    for violation, seeds in failures.items():
        print(f"{violation}: seeds {seeds}")
    return bool(failures)


if __name__ == "__main__":
    sys.exit(main())
