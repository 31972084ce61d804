"""Computes the disk space that the engine must reserve, so that compaction never fills the disk.

A compaction writes its output before it deletes its input. Reserving space for the output ensures
that deleted rows can always be reclaimed. The reserved space is that of the largest compaction that
the current files and memtables allow. Level 0 files overlap and are compacted together. A file on
another level is compacted with the files that it overlaps on the next level.

``SpaceStatus`` and ``resume_bytes`` describe the remaining space.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple


class SpaceStatus(NamedTuple):
    """A node's disk space at the last tick, as published by ``multigroup/space.py``."""

    is_full: bool = False
    """True from when ``free_bytes`` falls below ``Config.disk_reserve_bytes`` until it reaches
    ``resume_bytes``.
    """
    free_bytes: int = 0
    """The space for new data on the disk of ``directory``."""
    resume_bytes: int = 0
    quota_rejection: str | None = None
    """The error message for writes that add data, or None while the quota permits them."""
    retained_bytes: int = 0
    """The size of the log segments that are kept for lagging followers."""
    retains_too_much: bool = False
    engine_is_behind: bool = False
    """Whether the engine has too many rows that await a flush or a compaction."""
    directory: str = "state/"
    """The part of the data directory whose disk has less space for new data."""

    def describe_shortage(self) -> str:
        return (
            f"the disk of {self.directory} is full: it has {self.free_bytes:,} bytes for new data, "
            f"and needs {self.resume_bytes:,}"
        )


@dataclass(frozen=True, slots=True)
class TableFile:
    """The level, size and key range of one RocksDB SST file."""

    level: int
    size_bytes: int
    first: bytes
    last: bytes


def largest_compaction(
    files: Iterable[TableFile],
    memory_bytes: int = 0,
    base_level: int = 6,
    step_bytes: int = 0,
    *,
    is_split: bool = False,
) -> int:
    """Return an upper bound on the bytes that the next RocksDB compaction of `files` writes.

    Level 0 and the `memory_bytes` of the memtables are compacted into `base_level`. RocksDB splits
    its output, so that each new file overlaps at most `step_bytes` plus one file on the next level.
    If `is_split` is true, assume that the existing files also respect this limit.

    >>> old, new = TableFile(6, 500, b"a", b"m"), TableFile(6, 300, b"n", b"z")
    >>> fresh = TableFile(0, 10, b"b", b"c")
    >>> largest_compaction([old, new, fresh], memory_bytes=7)
    817
    >>> largest_compaction([old, new, TableFile(5, 40, b"x", b"y")])
    340
    >>> largest_compaction([old, new, fresh], base_level=5, step_bytes=20)
    530
    """
    levels = _by_level(files)
    fresh = levels.pop(0, [])
    below = list(levels.values())
    # Level 0 and the memtables are merged with the whole of the first level that has files.
    merged = _size(below[0] if below else [])
    if below and base_level < min(levels):
        # `base_level` is an empty level above that one. Its new files then move down one by one.
        merged = min(merged, step_bytes + max(file.size_bytes for file in below[0]))
    largest = memory_bytes + _size(fresh) + merged
    for file, overlapping in _overlaps(below):
        merged = _size(overlapping)
        # A file is split when it passes through an empty level.
        if overlapping and (is_split or overlapping[0].level > file.level + 1):
            merged = min(merged, step_bytes + max(other.size_bytes for other in overlapping))
        largest = max(largest, file.size_bytes + merged)
    return largest


def widest_file(files: Iterable[TableFile]) -> TableFile | None:
    """Return the file below level 0 whose compaction into the next level is the largest.

    Only files that overlap several files on the next level are considered, because only their
    compactions become smaller when they are split.
    """
    below = [level for number, level in _by_level(files).items() if number]
    sizes = {
        file: file.size_bytes + _size(overlapping)
        for file, overlapping in _overlaps(below)
        if len(overlapping) > 1 and overlapping[0].level == file.level + 1
    }
    return max(sizes, key=sizes.__getitem__, default=None)


def _by_level(files: Iterable[TableFile]) -> dict[int, list[TableFile]]:
    levels: dict[int, list[TableFile]] = {}
    for file in sorted(files, key=lambda file: (file.level, file.first)):
        levels.setdefault(file.level, []).append(file)
    return levels


def _overlaps(levels: list[list[TableFile]]) -> Iterator[tuple[TableFile, list[TableFile]]]:
    for upper, lower in pairwise(levels):
        firsts = [file.first for file in lower]
        lasts = [file.last for file in lower]
        for file in upper:
            yield file, lower[bisect_left(lasts, file.first) : bisect_right(firsts, file.last)]


def resume_bytes(reserve_bytes: int, volume_bytes: int) -> int:
    """Return the free space at which writes resume: twice `reserve_bytes`, so that they do not stop
    again immediately. On a small volume, the result is lower.

    >>> [resume_bytes(256, volume) for volume in (100_000, 1024, 512, 200)]
    [512, 352, 288, 256]
    """
    # Add at most an eighth of the rest of the volume, so that a small volume can reach the result.
    return reserve_bytes + max(0, min(reserve_bytes, (volume_bytes - reserve_bytes) // 8))


def _size(files: Iterable[TableFile]) -> int:
    return sum(file.size_bytes for file in files)
