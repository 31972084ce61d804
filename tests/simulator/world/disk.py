"""An in-memory disk that gives only the durability guarantees of POSIX.

It implements the contract of ``kvorum_server.storage.disk``. A file has visible contents and
durable contents. Writes since the last ``sync`` and name changes since the last ``sync_directory``
are pending. ``crash`` randomly keeps, drops or tears each of them, at any byte and in any order.
Even a file's length is durable only after a sync.

Callers inject the faults. ``capacity_bytes`` limits the space. ``interrupt`` is called before every
operation and may raise OSError for a device failure, or :class:`Killed` to end the process there.
An interrupted write leaves a prefix. As on Linux, a failed sync marks the pages clean: the next
sync succeeds without writing them, and reads may return the old contents. ``fail_next_sync`` is a
simpler form for tests, after which reads still return the new contents.

``flip`` corrupts one bit, and ``damaged`` reports whether a corrupt file still exists. ``copy``
returns a backup. ``open_files`` counts the files opened since the last crash and not closed. All
behavior is determined by the given random generator.
"""

import errno
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import pairwise
from random import Random

from kvorum_server.storage.disk import NoSpaceLeft

PAGE_BYTES = 4096

Interrupt = Callable[[str], None]
"""Called with the name of an operation before it runs. It may raise to fail the operation."""


class Killed(Exception):
    """Ends the process in the middle of an operation, or the machine if `power_loss` is set."""

    def __init__(self, *, power_loss: bool) -> None:
        super().__init__("power loss" if power_loss else "kill -9")
        self.power_loss = power_loss


@dataclass(slots=True)
class _Contents:
    """`size` bytes: `head`, followed by zeros that are not stored. Most of a segment is zeros."""

    size: int = 0
    head: bytearray = field(default_factory=bytearray)

    def read(self, offset: int, size: int) -> bytes:
        return bytes(self.head[offset : offset + size]).ljust(min(size, self.size - offset), b"\0")

    def write(self, offset: int, data: bytes) -> None:
        self.size = max(self.size, offset + len(data))
        overlap = max(0, len(self.head) - offset)
        if len(data) > overlap + PAGE_BYTES and data.endswith(_zeros(len(data) - overlap)):
            data = data[:overlap]
        self.head.extend(bytes(max(0, offset - len(self.head))))
        self.head[offset : offset + len(data)] = data

    def copy(self) -> _Contents:
        return _Contents(self.size, self.head.copy())


@dataclass(slots=True, eq=False)
class _Node:
    """An inode, with its visible contents, durable contents and unsynced writes."""

    content: _Contents = field(default_factory=_Contents)
    durable: _Contents = field(default_factory=_Contents)
    unsynced: list[tuple[int, bytes]] = field(default_factory=list)
    flipped: bool = False

    def evict(self, random: Random) -> None:
        """Mark the pages of a failed sync clean, and randomly revert them to the durable data."""
        for offset, data in self.unsynced:
            if random.random() < 0.5:
                old = self.durable.read(offset, len(data))
                self.content.write(offset, old.ljust(len(data), b"\0"))
        self.unsynced.clear()


@dataclass(frozen=True, slots=True)
class _NameChange:
    """A change to the directory: the creation, renaming or deletion of a file.

    `target` is the file name, and `node` is its new inode, or None for a deletion. For a rename,
    `source` is the old file name.
    """

    target: str
    node: _Node | None
    source: str | None = None

    def apply(self, names: dict[str, _Node]) -> None:
        if self.source is not None:
            names.pop(self.source, None)
        if self.node is None:
            names.pop(self.target, None)
        else:
            names[self.target] = self.node


class SimulatedFile:
    """An open file, which becomes invalid when its disk crashes."""

    def __init__(self, disk: SimulatedDisk, node: _Node) -> None:
        self._disk = disk
        self._node = node
        self._generation = disk.generation
        self._closed = False
        disk.open_files += 1

    def write(self, offset: int, data: bytes) -> None:
        """Write data that is visible immediately and durable after ``sync``."""
        self._check_open()
        try:
            self._disk.interrupt("write")
        except Exception:
            self._put(offset, data[: self._disk.random.randrange(len(data) + 1)])
            raise
        self._put(offset, data)

    def _put(self, offset: int, data: bytes) -> None:
        self._node.content.write(offset, data)
        self._node.unsynced.append((offset, bytes(data)))

    def read(self, offset: int, size: int) -> bytes:
        """Read the visible contents, durable or not."""
        self._check_open()
        self._disk.interrupt("read")
        return self._node.content.read(offset, size)

    def sync(self) -> None:
        """Make the contents durable. A failure discards the pending writes."""
        self._check_open()
        if self._disk.fail_next_sync:
            self._node.unsynced.clear()
        try:
            self._disk.before_sync("sync")
        except OSError:
            self._node.evict(self._disk.random)
            raise
        for offset, data in self._node.unsynced:
            self._node.durable.write(offset, data)
        self._node.unsynced.clear()

    def evict(self) -> None:
        """Only check the handle, because synced data is never cached."""
        self._check_open()

    def size(self) -> int:
        """Return the visible length."""
        self._check_open()
        return self._node.content.size

    def close(self) -> None:
        """Close the file. This is idempotent and also allowed after a crash."""
        if not self._closed and self._generation == self._disk.generation:
            self._disk.open_files -= 1
        self._closed = True

    def _check_open(self) -> None:
        assert not self._closed, "use of a closed file"
        assert self._generation == self._disk.generation, "use of a file from before the crash"


class SimulatedDisk:
    """A directory of a machine that can crash.

    >>> disk = SimulatedDisk(Random(1))
    >>> file = disk.create("a", 4)
    >>> file.write(0, b"kept"); file.sync(); disk.sync_directory()
    >>> disk.crash()
    >>> disk.open("a").read(0, 4)
    b'kept'
    """

    def __init__(self, random: Random, capacity_bytes: int = 1 << 40) -> None:
        self.random = random
        self.capacity_bytes = capacity_bytes
        self.engine_bytes = 0
        """The size of the storage engine's files."""
        self.fail_next_sync = False
        self.generation = 0
        self.syncs = 0
        self.open_files = 0
        self.interrupt: Interrupt = _no_fault
        self._names: dict[str, _Node] = {}
        self._durable_names: dict[str, _Node] = {}
        self._changes: list[_NameChange] = []

    def create(self, name: str, size: int) -> SimulatedFile:
        """Create a zero-filled file. No file is left if the disk is full."""
        if name in self._names:
            raise FileExistsError(errno.EEXIST, "the file exists", name)
        self.interrupt("create")
        if self.free_bytes() < size:
            raise NoSpaceLeft(errno.ENOSPC, "simulated full disk", name)
        node = _Node(_Contents(size))
        node.unsynced.append((0, _zeros(size)))
        self._change(_NameChange(name, node))
        return SimulatedFile(self, node)

    def open(self, name: str) -> SimulatedFile:
        """Open an existing file."""
        return SimulatedFile(self, self._named(name))

    def rename(self, old: str, new: str) -> None:
        """Rename a file, replacing `new`. The change is atomic in a crash."""
        self.interrupt("rename")
        self._change(_NameChange(new, self._named(old), old))

    def remove(self, name: str) -> None:
        """Unlink a file. Open handles stay usable."""
        self._named(name)
        self.interrupt("remove")
        self._change(_NameChange(name, None))

    def names(self) -> list[str]:
        """Return the visible file names, sorted."""
        return sorted(self._names)

    def sync_directory(self) -> None:
        """Make all file creations, renames and deletions durable, like fsync on a directory."""
        self.before_sync("sync directory")
        self._durable_names = dict(self._names)
        self._changes.clear()

    def before_sync(self, operation: str) -> None:
        """Raise the injected failure for a sync, if there is one."""
        self.syncs += 1
        if self.fail_next_sync:
            self.fail_next_sync = False
            raise OSError(errno.EIO, "simulated sync failure")
        self.interrupt(operation)

    def free_bytes(self) -> int:
        """Return the capacity minus the size of the visible files."""
        log_bytes = sum(node.content.size for node in self._names.values())
        return self.capacity_bytes - self.engine_bytes - log_bytes

    def total_bytes(self) -> int:
        """Return the capacity."""
        return self.capacity_bytes

    def crash(self) -> None:
        """Simulate a power loss, which randomly keeps, drops or tears unsynced changes."""
        survivors = dict(self._durable_names)
        for change in self._changes:
            if self.random.random() < 0.5:
                change.apply(survivors)
        # A file may have two names or none. Decide each file once, in a deterministic order.
        for node in dict.fromkeys([*survivors.values(), *self._names.values()]):
            for offset, data in node.unsynced:
                for start, end in self._surviving_pieces(len(data)):
                    node.durable.write(offset + start, data[start:end])
            node.unsynced.clear()
            node.content = node.durable.copy()
        self._names = survivors
        self._durable_names = dict(survivors)
        self._changes.clear()
        self.fail_next_sync = False
        self.generation += 1
        self.open_files = 0

    def flip(self, name: str, offset: int, bit: int = 0) -> None:
        """Flip one bit in both the visible and the durable contents of a file."""
        node = self._named(name)
        node.flipped = True
        for contents in (node.content, node.durable):
            if offset < contents.size:
                contents.write(offset, bytes([contents.read(offset, 1)[0] ^ 1 << bit]))

    @property
    def damaged(self) -> list[str]:
        """The names of the existing files with a flipped bit."""
        return [name for name, node in self._names.items() if node.flipped]

    @property
    def is_durably_damaged(self) -> bool:
        """Whether a file with a flipped bit exists, or can return after a power loss."""
        return any(node.flipped for node in self._durable_names.values())

    def durable(self) -> dict[str, bytes]:
        """Return the durable contents of each file."""
        return {
            name: node.durable.read(0, node.durable.size)
            for name, node in sorted(self._durable_names.items())
        }

    def copy(self, random: Random) -> SimulatedDisk:
        """Return an independent disk with the durable contents of this one."""
        clone = SimulatedDisk(random, self.capacity_bytes)
        for name, original in sorted(self._durable_names.items()):
            node = _Node(original.durable.copy(), original.durable.copy())
            clone._names[name] = clone._durable_names[name] = node
        return clone

    def _surviving_pieces(self, size: int) -> list[tuple[int, int]]:
        outcome = self.random.randrange(4)
        if outcome == 0 or not size:
            return []
        if outcome == 1:
            return [(0, size)]
        cuts = sorted(self.random.randrange(size + 1) for _ in range(self.random.randrange(1, 4)))
        edges = [0, *cuts, size]
        pieces = list(pairwise(edges))
        if outcome == 2:
            return pieces[: self.random.randrange(len(pieces))]
        return [piece for piece in pieces if self.random.random() < 0.5]

    def _change(self, change: _NameChange) -> None:
        change.apply(self._names)
        self._changes.append(change)

    def _named(self, name: str) -> _Node:
        if name not in self._names:
            raise FileNotFoundError(errno.ENOENT, "no such file", name)
        return self._names[name]


def _no_fault(_: str) -> None:
    """Inject no fault."""


@lru_cache(maxsize=32)
def _zeros(size: int) -> bytes:
    return bytes(size)
