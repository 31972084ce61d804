"""The base class shared by cluster mutants and consensus core mutants."""

import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

Plant = Callable[[pytest.MonkeyPatch], None]

HINTS_FILE = Path(__file__).with_name("hints.json")
HINTS: dict[str, dict[str, int]] = json.loads(HINTS_FILE.read_text())
"""The seed that last detected each "cluster" and "core" mutant. ``make hints`` refreshes them."""


@dataclass(frozen=True, slots=True)
class Planted:
    """A bug that can be patched into the product, and its origin."""

    plant: Plant
    seen_in: str
    """The origin of the mutant: a real bug that it reproduces, or a rule that it violates.

    Examples are "etcd#7331" and "Raft paper, 5.4.1".
    """

    @property
    def name(self) -> str:
        """The name used on the command line."""
        return self.plant.__name__

    @property
    def description(self) -> str:
        """The one-sentence description of the bug."""
        return (self.plant.__doc__ or "").strip()


def seeds_from(hint: int, seeds_max: int) -> Iterator[int]:
    """Yield `hint` first, and then the other seeds from 1 to `seeds_max` in ascending order."""
    yield hint
    yield from (seed for seed in range(1, seeds_max + 1) if seed != hint)
