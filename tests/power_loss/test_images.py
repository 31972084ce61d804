"""The model of the file system, on short traces."""

import random

from tests.power_loss.images import SECTOR_BYTES, Data, FileSystem, Names
from tests.power_loss.trace import Kind, Record

ROOT, FILE = 1, 2


def write(offset: int, data: bytes) -> Record:
    return Record(Kind.WRITE, FILE, offset, "file", data)


def sync(inode: int, *meanwhile: Record, end: Kind = Kind.SYNCED) -> list[Record]:
    return [
        Record(Kind.SYNC_STARTED, inode, 0, ".", b""),
        *meanwhile,
        Record(end, inode, 0, ".", b""),
    ]


def outcomes(*records: Record) -> set[tuple]:
    """Return every listing that a power loss can leave, of a disk that had an empty `file`."""
    file_system = FileSystem({"file": b""}, {".": ROOT, "file": FILE})
    for record in records:
        file_system.apply(record)
    rng = random.Random(0)
    images = [
        file_system.image(data, names, rng) for data in Data for names in Names for _ in range(20)
    ]
    return {tuple(image.files.items()) for image in images}


def contents(*records: Record) -> set[bytes]:
    return {content for ((_, content),) in outcomes(*records)}


def test_sync_saves_only_the_writes_before_its_start():
    assert contents(write(0, b"a"), *sync(FILE, write(1, b"bc"))) == {b"a", b"ab", b"abc", b"a\0\0"}


def test_later_sector_can_survive_without_an_earlier_one():
    assert bytes(SECTOR_BYTES) + b"x" in contents(write(0, b"x" * (SECTOR_BYTES + 1)))


def test_sync_after_a_failed_sync_does_not_save_its_writes():
    failed = sync(FILE, end=Kind.SYNC_FAILED)
    assert contents(write(0, b"a"), *failed, write(1, b"b"), *sync(FILE)) == {b"\0b"}


def test_rename_is_atomic_and_needs_a_sync_of_the_directory():
    rename = Record(Kind.RENAME, FILE, 0, "new", b"file")
    assert outcomes(rename, *sync(FILE)) == {(("file", b""),), (("new", b""),)}
    assert outcomes(rename, *sync(ROOT)) == {(("new", b""),)}
