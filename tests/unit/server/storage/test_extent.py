"""The extent file, which detects the loss of the newest log segments."""

import errno
from random import Random

import pytest

from kvorum_server.storage.disk import NoSpaceLeft
from kvorum_server.storage.errors import WalDamage
from kvorum_server.storage.extent import EXTENT_FILE, Extent, missing_after
from kvorum_server.storage.record import BootstrapRecord
from kvorum_server.storage.segment import segment_name, segment_number
from kvorum_server.storage.wal import WriteAheadLog
from tests.simulator.world.disk import SimulatedDisk
from tests.unit.server.storage.wal_setup import (
    entries,
    log_of_one_group,
    opened,
    persisted,
    simulated,
)


def segments(disk: SimulatedDisk) -> list[int]:
    return [number for number in map(segment_number, disk.names()) if number is not None]


def filled() -> SimulatedDisk:
    """Return a disk with a fully synced log of several segments."""
    disk = simulated()
    log = log_of_one_group(disk)
    for index in range(1, 40):
        persisted(log, entries(index, index, size=900))
    log.close()
    return disk


@pytest.mark.parametrize("lost", [1, 2, 3, 4, 100])
def test_log_without_newest_segments_is_corrupt(lost: int) -> None:
    disk = filled()
    present = segments(disk)
    for number in present[-lost:]:
        disk.remove(segment_name(number))
    first = present[-lost] if lost < len(present) else 1
    with pytest.raises(WalDamage, match="the segment is missing") as damage:
        opened(disk)
    assert damage.value.file == segment_name(first)


def test_opening_makes_the_segment_of_a_killed_process_durable() -> None:
    disk = filled()
    newest = segment_name(max(segments(disk)))
    disk.rename(newest, f"{newest}.tmp")
    disk.sync_directory()
    disk.rename(f"{newest}.tmp", newest)
    opened(disk)
    assert newest in disk.durable()


def test_extent_applies_only_to_boot_that_wrote_it() -> None:
    """The file ``extent`` records the newest log segment. Release 0.1.0 does not update that file,
    so the file is ignored if the node has started again since it was written.
    """
    disk = filled()
    _, recovered = opened(disk)
    newest = max(segments(disk))
    assert missing_after(disk, [newest - 1], recovered.boot) == newest
    assert missing_after(disk, [newest - 1], recovered.boot + 1) is None


def test_missing_extent_file_is_created() -> None:
    disk = filled()
    disk.remove(EXTENT_FILE)
    log, recovered = opened(disk)
    log.close()
    newest = max(segments(disk))
    assert missing_after(disk, [], recovered.boot) == 1
    assert missing_after(disk, [newest], recovered.boot) is None


def test_torn_extent_file_is_ignored() -> None:
    disk = filled()
    file = disk.open(EXTENT_FILE)
    file.write(3, b"x")
    assert missing_after(disk, [], 1) is None
    opened(disk)


def test_extent_write_on_full_disk_is_skipped() -> None:
    disk = SimulatedDisk(Random(1), capacity_bytes=4000)
    extent = Extent(disk)
    extent.write(1, 7)
    assert disk.names() == []
    disk.capacity_bytes = 5000
    extent.write(1, 7)
    assert missing_after(disk, [6], 1) == 7


def test_extent_that_cannot_be_lowered_is_removed() -> None:
    disk = filled()
    newest = max(segments(disk))

    def full(operation: str) -> None:
        if operation == "write":
            raise NoSpaceLeft(errno.ENOSPC, "full")

    disk.interrupt = full
    Extent(disk).lower(9, newest - 1)
    assert missing_after(disk, [newest - 1], 1) is None


def test_log_of_new_node_is_complete() -> None:
    disk = simulated()
    log, _ = WriteAheadLog.open(disk, segment_bytes=4096, new_identity=lambda: 7)
    log.append([BootstrapRecord(b"certificate")])
    log.sync()
    log.close()
    assert opened(disk)[1].bootstrap == b"certificate"
