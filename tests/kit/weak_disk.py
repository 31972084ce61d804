"""An archive's store with temporary read errors."""

from collections.abc import Container
from itertools import count
from pathlib import Path
from typing import BinaryIO

from kvorum._archive.store import Damaged, DirectoryStore


class WeakDisk(DirectoryStore):
    """Counts the reads from 1, and fails those in `failing` like an unreadable sector."""

    def __init__(self, root: Path, failing: Container[int]) -> None:
        super().__init__(root)
        self._failing = failing
        self._reads = count(1)

    def open(self, name: str) -> BinaryIO:
        if next(self._reads) in self._failing:
            raise Damaged(f"{name} is unreadable")
        return super().open(name)
