"""Save results as JSON, with the machine and the command that are needed to interpret them."""

import dataclasses
import json
import shlex
from collections.abc import Sequence
from pathlib import Path

from bench.load import Measurement
from bench.machine import Machine
from bench.ratios import Comparison


def write_json(
    path: Path, machine: Machine, arguments: Sequence[str], results: Sequence[object]
) -> None:
    """Write the `results`, which are dataclasses."""
    document = {
        "command": shlex.join(["python", "-m", "bench", *arguments]),
        "machine": machine,
        "results": results,
    }
    path.write_text(json.dumps(document, default=dataclasses.asdict, indent=2) + "\n")


def read_comparisons(path: Path) -> list[Comparison]:
    """Return the results in a file that `write_json` wrote for a comparison."""
    return [
        Comparison(
            one["name"],
            one["baseline_name"],
            tuple(Measurement(**measured) for measured in one["rounds"]),
            tuple(Measurement(**measured) for measured in one["baseline_rounds"]),
        )
        for one in json.loads(path.read_text())["results"]
    ]


def machine_summary(machine: Machine) -> str:
    """Describe the machine in one line."""
    build = "compiled" if machine.is_compiled else "interpreted"
    return (
        f"{machine.processor}, {machine.cores} cores, {machine.memory_gigabytes} GB, Linux "
        f"{machine.kernel}, Python {machine.python}, {build}; fdatasync of 4 KiB "
        f"{machine.sync_us:.0f} us; load before {machine.load}"
    )
