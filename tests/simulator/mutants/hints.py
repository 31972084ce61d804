"""Refresh ``hints.json``. Exit with 1 if no seed detects some mutant."""

import argparse
import json
import sys
from pathlib import Path

from tests.simulator.cores.mutants import MUTANTS as CORE_MUTANTS
from tests.simulator.mutants.mutants import MUTANTS
from tests.simulator.mutants.planted import HINTS_FILE
from tests.simulator.workers import search_mutant, usable_cores, workers

KINDS = {
    "cluster": {each.name: each for each in MUTANTS},
    "core": {each.name: each for each in CORE_MUTANTS},
}


def _search(kind: str, name: str) -> int | None:
    mutant = KINDS[kind][name]
    if kind == "core":
        return mutant.search()
    return search_mutant(name, mutant.seeds(), mutant.profile.__name__).seed


def main(arguments: list[str], file: Path = HINTS_FILE) -> int:
    """Search for the named mutants, or for all, and write their seeds to `file`."""
    parser = argparse.ArgumentParser(prog="make hints", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="a mutant (default: all)")
    names = parser.parse_args(arguments).names
    if unknown := set(names).difference(*KINDS.values()):
        parser.error(f"unknown mutant {min(unknown)!r}; see tests/simulator/mutants/README.md")
    stored = json.loads(file.read_text())
    hints = {kind: {name: stored[kind].get(name, 1) for name in KINDS[kind]} for kind in KINDS}
    status = 0
    with workers(usable_cores()) as pool:
        searches = [
            (kind, name, pool.submit(_search, kind, name))
            for kind in KINDS
            for name in KINDS[kind]
            if not names or name in names
        ]
        for kind, name, search in searches:
            seed, hint = search.result(), hints[kind][name]
            if seed is None:
                status = 1
                print(f"{kind} mutant {name}: NOT DETECTED")
                continue
            print(f"{kind} mutant {name}: seed {seed}" + f" (was {hint})" * (seed != hint))
            hints[kind][name] = seed
            file.write_text(json.dumps(hints, indent=2, sort_keys=True) + "\n")
    return status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
