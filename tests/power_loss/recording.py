"""One traced run of real processes, and the images of its disk."""

import contextlib
import random
import shutil
from collections.abc import Iterator
from pathlib import Path

from tests.kit.cluster import forking_nodes
from tests.kit.preload import preloading
from tests.power_loss.images import Data, FileSystem, Image, Names, choose_positions, read_files
from tests.power_loss.trace import Kind, Record, Trace

EMPTY = Image({}, {}, "an empty disk")


@contextlib.contextmanager
def preloaded_processes(directory: Path) -> Iterator[None]:
    """Start nodes and commands with ``disk.c`` during the block. It is built in `directory`."""
    with contextlib.ExitStack() as stack:
        with preloading(Path(__file__).with_name("disk.c"), directory):
            stack.enter_context(forking_nodes())
        yield


class Recording:
    """A disk in ``directory/disk`` that starts as `initial`, and the trace of its changes."""

    def __init__(self, directory: Path, initial: Image = EMPTY) -> None:
        self.root = directory.resolve() / "disk"
        shutil.rmtree(self.root, ignore_errors=True)
        initial.store(self.root)
        self.trace = Trace(directory / "trace", self.root)
        self.records: list[Record] = []
        self._initial = initial.files
        self._inodes = {path: (self.root / path).stat().st_ino for path in (".", *initial.files)}
        for name, value in initial.acknowledged.items():
            self.trace.acknowledge(name, value)

    def finish(self) -> None:
        """Read the trace after all processes have exited, and check that it missed no change."""
        self.records = self.trace.records()
        if any(record.kind is Kind.SYNC_FAILED for record in self.records):
            return  # the page cache holds writes that no image has
        replayed = self.last_image(Data.ALL, Names.ALL).files
        real = read_files(self.root)
        paths = [path for path in replayed | real if replayed.get(path, 0) != real.get(path, 0)]
        assert not paths, f"disk.c did not intercept a call that changed {paths}"

    def require(self, *operations: str) -> None:
        """Check that the trace has each of `operations`, so that the images cover them."""
        missing = set(operations) - {record.operation for record in self.records}
        assert not missing, f"the scenario did not cause {sorted(missing)}"

    def last_image(self, data: Data, names: Names, ignored_syncs: str = "") -> Image:
        """Return the disk after a power loss at the end of the trace."""
        file_system = FileSystem(self._initial, self._inodes, ignored_syncs)
        for record in self.records:
            file_system.apply(record)
        return file_system.image(data, names, random.Random(0))

    def images(self, count: int, rng: random.Random, first: int = 0) -> Iterator[Image]:
        """Yield the disk after `count` random power losses that follow the record `first`."""
        file_system = FileSystem(self._initial, self._inodes)
        applied = 0
        for position in choose_positions(self.records, count, rng, first):
            for record in self.records[applied:position]:
                file_system.apply(record)
            applied = position
            yield file_system.image(rng.choice(list(Data)), rng.choice(list(Names)), rng)
