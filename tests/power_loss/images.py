"""A model of a file system that replays a trace and returns what a power loss may leave.

The model guarantees only what POSIX does. A sync of a file saves the writes that preceded its
start, but not the file's name. A sync of a directory saves its entries. A rename is atomic.
"""

import random
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from enum import Enum
from fnmatch import fnmatch
from pathlib import Path

from tests.power_loss.trace import Kind, Record

SECTOR_BYTES = 512

Files = dict[str, bytes | None]
"""The content of each relative path, or None for a directory. Parents precede their children."""


class Data(Enum):
    """The part of a file's unsynced writes that survives."""

    NONE = "none"
    ALL = "all"
    PREFIX = "a prefix"
    SIZE = "only the size"
    SECTORS = "random sectors"
    MIXED = "a different part in each file"


class Names(Enum):
    """The unsynced changes of directories that survive."""

    NONE = "none"
    ALL = "all"
    PREFIX = "a prefix"
    SUBSET = "a random subset"


@dataclass(frozen=True)
class Image:
    files: Files
    acknowledged: dict[str, bytes]
    description: str

    def store(self, root: Path) -> None:
        """Write the files into the new directory `root`."""
        root.mkdir()
        for name, content in self.files.items():
            if content is None:
                (root / name).mkdir()
            else:
                (root / name).write_bytes(content)


def read_files(root: Path) -> Files:
    """Return the files below `root`, except RocksDB's diagnostic logs, which are not traced."""
    return {
        str(path.relative_to(root)): None if path.is_dir() else path.read_bytes()
        for path in sorted(root.rglob("*"))
        if not path.name.startswith("LOG")
    }


@dataclass(eq=False)
class _File:
    durable: bytearray = field(default_factory=bytearray)
    unsynced: list[tuple[int, Record]] = field(default_factory=list)
    """Writes and resizes, each with its position in the trace."""

    def end_sync(self, started_at: int, *, has_failed: bool) -> None:
        while self.unsynced and self.unsynced[0][0] < started_at:
            _, record = self.unsynced.pop(0)
            # Linux marks the pages of a failed sync as clean, so a later sync does not save them.
            if not (has_failed and record.kind is Kind.WRITE):
                _apply(record, self.durable)

    def content(self, data: Data, rng: random.Random) -> bytes:
        if data is Data.MIXED:
            data = rng.choice([one for one in Data if one is not Data.MIXED])
        if data is Data.NONE or not self.unsynced:
            return bytes(self.durable)
        records = [record for _, record in self.unsynced]
        if data is Data.PREFIX:
            del records[rng.randrange(len(records)) + 1 :]
            last = records.pop()
            part = last.data[: rng.randint(0, len(last.data))]
            records.append(Record(last.kind, last.inode, last.number, last.path, part))
        content = self.durable.copy()
        for record in records:
            _apply(record, content)
        if data in (Data.SIZE, Data.SECTORS):
            old = self.durable[: len(content)].ljust(len(content), b"\0")
            for start in range(0, len(content), SECTOR_BYTES):
                if data is Data.SIZE or rng.random() < 0.5:
                    content[start : start + SECTOR_BYTES] = old[start : start + SECTOR_BYTES]
        return bytes(content)


def _apply(record: Record, content: bytearray) -> None:
    end = record.number + len(record.data)
    content.extend(bytes(max(0, end - len(content))))
    if record.kind is Kind.RESIZE:
        del content[end:]
    else:
        content[record.number : end] = record.data


@dataclass(eq=False)
class _Directory:
    entries: dict[str, _File | _Directory | None] = field(default_factory=dict)
    """The entries that processes see. None is a removed entry."""
    synced_at: int = 0
    """The position in the trace before which all changes of the entries are durable."""


_Entry = tuple[_Directory, str, _File | _Directory | None]


class FileSystem:
    """The model, which starts with the durable files `initial` and the inode of each path.

    Syncs of the paths that match the glob `ignored_syncs` have no effect, as a control.
    """

    def __init__(self, initial: Files, inodes: dict[str, int], ignored_syncs: str = "") -> None:
        self._ignored_syncs = ignored_syncs
        self._root = _Directory()
        self._inodes: dict[int, _File | _Directory] = {inodes["."]: self._root}
        self._changes: list[tuple[int, list[_Entry]]] = []
        """The atomic changes of directories, each with its position in the trace."""
        self._sync_starts: dict[int, int] = {}
        self._acknowledged: dict[str, bytes] = {}
        self._position = -1
        self._last_operation = "the start"
        for path, content in initial.items():
            node = _Directory() if content is None else _File(bytearray(content))
            self._inodes[inodes[path]] = node
            self._change({path: node})

    def apply(self, record: Record) -> None:
        """Replay the next record of the trace."""
        self._position += 1
        if record.kind is not Kind.ACKNOWLEDGED:
            self._last_operation = f"record {self._position} ({record.kind.name} {record.path})"
        match record.kind:
            case Kind.ACKNOWLEDGED:
                self._acknowledged[record.path] = record.data
            case Kind.CREATE:
                self._inodes[record.inode] = _File()
            case Kind.MKDIR:
                self._inodes[record.inode] = _Directory()
                self._change({record.path: self._inodes[record.inode]})
            case Kind.LINK:
                self._change({record.path: self._inodes[record.inode]})
            case Kind.RENAME:
                self._change({record.data.decode(): None, record.path: self._inodes[record.inode]})
            case Kind.REMOVE:
                self._change({record.path: None})
            case Kind.WRITE | Kind.RESIZE:
                self._inodes[record.inode].unsynced.append((self._position, record))
            case Kind.SYNC_STARTED:
                self._sync_starts[record.number] = self._position
            case Kind.SYNCED | Kind.SYNC_FAILED:
                self._end_sync(record)

    def _change(self, targets: dict[str, _File | _Directory | None]) -> None:
        entries = []
        for path, target in targets.items():
            *parents, name = path.split("/")
            directory = self._root
            for parent in parents:
                directory = directory.entries[parent]
            directory.entries[name] = target
            entries.append((directory, name, target))
        self._changes.append((self._position, entries))

    def _end_sync(self, record: Record) -> None:
        started_at = self._sync_starts.pop(record.number)
        node = self._inodes[record.inode]
        if fnmatch(record.path, self._ignored_syncs):
            return
        if isinstance(node, _File):
            node.end_sync(started_at, has_failed=record.kind is Kind.SYNC_FAILED)
        elif record.kind is Kind.SYNCED:
            node.synced_at = max(node.synced_at, started_at)

    def image(self, data: Data, names: Names, rng: random.Random) -> Image:
        """Return the disk after a power loss at this point."""
        listings: dict[_Directory, dict] = defaultdict(dict)
        for entries in self._surviving_changes(names, rng):
            for directory, name, target in entries:
                listings[directory][name] = target

        def walk(directory: _Directory, prefix: str) -> Iterator[tuple[str, bytes | None]]:
            for name, node in listings[directory].items():
                if isinstance(node, _Directory):
                    yield prefix + name, None
                    yield from walk(node, f"{prefix}{name}/")
                elif node is not None:
                    yield prefix + name, node.content(data, rng)

        description = (
            f"power loss after {self._last_operation}; "
            f"unsynced data kept: {data.value}; unsynced names kept: {names.value}"
        )
        return Image(dict(walk(self._root, "")), dict(self._acknowledged), description)

    def _surviving_changes(self, names: Names, rng: random.Random) -> list[list[_Entry]]:
        # The last entry of a rename is its target, whose directory must be synced.
        unsynced = [at for at, entries in self._changes if at >= entries[-1][0].synced_at]
        match names:
            case Names.NONE:
                lost = set(unsynced)
            case Names.ALL:
                lost = set()
            case Names.PREFIX:
                lost = set(unsynced[rng.randint(0, len(unsynced)) :])
            case Names.SUBSET:
                lost = {at for at in unsynced if rng.random() < 0.5}
        return [entries for at, entries in self._changes if at not in lost]


def choose_positions(
    records: Sequence[Record], count: int, rng: random.Random, first: int = 0
) -> list[int]:
    """Return `count` ascending numbers of records, each above `first`, after which the power fails.

    All operations are equally likely. Otherwise most positions would follow an append to the log.
    """
    by_operation = defaultdict(list)
    for position, record in enumerate(records[first:], first + 1):
        if record.kind is not Kind.ACKNOWLEDGED:
            by_operation[record.operation].append(position)
    operations = rng.sample(sorted(by_operation), len(by_operation))
    positions = []
    for number in range(count):
        position = rng.choice(by_operation[operations[number % len(operations)]])
        # The disk is the same after these acknowledgements, and the check is stricter.
        while position < len(records) and records[position].kind is Kind.ACKNOWLEDGED:
            position += 1
        positions.append(position)
    return sorted(positions)
