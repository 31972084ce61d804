"""Writes become durable in order, share syncs under load, and wait when the disk is full."""

from collections.abc import Callable
from random import Random

from kvorum_server.events import Write
from kvorum_server.node.log_writer import LogWriter
from kvorum_server.storage.record import NodeIdentity
from kvorum_server.storage.wal import WriteAheadLog
from tests.simulator.world.disk import SimulatedDisk

SEGMENT_BYTES = 4096


class Shell:
    """A log writer on a simulated disk; the test completes its syncs."""

    def __init__(self) -> None:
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
            claim_idle_ms=50,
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
    shell = Shell()
    shell.put(4)
    shell.sync()
    assert shell.appended == [1]
    shell.sync()
    assert shell.appended == [1, 4]
    assert not shell.syncs


def test_full_disk_delays_writes_without_loss() -> None:
    shell = Shell()
    shell.disk.capacity_bytes = 0
    while not shell.full:
        shell.put(3)
        while shell.syncs:
            shell.sync()
    assert shell.appended[-1] < shell.last
    shell.writer.tick(0.0)
    assert not shell.syncs
    shell.disk.capacity_bytes = 1 << 30
    shell.writer.tick(0.0)
    shell.sync()
    assert shell.appended[-1] == shell.last


def test_idle_writer_writes_durability_claim() -> None:
    shell = Shell()
    shell.put()
    shell.sync()
    shell.writer.tick(1.0)
    shell.writer.tick(1.04)
    assert not shell.syncs
    shell.writer.tick(1.05)
    shell.sync()
    assert shell.appended == [1]
    shell.writer.tick(2.0)
    assert not shell.syncs, "no new write needs a durability claim"
