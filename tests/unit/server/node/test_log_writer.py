"""Writes become durable in order, share syncs under load, and wait when the disk is full."""

from collections.abc import Callable
from random import Random

from kvorum_server.events import Write
from kvorum_server.node.log_writer import LogWriter
from kvorum_server.storage.record import NodeIdentity
from kvorum_server.storage.wal import WriteAheadLog
from tests.simulator.world.disk import SimulatedDisk

SEGMENT_BYTES = 4096


class WriterHarness:
    """A log writer on a simulated disk; the test completes its syncs."""

    def __init__(self, claim_idle_ms: int = 50) -> None:
        self.disk = SimulatedDisk(Random(1))
        self.wal, recovered = WriteAheadLog.open(
            self.disk, segment_bytes=SEGMENT_BYTES, new_identity=lambda: 7
        )
        self.boot = recovered.boot
        self.appended: list[int] = []
        self.full: list[int] = []
        self.syncs: list[Callable[[], None]] = []
        self.last = 0
        self.writer = LogWriter(
            wal=self.wal,
            claim_idle_ms=claim_idle_ms,
            sync=self.syncs.append,
            appended=self.appended.append,
            disk_full=lambda reason, waiting: self.full.append(waiting),
        )

    def put(self, count: int = 1) -> None:
        for _ in range(count):
            self.last += 1
            self.boot += 1
            self.writer.put(Write(self.last, (NodeIdentity(7, self.boot),)))

    def sync(self) -> None:
        """Complete the sync in flight."""
        (done,) = self.syncs
        self.syncs.clear()
        self.wal.sync()
        done()


def test_writes_during_sync_share_next_sync() -> None:
    harness = WriterHarness()
    harness.put(4)
    harness.sync()
    assert harness.appended == [1]
    harness.sync()
    assert harness.appended == [1, 4]
    assert not harness.syncs


def test_probe_does_not_wait_for_claim() -> None:
    harness = WriterHarness(claim_idle_ms=60_000)
    harness.put()
    harness.sync()
    harness.writer.tick(1.0)
    assert not harness.syncs
    harness.writer.tick(6.0)
    assert harness.syncs


def test_full_disk_delays_writes_without_loss() -> None:
    harness = WriterHarness()
    harness.disk.capacity_bytes = 0
    while not harness.full:
        harness.put(3)
        while harness.syncs:
            harness.sync()
    assert harness.appended[-1] < harness.last
    harness.writer.tick(0.0)
    assert not harness.syncs
    harness.disk.capacity_bytes = 1 << 30
    harness.writer.tick(0.0)
    harness.sync()
    assert harness.appended[-1] == harness.last


def test_idle_writer_writes_durability_claim() -> None:
    harness = WriterHarness()
    harness.put()
    harness.sync()
    harness.writer.tick(1.0)
    harness.writer.tick(1.04)
    assert not harness.syncs
    harness.writer.tick(1.05)
    harness.sync()
    assert harness.appended == [1]
    harness.writer.tick(2.0)
    assert not harness.syncs, "no new write needs a durability claim"
