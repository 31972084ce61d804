"""Run consecutive seeds, each of which takes one cluster through all operator's procedures."""

import argparse
import asyncio
import logging
import shutil
import sys
import tempfile
import time
import traceback
from pathlib import Path

from tests.integration.life.life import PROCEDURES, live, order_of
from tests.kit.cluster import forking_nodes


def parse_options():
    parser = argparse.ArgumentParser(prog="python -m tests.integration.life", description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--minutes", type=float, default=0, help="by default, run one seed")
    parser.add_argument(
        "--only",
        nargs="+",
        choices=PROCEDURES,
        metavar="PROCEDURE",
        help=f"run these procedures in the given order: {', '.join(PROCEDURES)}",
    )
    return parser.parse_args()


def passes(seed, procedures):
    """Run one seed. If it fails, keep its directory."""
    directory = Path(tempfile.mkdtemp(prefix=f"kvorum-life-{seed}-"))
    print(f"seed {seed} in {directory}: {' '.join(procedures)}", flush=True)
    try:
        asyncio.run(live(directory, seed, procedures))
    except Exception:  # noqa: BLE001 - reported, and the next seed runs
        traceback.print_exc()
        return False
    shutil.rmtree(directory)
    return True


def main():
    options = parse_options()
    logging.getLogger("kvorum").setLevel(logging.ERROR)
    seed = options.seed
    failed = []
    deadline = time.monotonic() + 60 * options.minutes
    with forking_nodes():
        while seed == options.seed or time.monotonic() < deadline:
            if not passes(seed, options.only or order_of(seed)):
                failed.append(seed)
            seed += 1
    print(f"{seed - options.seed} seeds, failed: {failed or 'none'}")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main())
