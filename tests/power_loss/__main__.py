"""Start real nodes on images of random power losses. Exit with 1 if an image fails."""

import argparse
import asyncio
import itertools
import random
import shutil
import sys
import tempfile
import traceback
from collections import Counter
from pathlib import Path

from tests.power_loss import scenarios
from tests.power_loss.recording import preloaded_processes

ROUND = (
    ("first_start", 15),
    ("load", 40),
    ("recovery", 15),
    ("snapshot", 12),
    *[("disk_error", 2)] * 4,
    ("certificates", 10),
)
"""The scenarios to record, each with its number of images. Rounds repeat with new recordings."""
NAMES = list(dict(ROUND))


async def run(names: list[str], images: int, seed: int, directory: Path) -> int:
    """Check `images` images of the scenarios `names`, and return the number of failures."""
    rng = random.Random(seed)
    checked: Counter[str] = Counter()
    failed = 0
    selected = [(name, share) for name, share in ROUND if name in names]
    for number, (name, share) in enumerate(itertools.cycle(selected)):
        count = min(share, images - checked.total())
        if count <= 0:
            break
        place = directory / f"{number}-{name}"
        place.mkdir()
        try:
            outcome = await getattr(scenarios, name)(place, rng)
        except Exception:  # noqa: BLE001 - reported, and the next scenario runs
            failures = [f"the recording in {place} failed: {traceback.format_exc()}"]
        else:
            failures = await scenarios.failures(outcome, count, rng, place)
        checked[name] += count
        failed += len(failures)
        print(f"{checked.total():5} {name}", *failures, sep="\n      ", flush=True)
        if not failures:
            shutil.rmtree(place)
    counts = ", ".join(f"{name} {count}" for name, count in checked.items())
    print(f"seed {seed}: {images} images ({counts}), {failed} failures")
    return failed


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.power_loss", description=__doc__)
    add = parser.add_argument
    add("--images", type=int, default=500, help="number of images (default: 500)")
    add("--seed", type=int, default=random.randrange(1_000_000), help="default: random")
    add("--scenario", choices=NAMES, action="append", help="may be repeated (default: all)")
    options = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="kvorum-power-loss-"))
    with preloaded_processes(directory):
        names = options.scenario or NAMES
        failed = asyncio.run(run(names, options.images, options.seed, directory))
    if not failed:
        shutil.rmtree(directory)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
