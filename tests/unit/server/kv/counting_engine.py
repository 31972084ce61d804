"""An engine that measures how much a query reads."""

from collections.abc import Iterator

from kvorum_server.storage.time_slice import stopped_clock
from tests.kit.memory_engine import MemoryEngine


class CountingEngine(MemoryEngine):
    """An engine that counts the bytes that its snapshots read."""

    read_bytes = 0

    def snapshot(self):
        return CountingSnapshot(self, super().snapshot())


class CountingSnapshot:
    clock = staticmethod(stopped_clock)

    def __init__(self, engine: CountingEngine, snapshot) -> None:
        self.engine, self.snapshot = engine, snapshot
        self.close = snapshot.close

    def get(self, key: bytes) -> bytes | None:
        row = self.snapshot.get(key)
        self.engine.read_bytes += len(row or b"")
        return row

    def scan(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator:
        for key, row in self.snapshot.scan(start, end, reverse=reverse):
            self.engine.read_bytes += len(row)
            yield key, row
